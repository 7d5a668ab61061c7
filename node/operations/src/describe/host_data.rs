//! Describes the data in bind mounts, which stays on its host when a task moves.

use shoal_cluster::intent::model::service::Service;
use shoal_cluster::{NodeId, Views};

use super::names::node_name;

/// Says which data a slot leaves behind if it moves away from a node, or returns `None` if it leaves none.
pub fn left_behind(views: &Views, service: &Service, slot: u32, node: &NodeId) -> Option<String> {
    let paths = Vec::from_iter(views.host_paths_written(service, slot, node));
    if paths.is_empty() {
        return None;
    }
    Some(format!("its data in {} stays on {}", paths.join(", "), node_name(views, node)))
}
