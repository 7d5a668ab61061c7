//! Which tasks does this node have, and in which states?

pub(super) mod server_signs;
pub(super) mod task;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

use self::task::{Slot, Task};
use super::outbox::{AgentAction, Outbox};
use crate::clock::Now;
use crate::id::{ServiceId, TaskId};
use crate::io::{TaskCommand, TaskOrder, TaskOutcome};
use crate::limits::TASKS_PER_NODE_MAX;
use crate::reports::stop::StopReason;
use crate::reports::task::{End, TaskState};

/// All reported tasks, including finished tasks.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tasks {
    by_id: BTreeMap<TaskId, Task>,
    counter: u64,
    /// Whether the executor has reported which containers outlived the previous daemon.
    pub(crate) is_recovered: bool,
    /// The adopted tasks that exited while the daemon was down. See [`crate::io::TaskEvent::AlreadyExited`].
    already_exited: BTreeSet<TaskId>,
}

impl core::ops::Index<&TaskId> for Tasks {
    type Output = Task;

    fn index(&self, id: &TaskId) -> &Task {
        &self.by_id[id]
    }
}

impl Tasks {
    pub(crate) fn get(&self, id: &TaskId) -> Option<&Task> {
        self.by_id.get(id)
    }

    pub(crate) fn get_mut(&mut self, id: &TaskId) -> Option<&mut Task> {
        self.by_id.get_mut(id)
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &Task> {
        self.by_id.values()
    }

    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut Task> {
        self.by_id.values_mut()
    }

    pub(crate) fn of_service(&self, service: ServiceId) -> impl Iterator<Item = &Task> {
        self.values().filter(move |task| task.report.service == service)
    }

    /// Returns `true` if this node's report has no room for another task.
    pub(crate) fn is_full(&self) -> bool {
        self.by_id.len() >= TASKS_PER_NODE_MAX
    }

    pub(crate) fn has_already_exited(&self, id: &TaskId) -> bool {
        self.already_exited.contains(id)
    }

    /// Returns the unfinished tasks of each slot.
    pub(crate) fn live(&self) -> BTreeMap<Slot, Vec<TaskId>> {
        let mut live: BTreeMap<Slot, Vec<TaskId>> = BTreeMap::new();
        for (id, task) in self.by_id.iter().filter(|(_, task)| !task.report.state.is_final()) {
            live.entry(task.slot()).or_default().push(*id);
        }
        live
    }

    /// Returns `true` if a task of the slot runs on this node.
    pub(crate) fn runs_slot(&self, slot: Slot) -> bool {
        self.by_id.values().any(|task| task.slot() == slot && task.report.state == TaskState::Running)
    }

    /// Returns the [number](Task::number) of a new task.
    pub(crate) fn next_number(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    /// Adds or replaces a task, and reports it.
    pub(crate) fn insert(&mut self, task: Task, outbox: &mut Outbox) {
        outbox.report(&task.report);
        self.by_id.insert(task.report.id, task);
    }

    /// Adopts a container that outlived the previous daemon. Returns `false` if the task is already known.
    pub(crate) fn adopt(&mut self, now: Now, order: &TaskOrder) -> bool {
        if self.by_id.contains_key(&order.id) {
            return false;
        }

        let mut task = Task::new(order, self.next_number(), now.wall_ms);
        // The task may turn out to have exited before the first reconciliation, and its slot must stay here.
        task.pinned = true;
        self.by_id.insert(order.id, task);
        true
    }

    pub(crate) fn mark_already_exited(&mut self, ids: Vec<TaskId>) {
        self.already_exited.extend(ids);
    }

    /// Adds a task that finished before this daemon started to the history of its slot.
    pub(crate) fn restore(&mut self, order: &TaskOrder, outcome: TaskOutcome, is_last: bool, outbox: &mut Outbox) {
        if !outcome.state.is_final() || self.by_id.contains_key(&order.id) {
            return;
        }

        let mut task = Task::new(order, self.next_number(), outcome.since_ms);
        task.report.state = outcome.state;
        task.report.exit_code = outcome.exit_code;
        task.report.error = outcome.error;
        task.report.reported_end = outcome.end;
        // A slot that a power cut has interrupted stays here, unless another node has taken it over.
        task.report.held = is_last && outcome.state == TaskState::Failed && outcome.end == Some(End::Interrupted);

        self.insert(task, outbox);
    }

    /// Removes an unhealthy task from DNS and load balancing while the executor stops it.
    pub(crate) fn give_up(&mut self, now: Now, id: TaskId, outbox: &mut Outbox) {
        if let Some(task) = self.by_id.get_mut(&id)
            && task.give_up(now)
        {
            outbox.report(&task.report);
        }
    }

    pub(crate) fn mark_overdue(&mut self, id: TaskId, outbox: &mut Outbox) {
        if let Some(task) = self.by_id.get_mut(&id)
            && task.mark_overdue()
        {
            outbox.report(&task.report);
        }
    }

    pub(crate) fn mark_anonymous_volume(&mut self, id: TaskId) {
        if let Some(task) = self.by_id.get_mut(&id) {
            task.has_anonymous_volume = true;
        }
    }

    /// Moves a task to a later state and reports it. Returns the task if its state has changed.
    ///
    /// Stops the container if the agent does not know the task.
    pub(crate) fn advance(&mut self, now: Now, id: TaskId, state: TaskState, outbox: &mut Outbox) -> Option<&Task> {
        let Some(task) = self.by_id.get_mut(&id) else {
            outbox.push(AgentAction::Task(TaskCommand::Stop(id)));
            return None;
        };
        if !task.advance(now, state) {
            return None;
        }

        outbox.report(&task.report);
        Some(task)
    }

    /// Reports that a task is stopping, and why. The caller tells the executor, unless the executor began the stop.
    pub(crate) fn mark_stopping(&mut self, now: Now, id: TaskId, reason: StopReason, outbox: &mut Outbox) {
        if let Some(task) = self.by_id.get_mut(&id)
            && task.stop(now, reason)
        {
            outbox.report(&task.report);
        }
    }

    /// Moves a task to its final state and reports it. Returns the task unless the agent had asked it to stop.
    pub(crate) fn finish(
        &mut self,
        now: Now,
        id: TaskId,
        has_started: bool,
        exit_code: Option<i32>,
        error: String,
        outbox: &mut Outbox,
    ) -> Option<Task> {
        let Some(task) = self.by_id.get_mut(&id) else {
            outbox.push(AgentAction::Task(TaskCommand::Remove(id)));
            return None;
        };
        if !task.end(now, has_started, exit_code, error) {
            return None;
        }

        outbox.report(&task.report);
        (task.report.state != TaskState::Shutdown).then(|| task.clone())
    }

    pub(crate) fn forget(&mut self, id: TaskId, outbox: &mut Outbox) {
        self.by_id.remove(&id);
        outbox.push(AgentAction::Retract(id));
        outbox.push(AgentAction::Task(TaskCommand::Remove(id)));
    }
}
