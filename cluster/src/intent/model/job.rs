//! Records which slots of a job have completed.
//!
//! Each node lists the slots that it has completed in its own register, so the writes never conflict. The completed
//! slots of a job are the union of these registers. See `docs/internals/rollouts.md#jobs`.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::service::{Mode, Service};
use crate::crdt::Version;
use crate::id::{NodeId, ServiceId};
use crate::intent::key::Key;
use crate::intent::{Entry, Feature, Intent};
use crate::limits::REPLICAS_MAX;
use crate::wire::extension::{self, Extensible};

/// A set of slot numbers, stored as a sparse bitmap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotSet(BTreeMap<u32, u64>);

/// The slots of a job that completed on one node. For other services, the slots that have left the base there.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Completions {
    pub service: ServiceId,
    /// The node that ran the slots and wrote this record.
    pub node: NodeId,
    /// The revision of the tasks. Completions apply only while this is the job's revision. Other services store a
    /// version here, as [`Intent::has_left_base`] expects.
    pub revision: u64,
    pub slots: SlotSet,
}

impl Extensible for Completions {}

impl SlotSet {
    pub fn insert(&mut self, slot: u32) {
        *self.0.entry(slot / u64::BITS).or_default() |= 1 << (slot % u64::BITS);
    }

    /// Returns `true` if every slot of this set is also in `other`.
    pub fn is_subset(&self, other: &Self) -> bool {
        self.0.iter().all(|(word, bits)| bits & !other.0.get(word).copied().unwrap_or_default() == 0)
    }

    pub fn contains(&self, slot: u32) -> bool {
        self.0.get(&(slot / u64::BITS)).is_some_and(|word| word & (1 << (slot % u64::BITS)) != 0)
    }

    /// Returns the number of slots in the set that are less than `end`.
    pub fn below(&self, end: u32) -> u32 {
        let word = end / u64::BITS;
        let bits = end % u64::BITS;

        let whole = self.0.range(..word).map(|(_, word)| word.count_ones()).sum::<u32>();
        let part = self.0.get(&word).map_or(0, |word| (word & ((1 << bits) - 1)).count_ones());
        whole + part
    }

    pub fn count(&self) -> u32 {
        self.0.values().map(|word| word.count_ones()).sum()
    }

    fn add(&mut self, others: &Self) {
        for (index, word) in &others.0 {
            *self.0.entry(*index).or_default() |= word;
        }
    }
}

impl Completions {
    /// Decodes a version. Returns `None` if it is a tombstone, describes a node other than its author, or has more
    /// slots than a job can have.
    pub(crate) fn of(key: &Key, version: &Version) -> Option<Self> {
        let (decoded, _): (Self, _) = extension::decode(version.value.as_ref()?).ok()?;
        let is_bounded = decoded.slots.0.len() <= (REPLICAS_MAX / u64::BITS) as usize + 1;
        let is_own =
            version.dot.actor.node == decoded.node && Key::completions(&decoded.service, &decoded.node) == *key;
        (is_own && is_bounded).then_some(decoded)
    }
}

impl Intent {
    /// Returns the slots of a job that have completed on any node.
    pub fn completed(&self, service: &Service) -> SlotSet {
        let mut done = SlotSet::default();
        for record in self.served.completions(&service.id).filter(|record| record.revision == service.revision) {
            done.add(&record.slots);
        }
        done
    }

    /// Returns `true` if a slot of a job has completed.
    pub fn is_completed(&self, service: &Service, slot: u32) -> bool {
        self.served
            .completions(&service.id)
            .any(|record| record.revision == service.revision && record.slots.contains(slot))
    }

    /// Returns `true` if a replicated job has no slot left to run.
    pub fn is_done(&self, service: &Service) -> bool {
        matches!(service.spec.mode, Mode::ReplicatedJob { .. })
            && self.completed(service).below(service.spec.replicas) >= service.spec.replicas
    }

    /// Returns the services that are jobs.
    pub fn jobs(&self) -> impl Iterator<Item = &Service> {
        self.services_with(Feature::Job)
    }

    /// Returns the removed jobs for which this node's completions are still stored.
    pub fn outlived(&self) -> Vec<ServiceId> {
        let jobs = self.served.completed_at(&self.actor.node);
        jobs.filter(|service| self.service(service).is_none()).collect()
    }

    /// Records that a slot of a job has completed on this node.
    pub fn complete(&mut self, wall_ms: u64, service: &ServiceId, revision: u64, slot: u32) -> Entry {
        let node = self.actor.node;
        let existing =
            self.served.completions(service).find(|record| record.node == node && record.revision == revision);
        let mut slots = existing.map_or_default(|record| record.slots.clone());
        slots.insert(slot);

        let value = extension::encode(&Completions { service: *service, node, revision, slots });
        self.write(wall_ms, Key::completions(service, &node), Some(value))
    }

    /// Removes the completions of a job that the node `of` recorded, or that any node recorded if `of` is `None`.
    pub fn forget_completions(&mut self, wall_ms: u64, service: &ServiceId, of: Option<&NodeId>) -> Vec<Entry> {
        let nodes =
            self.served.completions(service).map(|record| record.node).filter(|node| of.is_none_or(|of| of == node));
        let nodes: BTreeSet<NodeId> = nodes.collect();
        nodes.iter().map(|node| self.write(wall_ms, Key::completions(service, node), None)).collect()
    }
}

#[cfg(test)]
mod tests {
    use alloc::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn slot_set_matches_btree_set(slots in prop::collection::vec(any::<u32>(), 0..50), end in any::<u32>()) {
            let mut set = SlotSet::default();
            let mut oracle = BTreeSet::new();
            for slot in slots {
                set.insert(slot);
                oracle.insert(slot);
                prop_assert!(set.contains(slot));
            }

            prop_assert_eq!(set.count() as usize, oracle.len());
            prop_assert_eq!(set.below(end) as usize, oracle.range(..end).count());
        }
    }
}
