//! Explains what a node without a majority waits for.

use shoal_cluster::{NodeId, ServiceId, Views};
use shoal_engine::driver::commands::isolation;

use super::names::node_name;

const ADVICE: &str = "if the missing nodes are off, run `shoal failover now`";

/// Explains why a node does not take over the slots of a service, if that is so.
pub(super) fn waits_at(views: &Views, node: &NodeId, service: &ServiceId) -> Option<String> {
    let failover = views.failovers.get(node).filter(|failover| failover.waiting.contains(service))?;
    Some(match isolation(failover.standing) {
        Some(state) => format!("waits because node {} {state}; {ADVICE}", node_name(views, node)),
        None => format!("waits for the failover delay; {ADVICE}"),
    })
}
