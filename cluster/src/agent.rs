//! The agent runs this node's share of the plan.
//!
//! It compares the plan with the executor's events, and emits commands for the executor, updates to this node's
//! report, and claims of address blocks and volumes. A task only moves forward through its
//! [states](crate::reports::task::TaskState):
//!
//! - Preparing: the agent has ordered the task, because its slot is assigned here and has no live task here.
//! - Starting and running: the executor has reported that state. A task that outlived a daemon restart is adopted in
//!   the state in which the executor finds it.
//! - Stopping: the task has a [reason to stop](crate::reports::stop::StopReason).
//! - Complete or failed: the task exited by itself. A complete task may be a stopped server.
//! - Shutdown: the task exited because the agent stopped it.
//!
//! A finished task is forgotten when its slot is gone or the slot's history is too long. The agent starts nothing
//! until the executor has reported which containers outlived the previous daemon.
//!
//! A turn observes, decides and acts. See `docs/internals/rollouts.md#the-agents-turn`.

mod act;
mod events;
mod history;
mod observe;
mod outbox;
mod parts;
mod resources;
mod rivals;
mod start;
mod stop;
mod storage;
mod tasks;
#[cfg(test)]
mod tests;
mod turn;
mod updates;

use alloc::collections::{BTreeMap, BTreeSet};
use core::time::Duration;

use self::act::stops::stop_withdrawn;
use self::events::handle_event;
use self::outbox::Outbox;
use self::parts::Parts;
use self::resources::containers::Containers;
use self::tasks::task::Slot;
use self::turn::Turn;
use crate::clock::{Instant, Now};
use crate::id::NodeId;
use crate::intent::Intent;
use crate::intent::model::service::container::VolumeName;
use crate::io::TaskEvent;
use crate::plan::StateRef;
use crate::reports::host_paths::{PathFinding, PathKey};

pub use self::outbox::AgentAction;

/// How long the agent waits for a plan that includes its last report. Normally the plan changes and wakes it earlier.
const REPLAN_DELAY: Duration = Duration::from_millis(10);

/// The state of this node's tasks.
#[derive(Clone, Debug)]
pub struct Agent {
    own: NodeId,
    parts: Parts,
    outbox: Outbox,
}

impl Agent {
    /// Creates the agent of a node. Each start of the node needs a new `epoch`, or task ids would repeat.
    pub fn new(own: NodeId, epoch: u64) -> Self {
        Self { own, parts: Parts::new(own, epoch), outbox: Outbox::default() }
    }

    /// Handles an event from the executor.
    pub fn handle(&mut self, now: Now, event: TaskEvent) {
        handle_event(&mut self.parts, now, event, &mut self.outbox);
    }

    /// Compares the local tasks with the plan and queues the actions that bring them closer to it.
    pub fn reconcile(&mut self, now: Now, cluster: StateRef<'_>) {
        let Self { own, parts, outbox } = self;
        parts.awaits_key = false;
        if !parts.tasks.is_recovered {
            return;
        }
        outbox.cancel_wake();
        let mut turn = Turn::new(now, *own, cluster);

        // This comes first, because the current plan may have taken the slot from a task whose units are still there.
        if stop_withdrawn(&turn, &mut parts.tasks, outbox) {
            return outbox.wake(now.mono + REPLAN_DELAY);
        }

        observe::observe(parts, &mut turn, outbox);
        act::stop_and_start(parts, &turn, outbox);
        act::conclude(parts, &turn, outbox);
    }

    /// Clears the expired restart delays. The next call to [`Self::reconcile`] starts the waiting slots.
    pub fn timeout(&mut self, now: Now) {
        for (_, restart) in self.parts.history.restarts.iter_mut() {
            restart.wake(now.mono);
        }
    }

    /// Returns the next action to carry out.
    pub fn poll(&mut self) -> Option<AgentAction> {
        self.outbox.pop()
    }

    /// Returns the nodes whose confirmation this node is waiting for. See [`AgentAction::AskConfirmation`].
    pub fn awaited(&self) -> impl Iterator<Item = &NodeId> {
        self.parts.rivals.confirmations.awaited()
    }

    /// Returns when [`Self::timeout`] must be called next, if at all.
    pub fn poll_timeout(&self) -> Option<Instant> {
        let delays = self.parts.history.restarts.iter().filter_map(|(_, restart)| restart.deadline());
        delays.chain(self.outbox.wake_at()).min()
    }

    /// Replaces the set of held volumes. It takes effect at the next reconciliation.
    pub fn hold_volumes(&mut self, names: BTreeSet<VolumeName>) {
        self.parts.storage.held.replace(names);
    }

    /// Replaces the set of changed anonymous volumes. It takes effect at the next reconciliation.
    pub fn set_changed_volumes(&mut self, names: BTreeSet<VolumeName>) {
        self.parts.storage.anonymous.set_changed(names);
    }

    /// Replaces the results of the daemon's checks. They take effect at the next reconciliation.
    pub fn set_host_paths(&mut self, findings: BTreeMap<PathKey, PathFinding>) {
        self.parts.storage.host_paths.set_findings(findings);
    }

    /// See [`crate::Config::avoided_blocks`].
    pub(crate) fn avoid_blocks(&mut self, blocks: BTreeSet<u16>) {
        self.parts.addresses.avoided_blocks = blocks;
    }

    /// Records the current services, to distinguish them from services that operators write on this side later.
    pub(crate) fn inherit(&mut self, intent: &Intent) {
        self.parts.rivals.takeover.inherit(intent);
    }

    /// Records that this node has resumed after a pause in which the others may have declared it down.
    pub(crate) fn resume(&mut self, now: Instant) {
        self.parts.rivals.absences.resumed_at = Some(now);
    }

    pub(crate) fn containers(&mut self) -> &mut Containers {
        &mut self.parts.addresses.containers
    }

    /// Returns the slots that this node ran until it shut down.
    pub(crate) fn stopped_slots(&self) -> &BTreeSet<Slot> {
        &self.parts.rivals.takeover.stopped_slots
    }

    pub(crate) fn restore_stopped_slots(&mut self, slots: BTreeSet<Slot>) {
        self.parts.rivals.takeover.stopped_slots = slots;
    }

    /// Returns `true` if the last reconciliation has missed a key. The arrival of a key does not change the plan.
    pub(crate) fn awaits_key(&self) -> bool {
        self.parts.awaits_key
    }

    /// Returns `true` if the last reconciliation found no task that another node could be about to replace.
    pub(crate) fn is_guard_clear(&self) -> bool {
        self.parts.rivals.guard.is_clear()
    }
}
