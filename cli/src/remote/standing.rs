//! Asks a node which cluster it belongs to and which role it has.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use serde_json::Value;
use tokio::time::timeout;

use crate::client::Client;

/// The socket of a stopped or stuck daemon still accepts connections, so the request needs a timeout.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug)]
pub struct Standing {
    pub name: String,
    /// Docker's `LocalNodeState`: `inactive`, `pending`, `active`, `locked` or `error`.
    pub state: String,
    /// The cluster's ID. A locked node does not report it.
    pub cluster: Option<String>,
    /// The cluster's address pool.
    pub pool: Option<String>,
    pub is_manager: bool,
    /// The addresses of the cluster's managers, as `host:port`.
    pub managers: Vec<String>,
}

impl Standing {
    pub async fn of(client: &Client) -> anyhow::Result<Self> {
        let response = timeout(RESPONSE_TIMEOUT, client.get_json("/info")).await;
        let info: Value = response.ok().context("the node does not respond")??;

        let swarm = &info["Swarm"];
        let text = |value: &Value| value.as_str().map(str::to_owned);
        let managers = swarm["RemoteManagers"].as_array().into_iter().flatten();
        Ok(Self {
            name: text(&info["Name"]).unwrap_or_default(),
            state: text(&swarm["LocalNodeState"]).unwrap_or_default(),
            cluster: text(&swarm["Cluster"]["ID"]),
            pool: text(&swarm["Cluster"]["DefaultAddrPool"][0]),
            is_manager: swarm["ControlAvailable"] == true,
            managers: managers.filter_map(|manager| text(&manager["Addr"])).collect(),
        })
    }

    /// Returns `true` if the node is waiting to create or join a cluster.
    pub fn is_waiting(&self) -> bool {
        self.state == "inactive"
    }

    /// Checks that the node is a working member of `cluster`, or of any cluster if none is given.
    pub fn check_member(&self, cluster: Option<&str>) -> anyhow::Result<()> {
        match self.state.as_str() {
            "inactive" => bail!("the node is not in a cluster"),
            "locked" => bail!("the node is locked: run `shoal unlock` on its host"),
            "error" => bail!("the node was removed from its cluster: run `shoal leave` on its host, and add it again"),
            _ => {}
        }
        ensure!(cluster.is_none() || cluster == self.cluster.as_deref(), "the node belongs to a different cluster");
        Ok(())
    }

    /// Like [`Standing::check_member`], but the node must also be a manager.
    pub fn check_manager(&self, cluster: Option<&str>) -> anyhow::Result<()> {
        self.check_member(cluster)?;
        ensure!(self.is_manager, "the node is a worker, not a manager");
        Ok(())
    }
}
