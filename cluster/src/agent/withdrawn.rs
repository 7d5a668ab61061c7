//! Replaces the tasks whose named generic resources, such as GPUs, this node no longer offers.
//!
//! Placement only counts units, and only this node knows which task holds which name. If too few units are left, the
//! node therefore unpins the affected slots, so that the plan moves them and not the slots with working units. See
//! `docs/internals/engine.md#host-ports-and-generic-resources`.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

use super::task::Task;
use super::{Agent, AgentAction, Slot};
use crate::clock::Now;
use crate::id::TaskId;
use crate::intent::model::service::generic::Supply;
use crate::io::TaskCommand;
use crate::plan::StateRef;
use crate::reports::task::TaskState;

const STOP_REASON: &str = "the node no longer offers the GPU or other generic resource that this task had reserved";

type Labels = BTreeMap<String, String>;

impl Agent {
    /// Stops the tasks that hold a withdrawn unit. Returns `true` if that has changed this node's report.
    pub(super) fn stop_withdrawn(&mut self, now: Now, cluster: StateRef<'_>) -> bool {
        let labels = &cluster.membership.own().meta.labels;
        let mut stopped: Vec<TaskId> = Vec::new();
        let mut unpinned: BTreeSet<Slot> = BTreeSet::new();

        // A task may have exited before the withdrawal, because its device had failed. It then still pins its slot.
        for task in self.tasks.values().filter(|task| task.report.pins_slot()) {
            let mut kinds = withdrawn_kinds(task, labels).peekable();
            if kinds.peek().is_none() || cluster.intent.is_frozen(&task.report.service) {
                continue;
            }

            if task.report.state < TaskState::Stopping {
                stopped.push(task.report.id);
            }
            if kinds.any(|kind| self.is_short_of(kind, labels)) {
                unpinned.insert(task.slot());
            }
        }

        for id in &stopped {
            let Some(task) = self.tasks.get_mut(id) else { continue };
            task.stop_reason = Some(STOP_REASON);
            if unpinned.contains(&task.slot()) {
                task.report.error = STOP_REASON.into();
                task.pinned = false;
            }

            // The task is not drained, because it cannot serve requests without its device.
            self.advance(now, *id, TaskState::Stopping);
            self.actions.push_back(AgentAction::Task(TaskCommand::Stop(*id)));
        }

        let mut has_changed = !stopped.is_empty();
        for task in self.tasks.values_mut().filter(|task| task.report.held && unpinned.contains(&task.slot())) {
            task.report.held = false;
            self.actions.push_back(AgentAction::Report(task.report.clone()));
            has_changed = true;
        }
        has_changed
    }

    /// Returns `true` if this node has too few units of a kind for the slots that it keeps.
    fn is_short_of(&self, kind: &str, labels: &Labels) -> bool {
        let mut needs: BTreeMap<Slot, u64> = BTreeMap::new();
        for task in self.tasks.values().filter(|task| task.report.pins_slot()) {
            let need = needs.entry(task.slot()).or_default();
            *need = task.resources.get(kind).map_or(0, Supply::count).max(*need);
        }

        let offered = Supply::of_node(labels, kind).map_or(0, |supply| supply.count());
        needs.into_values().fold(0, u64::saturating_add) > offered
    }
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
