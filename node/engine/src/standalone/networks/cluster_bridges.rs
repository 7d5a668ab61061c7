//! Cluster networks with the `bridge` driver, which `docker network create` makes on a manager.
//!
//! Services use such a network like any cluster network, but the overlay cannot provide a chosen subnet or MTU. A
//! network with such settings therefore also has a bridge on each node where containers use it. The bridge is a hidden
//! local network with the same name and ID, and containers have an interface on both.

use std::sync::Arc;

use bollard::models::{Ipam, NetworkCreateRequest};
use serde::de::DeserializeOwned;
use shoal_cluster::intent::model::object::{Network, NetworkSpec};

use super::endpoint::NetworkRef;
use super::local::{LocalNetwork, Scope};
use super::{BRIDGE, Networks, not_found};
use crate::network::names::ENABLE_IPV6;
use crate::standalone::Error;

/// The fields of Docker's request that a cluster network keeps as JSON.
pub const DRIVER: &str = "Driver";
pub const SUBNETS: &str = "IPAM.Config";
pub const OPTIONS: &str = "Options";
pub const IPV6: &str = ENABLE_IPV6;

pub fn kept<T: DeserializeOwned>(spec: &NetworkSpec, field: &str) -> Option<T> {
    serde_json::from_str(spec.verbatim.get(field)?).ok()
}

pub fn has_bridge_driver(spec: &NetworkSpec) -> bool {
    kept::<String>(spec, DRIVER).is_some_and(|driver| driver == BRIDGE)
}

pub fn needs_bridge(spec: &NetworkSpec) -> bool {
    has_bridge_driver(spec) && [SUBNETS, OPTIONS, IPV6].iter().any(|field| spec.verbatim.contains_key(*field))
}

fn bridge_request(name: &str, spec: &NetworkSpec) -> NetworkCreateRequest {
    NetworkCreateRequest {
        name: name.to_owned(),
        internal: Some(spec.internal),
        enable_ipv6: kept(spec, IPV6),
        ipam: Some(Ipam { config: kept(spec, SUBNETS), ..Ipam::default() }),
        options: kept(spec, OPTIONS),
        ..NetworkCreateRequest::default()
    }
}

impl Networks {
    /// Checks that this node can provide the bridge of a new cluster network.
    pub async fn check_bridge(&self, id: String, name: &str, spec: &NetworkSpec) -> Result<(), Error> {
        self.remove_orphaned_bridges().await?;
        self.plan(id, bridge_request(name, spec), Scope::Cluster).map(drop)
    }

    /// Reserves the subnets of a cluster network on this node, unless that has been done.
    pub async fn add_bridge(&self, id: String, name: &str, spec: &NetworkSpec) -> Result<(), Error> {
        self.add(id, bridge_request(name, spec), Scope::Cluster).await.map(drop)
    }

    /// Prepares a network for a container. Another node may have created the network.
    pub(super) async fn provide_bridge(&self, network: &NetworkRef) -> Result<(), Error> {
        if !network.is_cluster_bridge {
            return Ok(());
        }

        let views = self.await_cluster().await?.views();
        let stored = views.networks.values().find(|stored| stored.id.to_string() == network.id);
        let Network { spec, .. } = stored.ok_or_else(|| not_found(&network.name))?;
        self.add_bridge(network.id.clone(), &network.name, spec).await
    }

    /// Removes the unused bridges whose cluster network is gone.
    pub(super) async fn remove_orphaned_bridges(&self) -> Result<(), Error> {
        let Some(cluster) = self.cluster() else { return Ok(()) };
        for bridge in self.cluster_bridges() {
            if cluster.views().networks.values().all(|network| network.id.to_string() != bridge.id) {
                match self.remove(&bridge.id).await {
                    Ok(()) | Err(Error::Forbidden(_) | Error::NotFound(_)) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(())
    }

    /// Turns the bridges into local networks, so that containers keep their addresses outside the cluster.
    pub(super) async fn make_bridges_local(&self) -> Result<(), Error> {
        let _host = self.host.lock().await;
        for bridge in self.cluster_bridges() {
            let local = bridge.with_scope(Scope::Local)?;
            local.save(&self.directory).await?;
            self.state.lock().networks.insert(local.name.clone(), Arc::new(local));
        }
        Ok(())
    }

    fn cluster_bridges(&self) -> Vec<Arc<LocalNetwork>> {
        self.state.lock().networks.values().filter(|network| !network.is_local()).cloned().collect()
    }
}
