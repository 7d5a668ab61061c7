//! Promise 3: no write is lost silently.
//!
//! Every acknowledged write is either kept or overwritten by a writer that had seen it. If several different values
//! are kept, all nodes show the conflict and its authors.

use std::collections::BTreeSet;

use shoal_cluster::crdt::{Actor, Context, Dot, Version};
use shoal_cluster::intent::Entry;
use shoal_cluster::intent::conflict::Conflict;
use shoal_cluster::intent::key::{Key, Kind};
use shoal_cluster::intent::model::node::{NodeIntent, NodeSpec};
use shoal_cluster::intent::model::volume::Claim;
use shoal_cluster::record::Record;
use shoal_cluster::{Cluster, NodeId, wire};

use super::assertions::Assertion;
use super::exceptions::Exception;
use crate::workload;
use crate::world::World;

/// Returns the actor's latest write to a register, as far as the node knows.
pub(crate) fn last_of<'a>(core: &'a Cluster, own: Actor, key: &Key) -> Option<&'a Version> {
    let versions = core.intent().versions(key).iter().filter(|version| version.dot.actor == own);
    versions.max_by_key(|version| version.dot.counter)
}

/// A value of a register. `None` is a removal.
pub(crate) type Value = Option<Vec<u8>>;

/// Returns the values that a client sees when it reads a register: the single value, or all conflicting values.
pub(crate) fn shown(core: &Cluster, key: &Key) -> BTreeSet<Value> {
    match core.conflicts().into_iter().find(|conflict| conflict.key == *key) {
        Some(conflict) => conflict.versions.into_iter().map(|write| write.value).collect(),
        None => {
            core.intent().versions(key).iter().map(|version| version.value.clone()).filter(Value::is_some).collect()
        }
    }
}

/// Exempts the writes that a node is about to record as collected. [`check`] cannot ask a released core, or a node
/// that has lost its log since.
pub(crate) fn note_collected(world: &mut World, node: usize, records: &[Vec<u8>]) {
    if world.nodes[node].core().is_some() && world.options.horizon_s.is_none() {
        return;
    }

    for record in records {
        if let Ok(Record::Collected(counters)) = Record::decode(record) {
            let collected: Context = counters.into_iter().collect();
            world.ledger.written.retain(|(_, dot)| !Exception::OverruledCollected.when(collected.covers(dot)));
        }
    }
}

/// Records which acknowledged writes of volume claims these stored entries overwrite. The final version of a claim may
/// not name them, because a worker names only its own writes, even if it made those as a manager.
pub(crate) fn note_successors(world: &mut World, entries: &[Entry]) {
    for Entry { key, version } in entries.iter().filter(|entry| entry.key.kind() == Some(Kind::Volume)) {
        for (_, dot) in world.ledger.written.iter().filter(|(written, _)| written == key) {
            let successors = world.ledger.successors.entry((dot.actor, dot.counter)).or_default();
            if successors.iter().chain([dot]).any(|earlier| version.context.covers(earlier)) {
                successors.push(version.dot);
            }
        }
    }
}

/// Checks that every node has every acknowledged write, and that the first live node shows all conflicts.
/// [`super::agreement`] compares the conflicts between nodes.
pub(super) fn check(world: &mut World) -> Result<(), String> {
    // Skip collected writes. A node that collected a tombstone may have written the key again without having seen the
    // tombstone, and may have failed later.
    let mut written = std::mem::take(&mut world.ledger.written);
    written.retain(|(_, dot)| {
        !world.up().any(|(_, core)| Exception::OverruledCollected.when(core.intent().collected().covers(dot)))
    });
    world.ledger.written = written;

    let keys: BTreeSet<&Key> = world.ledger.written.iter().map(|(key, _)| key).collect();
    for (index, core) in world.up() {
        for (key, dot) in &world.ledger.written {
            let versions = core.intent().versions(key);
            let has = |dot: &Dot| versions.iter().any(|version| version.dot == *dot || version.context.covers(dot));
            let successors = world.ledger.successors.get(&(dot.actor, dot.counter));
            let there = has(dot) || successors.is_some_and(|later| later.iter().any(has));
            Assertion::Overruled.reach();
            if !there && !Exception::DurabilityRevoked.when(world.ledger.was_revoked(key, dot)) {
                return Err(format!(
                    "node {index} has neither write {dot:?} of {} nor a write that supersedes it",
                    key.name
                ));
            }
        }
    }

    if let Some((index, core)) = world.up().next() {
        let conflicts = core.conflicts();
        if let Some(key) = keys.iter().find(|key| !is_shown(world, core, &conflicts, key)) {
            return Err(format!("node {index} does not show the authors of the conflict on {}", key.name));
        }
    }
    Ok(())
}

/// Returns `true` unless the node hides the author of a conflicting value. Removing a node resolves all conflicts on
/// that node's spec.
fn is_shown(world: &World, core: &Cluster, conflicts: &[Conflict], key: &Key) -> bool {
    let values: Vec<_> = core.intent().versions(key).iter().filter(|version| version.value.is_some()).collect();
    let differ = values.iter().any(|one| values.iter().any(|other| contradict(world, key, one, other)));
    let shown = conflicts.iter().filter(|conflict| conflict.key == *key).flat_map(|conflict| &conflict.versions);
    let shown: BTreeSet<NodeId> = shown.map(|write| write.author).collect();

    let removes = |value: &Vec<u8>| wire::decode::<NodeIntent>(value).is_ok_and(|node| node.removed);
    let removed = key.kind() == Some(Kind::Node) && values.iter().flat_map(|version| &version.value).any(removes);
    Assertion::OverruledConflicts.reach_if(differ && !removed);
    !differ || removed || values.iter().all(|version| shown.contains(&version.dot.actor.node))
}

/// Returns `true` if two concurrent values cannot both apply.
fn contradict(world: &World, key: &Key, one: &Version, other: &Version) -> bool {
    match key.kind() {
        Some(Kind::Volume) => Claim::of(one).map(|claim| claim.node) != Claim::of(other).map(|claim| claim.node),
        // Every operator's update sets the write label. An update of a secret does not, and may be merged.
        Some(Kind::Service) => {
            let labels =
                [one, other].map(|version| workload::number(&Entry { key: key.clone(), version: version.clone() }));
            labels[0] != labels[1]
                && [one, other].iter().all(|it| world.ledger.written.contains(&(key.clone(), it.dot)))
        }
        // Node specs record their changes in an extension field, and only some changes conflict.
        Some(Kind::Node) => {
            let specs = [one, other].map(|it| Some(wire::decode::<NodeIntent>(it.value.as_ref()?).ok()?.spec));
            (specs.iter().all(Option::is_some) && specs[0] != specs[1]) || change_one_setting(world, one, other)
        }
        // Each creation has its own write label. Writes to the same object may be merged.
        Some(Kind::Secret | Kind::Config) => {
            let labels =
                [one, other].map(|version| workload::number(&Entry { key: key.clone(), version: version.clone() }));
            labels[0] != labels[1]
        }
        _ => one.value != other.value,
    }
}

/// Returns `true` if two acknowledged writes have changed the same setting of a node to different values.
fn change_one_setting(world: &World, one: &Version, other: &Version) -> bool {
    let change = |version: &Version| {
        let (node, _) = wire::extension::decode::<NodeIntent>(version.value.as_ref()?).ok()?;
        Some((world.ledger.specs_before.get(&(version.dot.actor, version.dot.counter))?, node.spec))
    };
    let (Some(one), Some(other)) = (change(one), change(other)) else { return false };

    // The workload sets only one label.
    let differences = |a: &NodeSpec, b: &NodeSpec| [a.availability != b.availability, a.labels != b.labels];
    let required = [differences(one.0, &one.1), differences(other.0, &other.1), differences(&one.1, &other.1)];
    (0..2).any(|setting| required.iter().all(|differs| differs[setting]))
}
