//! Explains what a node without a majority waits for.

use shoal_cluster::rules::Rules;
use shoal_cluster::{NodeId, ServiceId, Views};
use shoal_engine::driver::commands::isolation;

use super::names::node_name;

const ADVICE: &str = "if the missing nodes are off, run `shoal failover now`";

/// Explains why a node does not take over the slots of a service, if that is so.
pub(super) fn waits_at(views: &Views, node: &NodeId, service: &ServiceId) -> Option<String> {
    let failover = views.failovers.get(node).filter(|failover| failover.waiting.contains(service))?;
    let is_older_node_down = views.members.iter().any(|it| !it.state.is_up() && it.meta.rules() < Rules::V17);
    Some(match isolation(failover.standing) {
        Some(state) => format!("waits because node {} {state}; {ADVICE}", node_name(views, node)),
        None if is_older_node_down => {
            format!("waits for the failover delay, or for a writer on a node with an earlier release; {ADVICE}")
        }
        None => format!("waits for the failover delay; {ADVICE}"),
    })
}
