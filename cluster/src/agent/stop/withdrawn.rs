//! Replaces the tasks whose named generic resources, such as GPUs, this node no longer offers.
//!
//! Placement only counts units, and only this node knows which task holds which name. If too few units are left, the
//! node therefore unpins the affected slots, so that the plan moves them and not the slots with working units. See
//! `docs/internals/engine.md#host-ports-and-generic-resources`.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

use crate::agent::tasks::Tasks;
use crate::agent::tasks::task::{Slot, Task};
use crate::id::TaskId;
use crate::intent::model::service::generic::Supply;
use crate::plan::StateRef;
use crate::reports::task::TaskState;

type Labels = BTreeMap<String, String>;

/// What follows from the units that this node no longer offers.
#[derive(Debug)]
pub(crate) struct Withdrawal {
    /// The tasks that must stop.
    pub(crate) stopped: Vec<TaskId>,
    /// The slots that must move to another node.
    pub(crate) unpinned: BTreeSet<Slot>,
}

/// Finds the tasks that hold a withdrawn unit.
pub(crate) fn withdrawal(cluster: StateRef<'_>, tasks: &Tasks) -> Withdrawal {
    let labels = &cluster.membership.own().meta.labels;
    let mut stopped: Vec<TaskId> = Vec::new();
    let mut unpinned: BTreeSet<Slot> = BTreeSet::new();

    // A task may have exited before the withdrawal, because its device had failed. It then still pins its slot.
    for task in tasks.values().filter(|task| task.report.pins_slot()) {
        let mut kinds = withdrawn_kinds(task, labels).peekable();
        if kinds.peek().is_none() || cluster.intent.is_frozen(&task.report.service) {
            continue;
        }

        if task.report.state < TaskState::Stopping {
            stopped.push(task.report.id);
        }
        if kinds.any(|kind| is_short_of(tasks, kind, labels)) {
            unpinned.insert(task.slot());
        }
    }
    Withdrawal { stopped, unpinned }
}

/// Returns `true` if this node has too few units of a kind for the slots that it keeps.
fn is_short_of(tasks: &Tasks, kind: &str, labels: &Labels) -> bool {
    let mut needs: BTreeMap<Slot, u64> = BTreeMap::new();
    for task in tasks.values().filter(|task| task.report.pins_slot()) {
        let need = needs.entry(task.slot()).or_default();
        *need = task.resources.get(kind).map_or(0, Supply::count).max(*need);
    }

    let offered = Supply::of_node(labels, kind).map_or(0, |supply| supply.count());
    needs.into_values().fold(0, u64::saturating_add) > offered
}

/// Returns the kinds of which a task was given a named unit that the node no longer offers.
fn withdrawn_kinds<'a>(task: &'a Task, labels: &'a Labels) -> impl Iterator<Item = &'a str> {
    task.resources.iter().filter_map(move |(kind, held)| {
        let Supply::Named(held) = held else { return None };
        let is_withdrawn = match Supply::of_node(labels, kind) {
            Some(Supply::Named(offered)) => held.iter().any(|name| !offered.contains(name)),
            // A count does not say which units exist.
            Some(Supply::Discrete(_)) => false,
            None => !held.is_empty(),
        };
        is_withdrawn.then_some(kind.as_str())
    })
}
