//! The agent: this node's own tasks, from what the plan wants of it.
//!
//! Input: the plan, what became of containers, time. Output: commands to the executor, this node's report, claims of
//! an address block. A task goes through the states of [`TaskState`], only forward:
//!
//! - preparing: the agent starts it, for its slot is assigned here and has no live task here. The executor's event
//!   ends this state.
//! - starting, running: the executor says so; running also when it outlived a restart of the node. Ended by its end,
//!   or by the agent's stop.
//! - stopping: the agent stops it, for its service, slot, address or revision is gone, its slot runs elsewhere, or its
//!   health check failed. The executor's event ends this state.
//! - complete, failed: it ended by itself. Forgotten when the slot's history is longer than it may be, or the slot is
//!   gone.
//! - shutdown: it ended because the agent stopped it. Forgotten likewise.
//!
//! Make before break: a task that runs is kept until the node that the plan now names reports one that runs in the
//! same slot. A new revision replaces tasks slot by slot as far as the watermark of its rollout has come
//! ([`rolling`]), stop-first or start-first. Timers are a slot's restart delay ([`restart`]) and the time after which
//! a moved task is stable. Nothing is started before the executor has reported which containers outlived the last run.
//! See `docs/scheduling.md#tasks`.

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::string::String;
use alloc::vec::Vec;

use crate::clock::{Instant, Now};
use crate::id::{NodeId, RolloutDirection, ServiceId, TaskId};
use crate::intent::model::service::container::VolumeName;
use crate::io::{Event, TaskCommand, TaskEvent, TaskOrder};
use crate::plan::Planes;
use crate::reports::attempts::{Attempts, AttemptsKey};
use crate::reports::item::Failures;
use crate::reports::task::{TaskReport, TaskState};

mod attempts;
mod block;
mod drain;
mod fence;
mod handover;
mod jobs;
mod reconcile;
mod restart;
mod rolling;
mod room;
mod single_writer;
mod task;
#[cfg(test)]
mod tests;

use block::HostNumbers;
use fence::Fence;
use restart::Restart;
use rolling::Goals;
use single_writer::SingleWriter;
use task::Task;

/// One replica of one service.
type Slot = (ServiceId, u32);

/// What the agent wants done, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(
    clippy::large_enum_variant,
    reason = "orders are the most of what goes by, and a box would not make them smaller"
)]
pub enum AgentAction {
    /// Do something with a container.
    Task(TaskCommand),
    /// Put this task into this node's report, in place of its older state.
    Report(TaskReport),
    /// Take this task out of this node's report.
    Retract(TaskId),
    /// Put the slots of a service that failed in a rollout into this node's report, or take them out.
    ReportFailures(ServiceId, RolloutDirection, Option<Failures>),
    /// Put what came of the tasks in a slot into this node's report, durably, or take it out.
    ReportAttempts(AttemptsKey, Option<Attempts>),
    /// Claim the IPv4 block with this number for this node.
    ClaimBlock(u16),
    /// Ask this node to confirm what it reported before it came up: a task here ends once it has.
    AskConfirmation(NodeId),
    /// Add that a slot of a job, in this revision, did its work here.
    Complete(ServiceId, u64, u32),
    /// Forget the completions that this node recorded of a job that was removed.
    ForgetCompletions(ServiceId),
    /// Claim this volume for this node: the task that is started next makes it.
    ClaimVolume(VolumeName),
    /// Tell operators.
    Notify(Event),
}

/// This node's tasks.
#[derive(Clone, Debug)]
pub struct Agent {
    own: NodeId,
    epoch: u64,
    counter: u64,
    /// Whether the executor has reported which containers outlived the last run.
    recovered: bool,
    /// All that are reported, final ones included.
    tasks: BTreeMap<TaskId, Task>,
    /// The slots that are assigned here, or have a task here.
    slots: BTreeMap<Slot, Restart>,
    /// Tasks that ended by themselves before the first reconciliation, which counts them, and when.
    early: Option<Vec<(Now, Task)>>,
    /// What failed here in rollouts.
    failures: BTreeMap<(ServiceId, RolloutDirection), Failures>,
    /// When a task that moved will have run for long enough, or a block may be used.
    wake_at: Option<Instant>,
    hosts: HostNumbers,
    /// This node's IPv4 block at the last reconciliation.
    claimed: Option<u16>,
    /// See [`crate::Config::shunned_blocks`].
    pub(crate) shunned_blocks: BTreeSet<u16>,
    /// When the block that was claimed last may be used.
    block_due: Instant,
    /// The nodes for whose confirmation tasks here wait.
    awaited: BTreeSet<NodeId>,
    fence: Fence,
    single_writer: SingleWriter,
    actions: VecDeque<AgentAction>,
}

impl Agent {
    /// Makes the agent of a node in its `epoch`-th run; no two runs may share one, or task ids would repeat.
    pub fn new(own: NodeId, epoch: u64) -> Self {
        Self {
            own,
            epoch,
            counter: 0,
            recovered: false,
            tasks: BTreeMap::new(),
            slots: BTreeMap::new(),
            early: Some(Vec::new()),
            failures: BTreeMap::new(),
            wake_at: None,
            hosts: HostNumbers::default(),
            claimed: None,
            shunned_blocks: BTreeSet::new(),
            block_due: Instant::default(),
            awaited: BTreeSet::new(),
            fence: Fence::default(),
            single_writer: SingleWriter::default(),
            actions: VecDeque::new(),
        }
    }

    /// Takes in what became of a task.
    pub fn handle(&mut self, now: Now, event: TaskEvent) {
        match event {
            TaskEvent::Recovered(found) => {
                self.recovered = true;
                found.into_iter().for_each(|(order, state)| self.adopt(now, order, state));
            }
            TaskEvent::Starting(id) => self.advance(now, id, TaskState::Starting),
            TaskEvent::Running(id) => self.advance(now, id, TaskState::Running),
            TaskEvent::Unhealthy(id) => self.give_up(now, id),
            TaskEvent::Ended { id, exit_code, error } => self.ended(now, id, exit_code, error),
        }
    }

    /// Compares what runs here with what the plan wants, and makes the next steps towards it.
    pub fn reconcile(&mut self, now: Now, planes: Planes<'_>) {
        if !self.recovered {
            return;
        }
        self.wake_at = None;
        let block = self.settle_block(now, planes);
        self.record_completions(planes);
        self.update_pinned(planes);
        let mut goals = Goals::new(planes);
        self.count_early(planes, &mut goals);
        self.watch_moved(now, planes, &mut goals);
        self.watch_fence(now, planes);
        self.watch_writers(now, planes, &mut goals);
        self.stop_unwanted(now, planes, block, &mut goals);
        self.replace_outdated(now, planes, &mut goals);
        self.start_missing(now, planes, block, &mut goals);
        self.await_successors(planes);
        self.tell_attempts(planes);
        self.forget(planes);
        self.forget_failures(planes);
    }

    /// Ends the restart delays that are over; [`Self::reconcile`] then starts what waited.
    pub fn timeout(&mut self, now: Now) {
        for restart in self.slots.values_mut() {
            restart.wake(now.mono);
        }
    }

    /// Returns what to do next.
    pub fn poll(&mut self) -> Option<AgentAction> {
        self.actions.pop_front()
    }

    /// Returns the nodes for whose confirmation tasks here wait: see [`AgentAction::AskConfirmation`].
    pub fn awaited(&self) -> impl Iterator<Item = &NodeId> {
        self.awaited.iter()
    }

    /// Returns when [`Self::timeout`] is due, if anything waits.
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.slots.values().filter_map(Restart::deadline).chain(self.wake_at).min()
    }

    /// Takes over a container that outlived the last run. Whether it is wanted is found by the reconciliation.
    fn adopt(&mut self, now: Now, order: TaskOrder, state: TaskState) {
        if !self.tasks.contains_key(&order.id) {
            self.counter += 1;
            let id = order.id;
            let task = Task::new(&order, self.counter, now.wall_ms);
            self.tasks.insert(id, task);
            self.advance(now, id, state);
        }
    }

    /// Takes a task that does not work out of names and balancing while the executor ends it.
    fn give_up(&mut self, now: Now, id: TaskId) {
        if let Some(task) = self.tasks.get_mut(&id)
            && task.give_up(now)
        {
            self.actions.push_back(AgentAction::Report(task.report.clone()));
        }
    }

    /// Moves a task forward and reports it. A container that the agent does not know is not wanted.
    fn advance(&mut self, now: Now, id: TaskId, state: TaskState) {
        let Some(task) = self.tasks.get_mut(&id) else {
            self.actions.push_back(AgentAction::Task(TaskCommand::Stop(id)));
            return;
        };
        if task.advance(now, state) {
            self.actions.push_back(AgentAction::Report(task.report.clone()));
        }
    }

    /// Takes in that nothing of a task runs any more.
    fn ended(&mut self, now: Now, id: TaskId, exit_code: Option<i32>, error: String) {
        let Some(task) = self.tasks.get_mut(&id) else {
            self.actions.push_back(AgentAction::Task(TaskCommand::Remove(id)));
            return;
        };
        if !task.end(now, exit_code, error) {
            return;
        }
        let task = task.clone();
        self.actions.push_back(AgentAction::Report(task.report.clone()));
        if task.report.state == TaskState::Shutdown {
            return;
        }
        match &mut self.early {
            Some(early) => early.push((now, task)),
            None => self.count(now, &task),
        }
    }

    /// Returns the tasks of which something may still run, by slot.
    fn live(&self) -> BTreeMap<Slot, Vec<TaskId>> {
        let mut live: BTreeMap<Slot, Vec<TaskId>> = BTreeMap::new();
        for (id, task) in self.tasks.iter().filter(|(_, task)| !task.report.state.is_final()) {
            live.entry(task.slot()).or_default().push(*id);
        }
        live
    }
}
