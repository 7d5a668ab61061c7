//! Explains what a node without a majority waits for.

use shoal_cluster::{NodeId, Views};
use shoal_engine::driver::commands::isolation;

use super::names::node_name;

const ADVICE: &str = "if the missing nodes are off, run `shoal failover now`";

/// Explains why a node does not take over the slots that it lists as waiting.
pub(crate) fn waits_at(views: &Views, node: &NodeId) -> String {
    match views.failovers.get(node).and_then(|failover| isolation(failover.standing)) {
        Some(state) => format!("waits because node {} {state}; {ADVICE}", node_name(views, node)),
        None => format!("waits for the failover delay; {ADVICE}"),
    }
}
