//! Removal: which nodes are out of the shoal for good.
//!
//! Input: the registers of nodes. Output: who is out, and by whom; alike on every node with the same registers. A
//! removal counts whatever else was written of the node at the same time. Managers that remove each other in a split
//! would all be out; so nobody is removed by one whom it had removed before, itself or through others, and one of them
//! always stays. See `docs/protocol.md#removal`.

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

/// The format from which on removed nodes are kept out. Older releases let them come back.
pub const REMOVAL_FORMAT: u16 = 3;

/// Nobody is out while an older release may be in the shoal.
static NOBODY: BTreeMap<NodeId, NodeId> = BTreeMap::new();

/// All removals that nobody has written over.
#[derive(Clone, Debug, Default)]
pub(crate) struct Removals {
    /// By the name of the register.
    written: BTreeMap<String, Vec<Removal>>,
    out: BTreeMap<NodeId, NodeId>,
}

/// One removal, in the order in which they count.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Removal {
    stamp: Stamp,
    by: NodeId,
    node: NodeId,
}

impl Removals {
    /// Follows a change of the register of one node.
    pub(crate) fn refresh(&mut self, key: &Key, register: &Register) {
        let removals: Vec<Removal> = Removal::all(key, register).collect();
        let before = match removals.is_empty() {
            true => self.written.remove(&key.name),
            false => self.written.insert(key.name.clone(), removals.clone()),
        };
        if before.unwrap_or_default() != removals {
            self.out = standing(self.written.values().flatten().copied().collect());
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

/// Returns `true` if this is the register of a node, and somebody removed it: nothing else that was written counts.
pub(crate) fn settles(key: &Key, register: &Register) -> bool {
    key.kind() == Some(Kind::Node) && Removal::all(key, register).next().is_some()
}

/// Returns who is out by these removals, each with the one whose removal came first.
fn standing(mut removals: Vec<Removal>) -> BTreeMap<NodeId, NodeId> {
    removals.sort_unstable();
    let mut out: BTreeMap<NodeId, Vec<NodeId>> = BTreeMap::new();
    for Removal { by, node, .. } in removals {
        if by == node || !is_out_by(&out, by, node) {
            out.entry(node).or_default().push(by);
        }
    }
    out.into_iter().filter_map(|(node, by)| Some((node, *by.first()?))).collect()
}

/// Returns `true` if a node was removed by this one, or by somebody whom this one had removed, and so on.
fn is_out_by(out: &BTreeMap<NodeId, Vec<NodeId>>, node: NodeId, by: NodeId) -> bool {
    let (mut seen, mut next) = (BTreeSet::new(), vec![node]);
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
    /// Returns the nodes that are out for good, each with who removed it: itself, if it has left.
    pub fn out(&self) -> &BTreeMap<NodeId, NodeId> {
        if self.format() < REMOVAL_FORMAT { &NOBODY } else { &self.served.removals.out }
    }

    /// Removes a node. What else was wanted of it is forgotten.
    pub fn remove_node(&mut self, wall_ms: u64, node: NodeId) -> Entry {
        let version = self.nodes().get(&node).map_or(1, |intent| intent.version.saturating_add(1));
        self.write_node(wall_ms, &NodeIntent { node, version, index: 0, removed: true, spec: Default::default() })
    }

    /// Returns what another node needs to know to decide alike on who is out, in order of importance to `node`.
    pub fn removals(&self, node: &NodeId) -> impl Iterator<Item = Entry> {
        let key = |name: &String| Key { kind: Kind::Node.number(), name: name.clone() };
        let (own, written) = (Key::node(node), self.served.removals.written.keys().map(key));
        let others: Vec<Key> = written.filter(|key| *key != own).collect();
        let keys = [Key::format_raised(), own].into_iter().chain(others).chain(self.keys_of_acts());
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

    /// Returns who is out after these removals, `(when, by, node)`.
    fn out(removals: &[(u64, u8, u8)]) -> Vec<u8> {
        let removal =
            |&(wall_ms, by, node)| Removal { stamp: Stamp { wall_ms, logical: 0 }, by: id(by), node: id(node) };
        standing(removals.iter().map(removal).collect()).keys().map(|id| id.0[0]).collect()
    }

    #[test]
    fn of_two_that_remove_each_other_the_first_stays() {
        assert_eq!(out(&[(2, 2, 1), (1, 1, 2)]), [2]);
        assert_eq!(out(&[(1, 2, 1), (1, 1, 2)]), [2], "at one moment the lesser id counts as the first");
    }

    #[test]
    fn what_a_removed_node_removed_stays_out() {
        assert_eq!(out(&[(1, 1, 2), (2, 2, 3)]), [2, 3], "a split may have kept it from hearing of its own removal");
        assert_eq!(out(&[(1, 2, 3), (2, 1, 2)]), [2, 3]);
        assert_eq!(out(&[(1, 2, 3), (2, 1, 2), (3, 3, 1)]), [2, 3], "nor can that one avenge it");
    }

    #[test]
    fn somebody_always_stays_of_any_number_that_remove_all_others() {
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
    fn who_left_by_itself_is_out_whatever_it_removed() {
        assert_eq!(out(&[(1, 1, 1), (2, 1, 2), (3, 2, 1)]), [1, 2]);
    }
}
