//! Troubles of nodes, in words: the same on every node.

use shoal_cluster::reports::trouble::Trouble;
use shoal_cluster::{NodeId, ServiceId, Views};

use super::lookup::node_name;
use super::plan::service_name;

/// So many services, or nodes, are named.
const NAMED_MAX: usize = 5;

/// Returns a sentence for each trouble of each node.
pub(super) fn warnings(views: &Views) -> impl Iterator<Item = String> {
    views
        .troubles
        .keys()
        .flat_map(|node| of(views, node).map(|text| format!("node {}: {text}", node_name(views, node))))
}

/// Returns what is wrong with one node.
pub(super) fn of(views: &Views, node: &NodeId) -> impl Iterator<Item = String> {
    views.troubles.get(node).into_iter().flatten().map(|trouble| {
        let mut names: Vec<String> = trouble.blocks.iter().take(NAMED_MAX).map(|id| service_name(views, id)).collect();
        names.extend((trouble.blocks.len() > NAMED_MAX).then(|| "others".to_owned()));
        if names.is_empty() {
            text(trouble)
        } else {
            format!("{}, so {} cannot start", text(trouble), names.join(", "))
        }
    })
}

/// Says of each node that cannot start a service why not.
pub(super) fn blocking(views: &Views, service: ServiceId) -> impl Iterator<Item = String> {
    let all = views.troubles.iter().flat_map(|(node, troubles)| troubles.iter().map(move |trouble| (node, trouble)));
    let blocking = all.filter(move |(_, trouble)| trouble.blocks.contains(&service)).take(NAMED_MAX);
    blocking.map(|(node, trouble)| format!("node {} cannot start it: {}", node_name(views, node), text(trouble)))
}

/// Another node wrote it, and a terminal shows it.
fn text(trouble: &Trouble) -> String {
    trouble.text.replace(char::is_control, " ")
}
