//! Asks nodes which copies of volumes they have.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt};
use shoal_cluster::{NodeId, Views};
use shoal_engine::tasks::{StorageRequest, TaskError};
use shoal_engine::volumes::inventory::{Inventory, InventoryRequest};

use super::VolumeAccess;
use super::transfer::output;
use crate::cluster::ClusterAccess;
use crate::describe::waits;

/// The timeout for an inventory, in addition to the time for measuring the volumes.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum size of one node's inventory.
const INVENTORY_BYTES_MAX: usize = 16 << 20;
/// The maximum number of nodes that are asked at the same time.
const ASKED_MAX: usize = 128;

/// The inventory of each node, or the reason why it is unknown.
pub type Inventories = BTreeMap<NodeId, Result<Inventory, InventoryError>>;

/// The reason why a node's inventory is unknown. The message is a phrase about that node, such as "it is down".
#[derive(Debug, thiserror::Error)]
pub enum InventoryError {
    #[error("it {0}")]
    NotUp(&'static str),
    #[error("only a manager can ask other nodes")]
    NotManager,
    #[error("it did not respond in time")]
    Timeout,
    #[error("its list of volumes is too long")]
    TooLong,
    #[error(transparent)]
    Refused(#[from] TaskError),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Malformed(#[from] serde_json::Error),
}

pub fn is_up(views: &Views, node: &NodeId) -> bool {
    views.is_up(node)
}

/// Asks all members.
pub async fn of_all(node: &VolumeAccess, request: &InventoryRequest) -> Inventories {
    let views = node.cluster.views();
    let members = views.members.iter().map(|member| member.id);
    let ids: Vec<NodeId> = members.filter(|id| !views.removed.contains_key(id)).collect();

    let asked = futures::stream::iter(ids).map(|id| async move { (id, of(node, id, request.clone()).await) });
    asked.buffer_unordered(ASKED_MAX).collect().await
}

/// Asks one node.
pub async fn of(node: &VolumeAccess, at: NodeId, request: InventoryRequest) -> Result<Inventory, InventoryError> {
    if at == node.cluster.about.id {
        let local = Arc::clone(&node.volumes).take_inventory(request);
        return Ok(local.await.map_err(io::Error::other)?);
    }

    let views = node.cluster.views();
    if !is_up(&views, &at) {
        return Err(InventoryError::NotUp(waits::state_of(&views, &at).unwrap_or("is down")));
    }
    if node.cluster.check_manager().is_err() {
        return Err(InventoryError::NotManager);
    }

    let limit = TIMEOUT + Duration::from_millis(request.measure_ms);
    let received = tokio::time::timeout(limit, receive(&node.cluster, at, request)).await;
    received.map_err(|_| InventoryError::Timeout)?
}

async fn receive(cluster: &ClusterAccess, at: NodeId, request: InventoryRequest) -> Result<Inventory, InventoryError> {
    let session = (cluster.task_router)(at).storage(StorageRequest::Inventory(request)).await?;
    let mut pieces = std::pin::pin!(output(session));

    let mut bytes = Vec::new();
    while let Some(piece) = pieces.try_next().await? {
        bytes.extend_from_slice(&piece);
        if bytes.len() > INVENTORY_BYTES_MAX {
            return Err(InventoryError::TooLong);
        }
    }
    Ok(serde_json::from_slice(&bytes)?)
}
