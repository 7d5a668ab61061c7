//! Decides which node takes the volumes and the labels of each node in a backup.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use shoal_cluster::intent::model::node::{Availability, NodeSpec};
use shoal_cluster::membership::member::Member;
use shoal_cluster::{NodeId, Views};

/// The label with a machine's SSH address, which must not pass to its replacement.
const SSH_LABEL: &str = "shoal.ssh";

#[derive(Serialize, Deserialize)]
pub(super) struct SavedNode {
    pub(super) name: String,
    is_manager: bool,
    pub(super) labels: BTreeMap<String, String>,
    #[serde(default)]
    pub(super) availability: Availability,
}

impl SavedNode {
    pub(super) fn of(views: &Views, member: &Member) -> Self {
        let NodeSpec { availability, mut labels } =
            views.nodes.get(&member.id).map_or_default(|node| node.spec.clone());
        labels.remove(SSH_LABEL);
        Self { name: member.meta.name.to_string(), is_manager: views.is_manager(&member.id), labels, availability }
    }
}

/// A node is replaced by the node with its name. Otherwise, the node that replaces the fewest others is chosen, if
/// possible with the same role. The result depends only on names and roles, so a repeated restore agrees with it.
pub(super) fn replacements(saved: &[SavedNode], present: &BTreeMap<NodeId, SavedNode>) -> BTreeMap<String, NodeId> {
    let mut chosen = BTreeMap::new();
    let mut unmatched = Vec::new();
    for old in saved {
        if let Some((id, _)) = present.iter().find(|(_, new)| new.name == old.name) {
            chosen.insert(old.name.clone(), *id);
        } else {
            unmatched.push(old);
        }
    }

    unmatched.sort_by_key(|old| &old.name);
    for old in unmatched {
        let best = present.iter().min_by_key(|(id, new)| {
            let replaced = chosen.values().filter(|taken| taken == id).count();
            (replaced, new.is_manager != old.is_manager, &new.name)
        });
        chosen.extend(best.map(|(id, _)| (old.name.clone(), *id)));
    }
    chosen
}

#[cfg(test)]
mod tests {
    use shoal_engine::testing::cluster::node;

    use super::*;

    fn named(name: &str, is_manager: bool) -> SavedNode {
        SavedNode { name: name.to_owned(), is_manager, labels: BTreeMap::new(), availability: Availability::default() }
    }

    #[test]
    fn names_come_first_and_then_unused_nodes_with_the_same_role() {
        let saved = [named("a", false), named("b", true), named("c", true), named("d", false)];
        let present = [(node(1), named("c", true)), (node(2), named("x", true)), (node(3), named("y", false))];
        let chosen: Vec<NodeId> = replacements(&saved, &present.into()).into_values().collect();
        assert_eq!(chosen, [3, 2, 1, 3].map(node));
    }
}
