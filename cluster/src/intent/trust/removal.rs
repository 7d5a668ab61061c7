//! Decides which nodes have been removed from the cluster permanently.
//!
//! A removal is stored in the node's register and overrides all concurrent writes to that node. During a partition,
//! managers can remove each other, which would leave no manager. To prevent this, a removal is ignored if its target
//! had earlier removed its author, directly or through other nodes. At least one of the managers therefore remains.
//! Nodes with the same registers reach the same result. See `docs/internals/trust.md#removal`.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;

use crate::clock::Stamp;
use crate::crdt::Register;
use crate::id::NodeId;
use crate::intent::key::{Key, Kind};
use crate::intent::model::node::NodeIntent;
use crate::intent::{Entry, Intent, served};

/// The set of removed nodes while the stored format is 1, in which removed nodes could rejoin.
static NO_NODES: BTreeMap<NodeId, NodeId> = BTreeMap::new();

/// All removals that have not been overwritten.
#[derive(Clone, Debug, Default)]
pub(crate) struct Removals {
    /// The removals in each node register, by register name.
    written: BTreeMap<String, Vec<Removal>>,
    /// Each removed node and the node that removed it.
    out: BTreeMap<NodeId, NodeId>,
}

/// One removal. Removals are applied in the order in which this type sorts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Removal {
    stamp: Stamp,
    by: NodeId,
    node: NodeId,
}

impl Removals {
    /// Updates the removed nodes after a node's register has changed.
    pub(crate) fn refresh(&mut self, key: &Key, register: &Register) {
        let removals: Vec<Removal> = Removal::all(key, register).collect();
        let before = if removals.is_empty() {
            self.written.remove(&key.name)
        } else {
            self.written.insert(key.name.clone(), removals.clone())
        };

        if before.unwrap_or_default() != removals {
            self.out = removed_nodes(self.written.values().flatten().copied().collect());
        }
    }
}

impl Removal {
    fn all<'a>(key: &'a Key, register: &'a Register) -> impl Iterator<Item = Self> + 'a {
        register.versions().iter().filter_map(|version| {
            let (intent, _) = served::node_of(key, version).filter(|(intent, _)| intent.removed)?;
            Some(Self { stamp: version.stamp, by: version.dot.actor.node, node: intent.node })
        })
    }
}

/// Returns `true` if this is a node's register and it holds a removal, which overrides all its other versions.
pub(crate) fn has_removal(key: &Key, register: &Register) -> bool {
    key.kind() == Some(Kind::Node) && Removal::all(key, register).next().is_some()
}

/// Applies removals in order. Returns each removed node and the node that removed it first.
fn removed_nodes(mut removals: Vec<Removal>) -> BTreeMap<NodeId, NodeId> {
    removals.sort_unstable();

    let mut out: BTreeMap<NodeId, Vec<NodeId>> = BTreeMap::new();
    for Removal { by, node, .. } in removals {
        if by == node || !was_removed_by(&out, by, node) {
            out.entry(node).or_default().push(by);
        }
    }

    out.into_iter().filter_map(|(node, by)| Some((node, *by.first()?))).collect()
}

/// Returns `true` if `by` removed `node`, directly or through a chain of removals.
fn was_removed_by(out: &BTreeMap<NodeId, Vec<NodeId>>, node: NodeId, by: NodeId) -> bool {
    let mut seen = BTreeSet::new();
    let mut next = vec![node];

    while let Some(node) = next.pop() {
        for remover in out.get(&node).into_iter().flatten() {
            if *remover == by {
                return true;
            }
            if seen.insert(*remover) {
                next.push(*remover);
            }
        }
    }

    false
}

impl Intent {
    /// Returns each permanently removed node and the node that removed it. A node that left has removed itself.
    pub fn out(&self) -> &BTreeMap<NodeId, NodeId> {
        if self.is_in_format_1() { &NO_NODES } else { &self.served.removals.out }
    }

    /// Removes a node permanently and clears its spec.
    pub fn remove_node(&mut self, wall_ms: u64, node: NodeId) -> Entry {
        let version = self.nodes().get(&node).map_or(1, |intent| intent.version.saturating_add(1));
        self.write_node(wall_ms, &NodeIntent { node, version, index: 0, removed: true, spec: Default::default() })
    }

    /// Returns the entries that a peer needs to agree on which nodes are removed. The entries that matter most to
    /// `node` come first.
    pub fn removals(&self, node: &NodeId) -> impl Iterator<Item = Entry> {
        let key = |name: &String| Key { kind: Kind::Node.number(), name: name.clone() };
        let own = Key::node(node);
        let written = self.served.removals.written.keys().map(key);
        let others: Vec<Key> = written.filter(|key| *key != own).collect();

        let keys = [Key::format_raised(), own].into_iter().chain(others).chain(self.role_log_keys());
        keys.flat_map(|key| {
            let versions = self.versions(&key).to_vec();
            versions.into_iter().map(move |version| Entry { key: key.clone(), version })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(number: u8) -> NodeId {
        NodeId([number; 32])
    }

    /// Returns the nodes that end up removed. Each removal is given as `(time, author, target)`.
    fn out(removals: &[(u64, u8, u8)]) -> Vec<u8> {
        let removal =
            |&(wall_ms, by, node)| Removal { stamp: Stamp { wall_ms, logical: 0 }, by: id(by), node: id(node) };
        removed_nodes(removals.iter().map(removal).collect()).keys().map(|id| id.0[0]).collect()
    }

    #[test]
    fn mutual_removal_leaves_one_manager() {
        assert_eq!(out(&[(2, 2, 1), (1, 1, 2)]), [2]);
        assert_eq!(out(&[(1, 2, 1), (1, 1, 2)]), [2], "the lower id wins a tie");
    }

    #[test]
    fn removals_by_a_removed_node_apply() {
        assert_eq!(out(&[(1, 1, 2), (2, 2, 3)]), [2, 3], "node 2 may not have known of its own removal");
        assert_eq!(out(&[(1, 2, 3), (2, 1, 2)]), [2, 3]);
        assert_eq!(out(&[(1, 2, 3), (2, 1, 2), (3, 3, 1)]), [2, 3], "node 1 removed node 3 indirectly");
    }

    #[test]
    fn one_node_survives_all_pairs_removal() {
        let mut random = crate::seed::Stream::new(&[5; 32], "removals");
        for count in 2..6_u8 {
            for _ in 0..300 {
                let pairs = (0..count).flat_map(|by| (0..count).map(move |node| (by, node)));
                let removals: Vec<(u64, u8, u8)> =
                    pairs.filter(|(by, node)| by != node).map(|(by, node)| (random.below(40), by, node)).collect();

                let out = out(&removals);
                assert!(out.len() < usize::from(count), "{removals:?}");
                assert!(!out.is_empty());
            }
        }
    }

    #[test]
    fn node_that_left_stays_removed() {
        assert_eq!(out(&[(1, 1, 1), (2, 1, 2), (3, 2, 1)]), [1, 2]);
    }
}
