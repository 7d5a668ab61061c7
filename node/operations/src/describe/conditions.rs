//! Formats node conditions as messages. Every node produces the same text for the same role.

use shoal_cluster::reports::condition::NodeCondition;
use shoal_cluster::{NodeId, ServiceId, Views};
use shoal_engine::diagnostics::conditions::kind::Condition;

use super::names::{node_name, service_name};
use crate::access::may_quote;

/// Maximum number of services or nodes that a message names.
const NAMED_MAX: usize = 5;

/// Describes the conditions of one node.
pub fn of(views: &Views, node: &NodeId) -> impl Iterator<Item = String> {
    views.conditions.get(node).into_iter().flatten().map(|condition| describe(views, condition))
}

/// Describes a condition, and names the services that it blocks.
pub(crate) fn describe(views: &Views, condition: &NodeCondition) -> String {
    let mut names: Vec<String> = condition.blocks.iter().take(NAMED_MAX).map(|id| service_name(views, id)).collect();
    if condition.blocks.len() > NAMED_MAX {
        names.push("others".to_owned());
    }
    if names.is_empty() {
        text(views, condition)
    } else {
        format!("{}, so {} cannot start", text(views, condition), names.join(", "))
    }
}

/// Describes the conditions that prevent nodes from starting a service.
pub fn blocking(views: &Views, service: ServiceId) -> impl Iterator<Item = String> {
    let all = views
        .conditions
        .iter()
        .flat_map(|(node, conditions)| conditions.iter().map(move |condition| (node, condition)));
    let blocking = all.filter(move |(_, condition)| condition.blocks.contains(&service)).take(NAMED_MAX);
    blocking
        .map(|(node, condition)| format!("node {} cannot start it: {}", node_name(views, node), text(views, condition)))
}

fn text(views: &Views, condition: &NodeCondition) -> String {
    if views.start_errors.contains(&condition.text) && !condition.blocks.iter().all(|id| may_quote(views, id)) {
        return "tasks fail before their command runs".to_owned();
    }

    // The text comes from another node, and is printed to a terminal.
    Condition::decode(condition).text.replace(char::is_control, " ")
}
