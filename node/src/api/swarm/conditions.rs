//! Troubles of nodes, in words: the same on every node.

use shoal_cluster::reports::condition::NodeCondition;
use shoal_cluster::{NodeId, ServiceId, Views};

use crate::api::lookup::node_name;
use crate::api::shoal::plan::service_name;

/// So many services, or nodes, are named.
const NAMED_MAX: usize = 5;

/// Returns a sentence for each trouble of each node.
pub(crate) fn warnings(views: &Views) -> impl Iterator<Item = String> {
    views
        .conditions
        .keys()
        .flat_map(|node| of(views, node).map(|text| format!("node {}: {text}", node_name(views, node))))
}

/// Returns what is wrong with one node.
pub(crate) fn of(views: &Views, node: &NodeId) -> impl Iterator<Item = String> {
    views.conditions.get(node).into_iter().flatten().map(|condition| {
        let mut names: Vec<String> =
            condition.blocks.iter().take(NAMED_MAX).map(|id| service_name(views, id)).collect();
        names.extend((condition.blocks.len() > NAMED_MAX).then(|| "others".to_owned()));
        if names.is_empty() {
            text(condition)
        } else {
            format!("{}, so {} cannot start", text(condition), names.join(", "))
        }
    })
}

/// Says of each node that cannot start a service why not.
pub(crate) fn blocking(views: &Views, service: ServiceId) -> impl Iterator<Item = String> {
    let all = views
        .conditions
        .iter()
        .flat_map(|(node, conditions)| conditions.iter().map(move |condition| (node, condition)));
    let blocking = all.filter(move |(_, condition)| condition.blocks.contains(&service)).take(NAMED_MAX);
    blocking.map(|(node, condition)| format!("node {} cannot start it: {}", node_name(views, node), text(condition)))
}

/// Another node wrote it, and a terminal shows it.
fn text(condition: &NodeCondition) -> String {
    condition.text.replace(char::is_control, " ")
}
