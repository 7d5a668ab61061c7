//! Sets up and releases the networking for one run of a container.

use std::fs;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use shoal_cluster::reports::containers::ContainerRequest;
use shoal_containers::ContainerSpec;
use shoal_overlay::local::{Link, RESOLVER, update_links};

use super::endpoint::{Driver, Endpoint};
use super::interfaces::Interface;
use super::metadata::MetadataAccess;
use super::ports::{self, Published, Requested};
use super::{Networks, names, no_settings, not_found};
use crate::container::config::{ContainerConfig, HostConfig};
use crate::standalone::{Error, on_disk};

/// The file in a container's directory that contains its [`Run`].
pub(super) const RUN_FILE: &str = "network.run";

/// The resources that a running container has on the host.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Run {
    /// The interfaces, oldest first.
    pub(super) interfaces: Vec<Interface>,
    /// The request for overlay addresses, if the container is on cluster networks.
    pub(super) claim: Option<ContainerRequest>,
    pub(super) requested: Requested,
    pub(super) published: Vec<Published>,
    pub(super) resolvers: Vec<IpAddr>,
    /// The container's variables, for the containers that link to it.
    pub(super) environment: Vec<String>,
    /// Whether the run may differ from the container's endpoints, because a change has failed or was interrupted.
    #[serde(skip)]
    pub(super) is_outdated: bool,
}

impl Run {
    pub(super) fn links(&self) -> impl Iterator<Item = &Link> {
        self.interfaces.iter().map(|interface| &interface.link)
    }

    /// Adds an interface under the first free name.
    pub(super) fn add_interface(&mut self, mut interface: Interface) {
        let mut names = (0..=self.interfaces.len()).map(|number| format!("eth{number}"));
        let free = names.find(|name| self.links().all(|link| link.interface != *name));
        interface.link.interface = free.unwrap_or_default();
        self.interfaces.push(interface);
    }

    /// Returns the link to a local network, or to the cluster networks if `network` is `None`.
    pub(super) fn link_to(&self, network: Option<&str>) -> Option<&Link> {
        self.interfaces.iter().find(|interface| interface.network.as_deref() == network).map(|found| &found.link)
    }

    pub(super) fn interface_of(&self, endpoint: &Endpoint) -> Option<&Interface> {
        self.interfaces.iter().find(|interface| match &interface.network {
            Some(name) => endpoint.network.driver == Driver::Bridge && endpoint.network.name == *name,
            None => endpoint.network.driver == Driver::Overlay,
        })
    }

    /// Returns the interface that has the default route of an IP version.
    pub(super) fn primary(&self, is_ipv4: bool) -> Option<&Interface> {
        let link = Link::primary(self.links(), is_ipv4)?;
        self.interfaces.iter().find(|interface| interface.link.id == link.id)
    }

    /// Returns the address to which published ports lead.
    pub(super) fn target(&self, is_ipv4: bool) -> Option<IpAddr> {
        self.primary(is_ipv4)?.advertised().find(|address| address.is_ipv4() == is_ipv4)
    }
}

impl Networks {
    /// Reserves the addresses and ports for a run, and completes its spec. Call [`Self::detach`] even if this fails.
    pub async fn prepare(
        &self,
        id: &str,
        container: &ContainerConfig,
        host: &HostConfig,
        spec: &mut ContainerSpec,
    ) -> Result<(), Error> {
        self.detach(id).await;
        let _operation = self.begin(id).await?;
        self.find_networks_again(id).await?;

        let mut resolvers = names::resolver(host)?.nameservers;
        resolvers.retain(|address| *address != RESOLVER);
        let run = Run {
            requested: ports::requested(container, host)?,
            resolvers,
            environment: container.env.clone().unwrap_or_default(),
            ..Run::default()
        };
        self.entry(id)?.run = Some(run);
        self.reconcile(id).await?;

        let state = self.state.lock();
        let entry = state.entries.get(id).ok_or_else(|| no_settings(id))?;
        let run = entry.run.as_ref().ok_or_else(|| no_settings(id))?;
        spec.host_network = entry.config.uses_host();
        state.apply_links(entry, spec)?;
        entry.write_files(run, container, host, spec)
    }

    /// Looks up a container's networks, which may have been removed or replaced while it was stopped.
    async fn find_networks_again(&self, id: &str) -> Result<(), Error> {
        let mut config = self.entry(id)?.config.clone();
        let needs_cluster = config.in_cluster().next().is_some();
        if needs_cluster {
            self.await_cluster().await?;
        }

        let all = self.all_networks();
        let mut has_changed = false;
        for Endpoint { network, .. } in &mut config.endpoints {
            let current = all.iter().find(|current| current.is(network)).ok_or_else(|| not_found(&network.name))?;
            self.provide_bridge(current).await?;
            has_changed |= current.id != network.id;
            *network = current.clone();
        }

        if has_changed { self.reconfigure(id, config).await } else { Ok(()) }
    }

    /// Creates the interfaces in the network namespace of a container that is about to start.
    pub async fn attach(&self, id: &str, pid: i32) -> Result<(), Error> {
        let _operation = self.begin(id).await?;
        let config = self.entry(id)?.config.clone();

        // Without a link there is nothing to do, because the shim has brought up the loopback interface.
        let links: Vec<Link> = self.current_run(id)?.links().cloned().collect();
        if !config.is_guest && !config.uses_host() && !links.is_empty() {
            update_links(pid, Vec::new(), links).await.map_err(|error| Error::failed(&error))?;
        }

        self.entry(id)?.pid = Some(pid);
        for endpoint in &config.endpoints {
            self.emit_endpoint(&endpoint.network, "connect", id);
        }
        self.set_sysctls(id).await
    }

    /// Releases the resources of the current run, if there is one. Interfaces are removed in the background.
    pub async fn detach(&self, id: &str) {
        let Ok(_operation) = self.begin(id).await else { return };
        let (proxy, connected, metadata) = {
            let mut state = self.state.lock();
            let Some(entry) = state.entries.get_mut(id) else { return };
            let Some(run) = entry.run.take() else { return };

            // A file that remains is cleaned up by the next daemon.
            let _ = fs::remove_file(entry.member.directory.join(RUN_FILE));
            entry.previous = run.links().flat_map(Link::ips).collect();
            let proxy = entry.proxy.take();
            let connected = entry.pid.take().map(|_| entry.config.endpoints.clone());
            let metadata = entry.config.metadata;
            state.remove_in_background(run.interfaces);
            (proxy, connected, metadata)
        };

        self.publish_names();
        self.publish_claims();

        // The sockets reserve the ports until their rules are gone. A task that gets the container's address must not
        // inherit its access to the metadata service.
        if (proxy.is_some() || metadata == MetadataAccess::Open)
            && let Err(error) = self.update_host().await
        {
            tracing::warn!(container = id, %error, "cannot remove the rules for a container");
        }
        if let Some(proxy) = proxy {
            proxy.close().await;
        }

        for endpoint in connected.iter().flatten() {
            self.emit_endpoint(&endpoint.network, "disconnect", id);
        }
    }

    /// Makes the current run match the container's endpoints. The caller holds the container's operation lock.
    pub(super) async fn reconcile(&self, id: &str) -> Result<(), Error> {
        if self.current_run(id).is_err() {
            return Ok(());
        }
        self.current_run(id)?.is_outdated = true;

        let overlay = self.claim_addresses(id).await?;
        self.remove_interfaces(id, overlay.as_ref()).await?;
        if overlay.is_none() && self.current_run(id)?.claim.take().is_some() {
            self.publish_claims();
        }

        let before = self.current_run(id)?.interfaces.clone();
        let extended = self.extend(id, &before, overlay).await;
        if extended.is_ok() {
            self.current_run(id)?.is_outdated = false;
        } else {
            let unfinished = std::mem::replace(&mut self.current_run(id)?.interfaces, before.clone());
            self.state.lock().remove_in_background(unfinished.into_iter().skip(before.len()));
        }

        self.publish_names();
        extended
    }

    /// Adds the interfaces and ports that a run lacks.
    async fn extend(&self, id: &str, before: &[Interface], overlay: Option<Link>) -> Result<(), Error> {
        self.reserve_interfaces(id, overlay).await?;
        self.create_bridges(id).await?;
        self.open_ports(id).await?;

        let run = self.current_run(id)?.clone();
        let may_have_rules = !run.published.is_empty() || self.entry(id)?.config.metadata == MetadataAccess::Open;
        if !run.interfaces.is_empty() || may_have_rules {
            self.update_host().await?;
        }

        let path = self.entry(id)?.member.directory.join(RUN_FILE);
        let bytes = serde_json::to_vec(&run).map_err(|error| Error::failed(&error))?;
        let draft = path.with_extension("draft");
        let save = move || fs::write(&draft, bytes).and_then(|()| fs::rename(&draft, &path));
        on_disk("save the container's addresses", save).await?;

        self.change_interfaces(id, before, &run.interfaces).await?;
        self.set_sysctls(id).await
    }
}
