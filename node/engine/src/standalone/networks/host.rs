//! Manages the parts of the host that containers share: bridges, their DNS listeners and the firewall tables.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use shoal_overlay::SPARE_DNS_PORT;
use shoal_overlay::local::{BridgePolicy, Changed, LocalFirewall, LocalPolicy, RulesError};

use super::local::LocalNetwork;
use super::{BRIDGE, Networks, not_found};
use crate::standalone::{Error, on_disk};

/// This file exists while the tables may exist, so that other daemons on the host leave them alone.
const RULES_MARKER: &str = "has-rules";

#[derive(Default)]
pub(super) struct Host {
    /// The interface index and the policy of each bridge, by network ID.
    bridges: BTreeMap<String, (u32, BridgePolicy)>,
    /// Absent until a container needs the tables.
    firewall: Option<Arc<Mutex<LocalFirewall>>>,
}

impl Networks {
    /// Creates the bridges that a container's interfaces need.
    pub(super) async fn create_bridges(&self, id: &str) -> Result<(), Error> {
        let names: Vec<_> = self.current_run(id)?.interfaces.iter().filter_map(|one| one.network.clone()).collect();

        for name in names {
            let mut host = self.host.lock().await;
            let network = self.state.lock().networks.get(&name).cloned().ok_or_else(|| not_found(&name))?;
            let existing = network.bridge.index();
            if host.bridges.get(&network.id).is_some_and(|(index, _)| existing == Some(*index)) {
                continue;
            }

            if name == BRIDGE && existing.is_none() {
                network.save(&self.directory).await?;
            }
            let index = network.bridge.create().await.map_err(|error| Error::failed(&error))?;
            host.bridges.insert(network.id.clone(), (index, network.policy));
        }
        Ok(())
    }

    pub(super) async fn remove_bridge(&self, host: &mut Host, network: &LocalNetwork) -> Result<(), Error> {
        if network.bridge.index().is_some() {
            network.bridge.remove().await.map_err(|error| Error::failed(&error))?;
        }
        if let Some(dns) = self.dns.get() {
            dns.unlisten(SocketAddr::new(network.policy.resolver, SPARE_DNS_PORT));
        }

        let has_rules = host.bridges.remove(&network.id).is_some() && host.firewall.is_some();
        if has_rules && let Err(error) = self.apply_rules(host).await {
            tracing::warn!(network = network.name, %error, "cannot remove the rules of a network");
        }
        Ok(())
    }

    /// Makes the rules and the DNS listeners match the bridges and the published ports.
    pub(super) async fn update_host(&self) -> Result<(), Error> {
        let mut host = self.host.lock().await;
        self.apply_rules(&mut host).await?;

        let Some(dns) = self.dns.get() else { return Ok(()) };
        for (_, policy) in host.bridges.values() {
            let address = SocketAddr::new(policy.resolver, SPARE_DNS_PORT);
            dns.listen(address).await.map_err(|shoal_dns::DnsError::Bind { source, .. }| {
                Error::Failed(format!("cannot start DNS for containers on {address}: {source}"))
            })?;
        }
        Ok(())
    }

    /// Restores the bridges that another program has changed or removed.
    pub(super) async fn repair_bridges(&self, changed: &Changed) -> Result<(), Error> {
        let mut host = self.host.lock().await;
        let networks: Vec<_> = self.state.lock().networks.values().cloned().collect();

        let mut result = Ok(());
        for network in networks {
            if let Some((index, _)) = host.bridges.get_mut(&network.id)
                && changed.has_interface(*index)
            {
                match network.bridge.create().await {
                    Ok(current) => *index = current,
                    Err(error) => result = Err(Error::failed(&error)),
                }
            }
        }
        result
    }

    /// Restores the rules if another program has removed them.
    pub(super) async fn repair_rules(&self, changed: Changed) -> Result<(), Error> {
        let mut host = self.host.lock().await;
        let Some(firewall) = host.firewall.clone() else { return Ok(()) };

        let checked = Arc::clone(&firewall);
        tokio::task::spawn_blocking(move || checked.lock().check(&changed))
            .await
            .map_err(|error| Error::failed(&error))?;
        self.apply_rules(&mut host).await?;
        firewall.lock().check_admission().map_err(|error| Error::failed(&error))
    }

    async fn apply_rules(&self, host: &mut Host) -> Result<(), Error> {
        let ports = self.state.lock().running().flat_map(|(_, run)| run.forwards()).collect();
        let metadata = self.state.lock().metadata_clients();
        let policy = LocalPolicy { bridges: host.bridges.values().copied().collect(), ports, metadata };

        if host.firewall.is_none() {
            if policy == LocalPolicy::default() {
                return Ok(());
            }
            let marker = self.directory.join(RULES_MARKER);
            on_disk("record the firewall rules", move || fs::write(marker, "")).await?;
        }

        let firewall = Arc::clone(host.firewall.get_or_insert_default());
        if firewall.lock().has(&policy) {
            return Ok(());
        }
        blocking(move || firewall.lock().apply(policy)).await
    }

    /// Removes the bridges that no running container uses, and the tables if nothing needs them.
    pub async fn remove_unused(&self) {
        let mut host = self.host.lock().await;
        let mut unused: Vec<_> = self.state.lock().networks.values().cloned().collect();
        unused.retain(|network| self.state.lock().user_of(&network.name).is_none());
        for network in unused {
            if let Err(error) = self.remove_bridge(&mut host, &network).await {
                tracing::warn!(network = network.name, %error, "cannot remove an unused bridge");
            }
        }

        let marker = self.directory.join(RULES_MARKER);
        let has_ports = self.state.lock().running().any(|(_, run)| !run.forwards().is_empty());
        let has_metadata_clients = !self.state.lock().metadata_clients().is_empty();
        if has_ports || has_metadata_clients || !host.bridges.is_empty() || !marker.exists() {
            return;
        }

        let firewall = host.firewall.take().unwrap_or_default();
        match blocking(move || firewall.lock().remove()).await {
            // If the marker remains, the next daemon only removes the tables again.
            Ok(()) => drop(fs::remove_file(marker)),
            Err(error) => tracing::warn!(%error, "cannot remove unused firewall rules"),
        }
    }
}

async fn blocking(work: impl FnOnce() -> Result<(), RulesError> + Send + 'static) -> Result<(), Error> {
    let result = tokio::task::spawn_blocking(work).await.map_err(|error| Error::failed(&error))?;
    result.map_err(|error| Error::failed(&error))
}
