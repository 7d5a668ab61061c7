//! Asks a node which cluster it belongs to and which role it has.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bollard::models::LocalNodeState;
use shoal_client::Client;
use shoal_client::models::Info;
use tokio::time::timeout;

/// The socket of a stopped or stuck daemon still accepts connections, so the request needs a timeout.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug)]
pub struct Standing {
    /// The node's ID, which is empty outside a cluster.
    pub id: String,
    pub name: String,
    pub state: LocalNodeState,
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
        let response = timeout(RESPONSE_TIMEOUT, client.info()).await;
        let Info { name, swarm, .. } = response.ok().context("the node does not respond")??;

        let cluster = swarm.cluster.unwrap_or_default();
        Ok(Self {
            id: swarm.node_id.unwrap_or_default(),
            name,
            state: swarm.local_node_state.unwrap_or(LocalNodeState::EMPTY),
            cluster: cluster.id,
            pool: cluster.default_addr_pool.into_iter().flatten().next(),
            is_manager: swarm.control_available == Some(true),
            managers: swarm.remote_managers.into_iter().flatten().filter_map(|manager| manager.addr).collect(),
        })
    }

    /// Returns `true` if the node is waiting to create or join a cluster.
    pub fn is_waiting(&self) -> bool {
        self.state == LocalNodeState::INACTIVE
    }

    /// Checks that the node is a working member of `cluster`, or of any cluster if none is given.
    pub fn check_member(&self, cluster: Option<&str>) -> anyhow::Result<()> {
        match self.state {
            LocalNodeState::INACTIVE => bail!("the node is not in a cluster"),
            LocalNodeState::LOCKED => bail!("the node is locked: run `shoal unlock` on its host"),
            LocalNodeState::ERROR => {
                bail!("the node was removed from its cluster: run `shoal leave` on its host, and add it again")
            }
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
