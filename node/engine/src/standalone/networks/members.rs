//! Registers containers, and connects them to networks or disconnects them.

use std::collections::BTreeMap;
use std::fs;

use bollard::models::{EndpointSettings, NetworkingConfig};
use serde::{Deserialize, Serialize};
use shoal_sys::file;

use super::endpoint::{Driver, Endpoint};
use super::metadata::MetadataAccess;
use super::{BRIDGE, Entry, Member, Networks, check_count, names, ports};
use crate::container::config::{ContainerConfig, HostConfig};
use crate::container::non_empty;
use crate::network::policy::METADATA;
use crate::standalone::like::LIKE_LABEL;
use crate::standalone::{Error, on_disk};

/// The file in a container's directory that contains its [`Config`].
pub(super) const CONFIG_FILE: &str = "network.json";
const ENDPOINTS_MAX: usize = 64;

/// The network settings of a container that last from run to run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Config {
    /// Whether the container uses the network namespace of another container.
    pub(super) is_guest: bool,
    pub(super) hostname: String,
    pub(super) endpoints: Vec<Endpoint>,
    /// The links on the default network. Each alias maps to the ID of the other container.
    pub(super) links: BTreeMap<String, String>,
    #[serde(default)]
    pub(super) metadata: MetadataAccess,
}

impl Config {
    pub(super) fn on(&self, driver: Driver) -> impl Iterator<Item = &Endpoint> {
        self.endpoints.iter().filter(move |endpoint| endpoint.network.driver == driver)
    }

    pub(super) fn in_cluster(&self) -> impl Iterator<Item = &Endpoint> {
        self.endpoints.iter().filter(|endpoint| endpoint.network.is_in_cluster())
    }

    pub(super) fn uses_host(&self) -> bool {
        self.on(Driver::Host).next().is_some()
    }

    fn add(&mut self, endpoint: Endpoint) -> Result<(), Error> {
        let name = &endpoint.network.name;
        if self.endpoints.iter().any(|other| other.network.name == *name) {
            return Err(Error::Forbidden(format!("the container's endpoint already exists in network {name}")));
        }

        let is_exclusive = self.endpoints.iter().chain([&endpoint]).any(|one| one.network.is_exclusive());
        if self.is_guest || is_exclusive && !self.endpoints.is_empty() {
            let reason = "the network modes host, none and container:NAME cannot be combined with other networks";
            return Err(Error::Invalid(reason.to_owned()));
        }

        check_count("networks for one container", self.endpoints.len() + 1, ENDPOINTS_MAX)?;
        self.endpoints.push(endpoint);
        Ok(())
    }
}

impl Networks {
    /// Validates and stores the network settings of a new container.
    pub async fn register(
        &self,
        member: Member,
        container: &ContainerConfig,
        host: &HostConfig,
        networking: Option<&NetworkingConfig>,
    ) -> Result<(), Error> {
        let requested = ports::requested(container, host)?;
        names::resolver(host)?;
        names::extra_hosts(host)?;

        let mode = non_empty(&host.network_mode).unwrap_or("default");
        let hostname = container.hostname.clone();
        let metadata = MetadataAccess::of(container)?;
        let mut config = Config { is_guest: mode.starts_with("container:"), hostname, metadata, ..Config::default() };
        if config.is_guest {
            check_guest(host)?;
        } else if container.network_disabled != Some(true) {
            let is_like_service = container.labels.contains_key(LIKE_LABEL);
            for endpoint in self.first_endpoints(mode, networking).await? {
                if !is_like_service {
                    self.check_attachable(&endpoint.network)?;
                }
                config.add(endpoint)?;
            }
            self.add_links(&mut config, host)?;
        }

        if config.uses_host() {
            requested.check_on_host()?;
        }
        let is_disconnected = container.network_disabled == Some(true) || config.on(Driver::Null).next().is_some();
        if is_disconnected && !host.port_bindings.is_empty() {
            let reason = "cannot publish the ports of a container without a network: remove them, or choose a network";
            return Err(Error::Invalid(reason.to_owned()));
        }
        let shares_network = config.is_guest || config.uses_host();
        if shares_network && metadata == MetadataAccess::Closed && container.labels.contains_key(METADATA) {
            return Err(Error::Invalid(format!(
                "{METADATA}=closed cannot be applied to the network of the host or of another container: remove the \
                 label, or give the container a network of its own"
            )));
        }

        // A container with --rm is removed after a power failure, so its file does not have to be synced.
        let is_disposable = host.auto_remove;
        let path = member.directory.join(CONFIG_FILE);
        let bytes = serde_json::to_vec(&config).map_err(|error| Error::failed(&error))?;
        let write = move || match is_disposable {
            true => fs::write(&path, bytes),
            false => file::write_durably(&path, &bytes, file::SECRET_MODE).map(drop),
        };
        on_disk("save the container's networks", write).await?;

        self.state.lock().entries.insert(member.id.clone(), Entry::new(member, config));
        Ok(())
    }

    /// Returns the endpoints in a create request, beginning with the network that `mode` names.
    async fn first_endpoints(&self, mode: &str, networking: Option<&NetworkingConfig>) -> Result<Vec<Endpoint>, Error> {
        let listed: BTreeMap<_, _> = networking.iter().flat_map(|all| &all.endpoints_config).flatten().collect();
        check_count("networks for one container", listed.len(), ENDPOINTS_MAX)?;

        let mut endpoints = Vec::new();
        for (name, settings) in listed {
            let network = self.find(if name.is_empty() { mode } else { name })?;
            endpoints.push(self.endpoint(network, settings.clone()).await?);
        }

        let first = self.find(mode)?;
        let is_implied = endpoints.is_empty() || !["default", BRIDGE].contains(&mode);
        if is_implied && !endpoints.iter().any(|endpoint| endpoint.network.is(&first)) {
            endpoints.push(self.endpoint(first.clone(), EndpointSettings::default()).await?);
        }
        endpoints.sort_by_key(|endpoint| !endpoint.network.is(&first));
        Ok(endpoints)
    }

    /// Forgets a container.
    pub async fn unregister(&self, id: &str) {
        self.detach(id).await;
        self.state.lock().entries.remove(id);
    }

    /// Changes a container's name in DNS.
    pub async fn rename(&self, id: &str, name: &str) {
        let renamed = async {
            let _operation = self.begin(id).await?;
            self.entry(id)?.member.name = name.to_owned();
            self.reconcile(id).await
        };
        if let Err(error) = renamed.await {
            tracing::warn!(container = id, %error, "cannot publish the new name of a container");
        }
    }

    /// Connects a container to a network. A running container gets its interface immediately.
    pub async fn connect(&self, id: &str, network: &str, settings: EndpointSettings) -> Result<(), Error> {
        let _operation = self.begin(id).await?;
        let network = self.find(network)?;
        if network.driver == Driver::Host {
            return Err(host_is_permanent());
        }
        self.check_attachable(&network)?;

        let is_running = self.current_run(id).is_ok();
        let mut config = self.entry(id)?.config.clone();
        let endpoint = self.endpoint(network.clone(), settings).await?;
        match config.endpoints.iter_mut().find(|known| !is_running && known.network.is(&network)) {
            Some(known) => *known = endpoint,
            None => config.add(endpoint)?,
        }

        self.reconfigure(id, config).await?;
        if is_running {
            self.emit_endpoint(&network, "connect", id);
        }
        Ok(())
    }

    /// Disconnects a container from a network, even if that network no longer exists.
    pub async fn disconnect(&self, id: &str, network: &str) -> Result<(), Error> {
        let _operation = self.begin(id).await?;
        let mut config = self.entry(id)?.config.clone();

        let mut own = config.endpoints.iter().map(|endpoint| &endpoint.network);
        let named = own.find(|own| own.name == network || own.id == network).cloned();
        let network = named.map_or_else(|| self.find(network), Ok)?;
        if config.endpoints.extract_if(.., |endpoint| endpoint.network.is(&network)).count() == 0 {
            return Err(Error::Forbidden(format!("container {id:.12} is not connected to network {}", network.name)));
        }
        if network.driver == Driver::Host {
            return Err(host_is_permanent());
        }

        self.reconfigure(id, config).await?;
        if self.current_run(id).is_ok() {
            self.emit_endpoint(&network, "disconnect", id);
        }
        Ok(())
    }

    /// Applies new settings and then stores them. After a failure or a crash, the previous settings apply again.
    pub(super) async fn reconfigure(&self, id: &str, config: Config) -> Result<(), Error> {
        let path = self.entry(id)?.member.directory.join(CONFIG_FILE);
        let bytes = serde_json::to_vec(&config).map_err(|error| Error::failed(&error))?;
        let previous = std::mem::replace(&mut self.entry(id)?.config, config);

        let save = move || file::replace(&path, &bytes, file::SECRET_MODE).map(drop);
        let result = match self.reconcile(id).await {
            Ok(()) => on_disk("save the container's networks", save).await,
            failed => failed,
        };

        if result.is_err() {
            self.entry(id)?.config = previous;
            if let Err(error) = self.reconcile(id).await {
                tracing::warn!(container = id, %error, "cannot restore the networks of a container");
            }
        }
        result
    }
}

/// Rejects the options that belong to the owner of a network namespace.
fn check_guest(host: &HostConfig) -> Result<(), Error> {
    let has = |list: &Option<Vec<String>>| list.as_ref().is_some_and(|list| !list.is_empty());
    let options = [
        ("--publish", !host.port_bindings.is_empty()),
        ("--publish-all", host.publish_all_ports),
        ("--link", has(&host.links)),
        ("--dns", has(&host.dns)),
        ("--add-host", has(&host.extra_hosts)),
    ];

    match options.into_iter().find(|(_, is_set)| *is_set) {
        Some((option, _)) => Err(Error::Invalid(format!("conflicting options: {option} and --network container:NAME"))),
        None => Ok(()),
    }
}

fn host_is_permanent() -> Error {
    Error::Forbidden("an existing container cannot be connected to or disconnected from the host network".to_owned())
}
