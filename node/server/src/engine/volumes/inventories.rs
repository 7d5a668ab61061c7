//! Asks nodes which copies of volumes they have.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt};
use shoal_cluster::rules::Rules;
use shoal_cluster::{NodeId, Views};
use shoal_engine::tasks::StorageRequest;
use shoal_engine::volumes::inventory::{Inventory, InventoryRequest};

use super::archive::output;
use super::blocking;
use crate::NodeHandle;
use crate::swarm::waits;

/// The timeout for an inventory, in addition to the time for measuring the volumes.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum size of one node's inventory.
const INVENTORY_BYTES_MAX: usize = 16 << 20;
/// The maximum number of nodes that are asked at the same time.
const ASKED_MAX: usize = 128;

/// The inventory of each node, or the reason why it is unknown.
pub(super) type Inventories = BTreeMap<NodeId, Result<Inventory, String>>;

pub(super) fn is_up(views: &Views, node: &NodeId) -> bool {
    !views.removed.contains_key(node) && views.member(node).is_some_and(|member| member.state.is_up())
}

/// Returns `true` if a node's release supports storage requests.
pub(super) fn is_supported(views: &Views, node: &NodeId) -> bool {
    views.member(node).is_some_and(|member| member.meta.rules() >= Rules::V15)
}

/// Asks all members.
pub(super) async fn of_all(node: &NodeHandle, request: &InventoryRequest) -> Inventories {
    let views = node.views();
    let members = views.members.iter().map(|member| member.id);
    let ids: Vec<NodeId> = members.filter(|id| !views.removed.contains_key(id)).collect();

    let asked = futures::stream::iter(ids).map(|id| async move { (id, of(node, id, request.clone()).await) });
    asked.buffer_unordered(ASKED_MAX).collect().await
}

/// Asks one node. The error is a phrase about that node, such as "it is down".
pub(super) async fn of(node: &NodeHandle, at: NodeId, request: InventoryRequest) -> Result<Inventory, String> {
    if at == node.about.id {
        let local = blocking(node, move |node| Ok(node.volumes.inventory(&request)));
        return local.await.map_err(|error| error.to_string());
    }

    let views = node.views();
    if !is_up(&views, &at) {
        return Err(format!("it {}", waits::state_of(&views, &at).unwrap_or("is down")));
    }
    if node.check_manager().is_err() {
        return Err("only a manager can ask other nodes".to_owned());
    }
    if !is_supported(&views, &at) {
        return Err("it runs an earlier release".to_owned());
    }

    let limit = TIMEOUT + Duration::from_millis(request.measure_ms);
    let received = tokio::time::timeout(limit, receive(node, at, request)).await;
    received.map_err(|_| "it did not respond in time".to_owned())?.map_err(|error| error.to_string())
}

async fn receive(node: &NodeHandle, at: NodeId, request: InventoryRequest) -> anyhow::Result<Inventory> {
    let session = (node.task_router)(at).storage(StorageRequest::Inventory(request)).await?;
    let mut pieces = std::pin::pin!(output(session));

    let mut bytes = Vec::new();
    while let Some(piece) = pieces.try_next().await? {
        bytes.extend_from_slice(&piece);
        anyhow::ensure!(bytes.len() <= INVENTORY_BYTES_MAX, "its list of volumes is too long");
    }
    Ok(serde_json::from_slice(&bytes)?)
}
