//! The agent runs this node's share of the plan.
//!
//! It compares the plan with the executor's events, and emits commands for the executor, updates to this node's
//! report, and claims of address blocks and volumes. A task only moves forward through the states of [`TaskState`]:
//!
//! - Preparing: the agent has ordered the task, because its slot is assigned here and has no live task here.
//! - Starting and running: the executor has reported that state. A task that outlived a daemon restart is adopted in
//!   the state in which the executor finds it.
//! - Stopping: the task's service, slot, address or revision is gone, its slot has moved, or its health check failed.
//! - Complete or failed: the task exited by itself. A complete task may be a stopped server ([`servers`]).
//! - Shutdown: the task exited because the agent stopped it.
//!
//! A finished task is forgotten when its slot is gone or the slot's history is too long.
//!
//! When a slot moves, the old task normally keeps running until the new node reports a running task ([`handover`]).
//! Services that write data and fenced services stop first instead ([`single_writer`], [`guard`]). A new revision
//! replaces tasks slot by slot, up to the rollout's watermark ([`rolling`]). Restart delays are in [`restart`], and
//! tasks that fail before their process starts are in [`start_failures`]. The agent starts nothing until the executor
//! has reported which containers outlived the previous daemon. See `docs/internals/rollouts.md#tasks`.

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use crate::clock::{Instant, Now};
use crate::id::{NodeId, RolloutDirection, ServiceId, TaskId};
use crate::intent::model::home::Home;
use crate::intent::model::service::container::VolumeName;
use crate::io::{Event, TaskCommand, TaskEvent, TaskOrder, TaskOutcome};
use crate::plan::StateRef;
use crate::reports::attempts::{Attempts, AttemptsKey};
use crate::reports::host_paths::PathStates;
use crate::reports::item::Failures;
use crate::reports::start_failures::{StartFailure, StartFailureKey};
use crate::reports::task::{End, TaskReport, TaskState};
use crate::reports::waits::Waits;

mod absences;
mod anonymous;
mod attempts;
mod block;
mod constraints;
mod containers;
mod drain;
mod exclusive;
mod guard;
mod handover;
mod held;
mod homes;
mod identity;
mod jobs;
mod location;
mod overdue;
mod ports;
mod preparation;
mod reconcile;
mod rejoin;
mod removed_writers;
mod restart;
mod rolling;
mod room;
mod servers;
mod single_writer;
mod start_failures;
mod takeover;
mod task;
#[cfg(test)]
mod tests;
mod wait;
mod withdrawn;

use absences::Absences;
use anonymous::AnonymousVolumes;
use block::HostNumbers;
use containers::Containers;
use guard::Guard;
use homes::HostPaths;
use identity::Position;
use preparation::Preparation;
use removed_writers::RemovedWriters;
use restart::Restart;
use rolling::Goals;
use single_writer::SingleWriter;
use start_failures::StartFailures;
use takeover::Takeover;
use task::Task;

/// How long the agent waits for a plan that includes its last report. Normally the plan changes and wakes it earlier.
const REPLAN_DELAY: Duration = Duration::from_millis(10);

/// One replica of one service.
type Slot = (ServiceId, u32);

/// An action that the agent requests. Actions must be carried out in order.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "most actions are task orders, so boxing them would save no memory")]
pub enum AgentAction {
    /// Start, stop or remove a container.
    Task(TaskCommand),
    /// Add or update a task in this node's report.
    Report(TaskReport),
    /// Remove a task from this node's report.
    Retract(TaskId),
    /// Report which slots of a service failed in a rollout. `None` removes the item.
    ReportFailures(ServiceId, RolloutDirection, Option<Failures>),
    /// Durably report the restart history of a slot. `None` removes the item.
    ReportAttempts(AttemptsKey, Option<Attempts>),
    /// Report that this node cannot start a revision. `None` removes the item.
    ReportStartFailure(StartFailureKey, Option<StartFailure>),
    /// Report why slots that are assigned to this node start no task.
    ReportWaits(Waits),
    /// Report what this node has at the host paths that have no home.
    ReportHostPaths(PathStates),
    /// Report the services whose slots have changed anonymous volumes on this node.
    ReportAnonymousData(BTreeSet<ServiceId>),
    /// Report the members that keep going down and returning.
    ReportFlapping(BTreeSet<NodeId>),
    /// Claim the IPv4 block with this number for this node.
    ClaimBlock(u16),
    /// Ask a node to confirm that its report is current, because a start or stop on this node depends on it.
    AskConfirmation(NodeId),
    /// Record that a slot has completed its job or has left the base. The fields are the service, the value of
    /// [`Completions::revision`](crate::intent::model::job::Completions::revision) and the slot.
    Complete(ServiceId, u64, u32),
    /// Delete the completions that this node recorded for a job that was removed.
    ForgetCompletions(ServiceId),
    /// Claim a volume for this node. The task that starts next creates the volume.
    ClaimVolume(VolumeName),
    /// Record that a host path has its data on this node, or is shared.
    ClaimHome(Home),
    /// Record the id of the file system that has a home's path now.
    RecordFileSystem(VolumeName, u64),
    /// Notify operators.
    Notify(Event),
}

/// The state of this node's tasks.
#[derive(Clone, Debug)]
pub struct Agent {
    own: NodeId,
    epoch: u64,
    counter: u64,
    /// The position of the last task that each slot has started here, for as long as its service exists.
    positions: BTreeMap<Slot, Position>,
    /// Whether the executor has reported which containers outlived the previous daemon.
    recovered: bool,
    /// The adopted tasks that exited while the daemon was down. See [`TaskEvent::AlreadyExited`].
    already_exited: BTreeSet<TaskId>,
    /// All reported tasks, including finished tasks.
    tasks: BTreeMap<TaskId, Task>,
    /// The restart state of the slots that are assigned here or have a task here.
    slots: BTreeMap<Slot, Restart>,
    /// The tasks that exited by themselves before the first reconciliation, with their exit times. `None` afterwards.
    early: Option<Vec<(Now, Task)>>,
    /// The slots that failed on this node during rollouts.
    failures: BTreeMap<(ServiceId, RolloutDirection), Failures>,
    /// Since when this node has been cut off from the majority. See [`rejoin`].
    isolated_since: Option<Instant>,
    /// When the agent must reconcile again, even if nothing else changes.
    wake_at: Option<Instant>,
    hosts: HostNumbers,
    pub(crate) containers: Containers,
    /// This node's IPv4 block at the last reconciliation.
    claimed: Option<u16>,
    /// See [`crate::Config::avoided_blocks`].
    pub(crate) avoided_blocks: BTreeSet<u16>,
    /// When the most recently claimed block may be used.
    block_due: Instant,
    /// The nodes whose confirmation this node is waiting for.
    awaited: BTreeSet<NodeId>,
    preparations: BTreeMap<Slot, Preparation>,
    absences: Absences,
    guard: Guard,
    /// When this node last resumed after a pause in which the others may have declared it down.
    pub(crate) resumed_at: Option<Instant>,
    single_writer: SingleWriter,
    removed_writers: RemovedWriters,
    start_failures: StartFailures,
    takeover: Takeover,
    /// The waiting slots, as they were last reported.
    waits: Waits,
    /// Whether the last reconciliation has missed a key. The arrival of a key does not change the plan.
    pub(crate) awaits_key: bool,
    /// The slots that this node ran until it shut down. A shutdown removes the containers, so nothing else shows that.
    pub(crate) stopped_slots: BTreeSet<Slot>,
    /// The volumes that no task may use at the moment. See [`held`].
    held_volumes: BTreeSet<VolumeName>,
    anonymous: AnonymousVolumes,
    host_paths: HostPaths,
    actions: VecDeque<AgentAction>,
}

impl Agent {
    /// Creates the agent of a node. Each start of the node needs a new `epoch`, or task ids would repeat.
    pub fn new(own: NodeId, epoch: u64) -> Self {
        Self {
            own,
            epoch,
            counter: 0,
            positions: BTreeMap::new(),
            recovered: false,
            already_exited: BTreeSet::new(),
            tasks: BTreeMap::new(),
            slots: BTreeMap::new(),
            early: Some(Vec::new()),
            failures: BTreeMap::new(),
            isolated_since: None,
            wake_at: None,
            hosts: HostNumbers::default(),
            containers: Containers::default(),
            claimed: None,
            awaits_key: false,
            avoided_blocks: BTreeSet::new(),
            block_due: Instant::default(),
            awaited: BTreeSet::new(),
            preparations: BTreeMap::new(),
            absences: Absences::default(),
            guard: Guard::default(),
            resumed_at: None,
            single_writer: SingleWriter::default(),
            removed_writers: RemovedWriters::default(),
            start_failures: StartFailures::default(),
            takeover: Takeover::default(),
            waits: Waits::new(),
            stopped_slots: BTreeSet::new(),
            held_volumes: BTreeSet::new(),
            anonymous: AnonymousVolumes::default(),
            host_paths: HostPaths::default(),
            actions: VecDeque::new(),
        }
    }

    /// Handles an event from the executor.
    pub fn handle(&mut self, now: Now, event: TaskEvent) {
        match event {
            TaskEvent::History(finished) => {
                let last: BTreeMap<Slot, TaskId> =
                    finished.iter().map(|(order, _)| ((order.service, order.slot), order.id)).collect();
                for (order, outcome) in finished {
                    self.restore(&order, outcome, last[&(order.service, order.slot)] == order.id);
                }
            }
            TaskEvent::AlreadyExited(ids) => self.already_exited.extend(ids),
            TaskEvent::Recovered(found) => {
                self.recovered = true;
                for (order, state) in found {
                    self.adopt(now, order, state);
                }
            }
            TaskEvent::ShuttingDown => {
                self.remember_own_slots();
                for id in self.live().into_values().flatten() {
                    self.advance(now, id, TaskState::Stopping);
                }
            }
            TaskEvent::Prepared(id) => self.prepared(id),
            TaskEvent::Starting(id) => self.advance(now, id, TaskState::Starting),
            TaskEvent::Running(id) => self.advance(now, id, TaskState::Running),
            TaskEvent::Unhealthy(id) => self.give_up(now, id),
            TaskEvent::HasAnonymousVolume(id) => self.mark_anonymous_volume(id),
            TaskEvent::FoundFileSystem { home, id } => self.actions.push_back(AgentAction::RecordFileSystem(home, id)),
            TaskEvent::Overdue(id) => self.mark_overdue(id),
            TaskEvent::StartFailed { id, exit_code, error } => self.failed_to_start(now, id, exit_code, error),
            TaskEvent::Ended { id, exit_code, error } => self.ended(now, id, exit_code, error),
        }
    }

    /// Compares the local tasks with the plan and queues the actions that bring them closer to it.
    pub fn reconcile(&mut self, now: Now, cluster: StateRef<'_>) {
        if !self.recovered {
            return;
        }

        // This comes first, because the current plan may have taken the slot from a task whose units are still there.
        if self.stop_withdrawn(now, cluster) {
            self.wake_at = Some(now.mono + REPLAN_DELAY);
            return;
        }

        self.wake_at = None;
        let block = self.settle_block(now, cluster);
        self.assign_containers(block);
        self.record_completions(cluster);
        self.update_pinned(cluster);
        self.watch_anonymous_volumes(cluster);
        self.watch_host_paths(cluster);
        let mut goals = Goals::new(cluster, self.anonymous.slots.clone());

        // Observe first, because the steps that stop and start tasks read what these steps record.
        self.count_early(cluster, &mut goals);
        self.watch_standing(now, cluster);
        self.reset_abandoned(cluster);
        self.watch_start_failures(now, cluster, &mut goals);
        self.watch_ports(now, cluster, &mut goals);
        self.watch_moved(now, cluster, &mut goals);
        self.report_overdue();
        self.watch_preparations(now, cluster, &mut goals);
        self.absences.update(now.mono, cluster.membership);
        self.watch_takeover(now, cluster);
        self.watch_writers(now, cluster, &mut goals);
        self.removed_writers.update(now, cluster);

        // Stop before starting. For example, a writer that gives up its slot makes the slot's next task wait.
        self.stop_guarded(now, cluster);
        self.stop_held(now, cluster);
        self.stop_unwanted(now, cluster, block, &mut goals);
        self.replace_outdated(now, cluster, block, &mut goals);
        self.start_missing(now, cluster, block, &mut goals);

        // These steps follow the starts, so that they cover the new tasks and the slots that had to wait.
        self.watch_servers(now, cluster, &mut goals);
        self.record_progress(cluster);
        self.await_successors(cluster);
        self.report_given_up(cluster, &mut goals);
        self.report_start_failures(cluster);
        self.report_attempts(cluster);
        self.forget(cluster);
        self.release_locations(now, cluster);
        self.forget_failures(cluster);
    }

    /// Clears the expired restart delays. The next call to [`Self::reconcile`] starts the waiting slots.
    pub fn timeout(&mut self, now: Now) {
        for restart in self.slots.values_mut() {
            restart.wake(now.mono);
        }
    }

    /// Returns the next action to carry out.
    pub fn poll(&mut self) -> Option<AgentAction> {
        self.actions.pop_front()
    }

    /// Returns the nodes whose confirmation this node is waiting for. See [`AgentAction::AskConfirmation`].
    pub fn awaited(&self) -> impl Iterator<Item = &NodeId> {
        self.awaited.iter()
    }

    /// Returns when [`Self::timeout`] must be called next, if at all.
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.slots.values().filter_map(Restart::deadline).chain(self.wake_at).min()
    }

    /// Adopts a container that outlived the previous daemon. The next reconciliation decides whether to keep it.
    fn adopt(&mut self, now: Now, order: TaskOrder, state: TaskState) {
        if !self.tasks.contains_key(&order.id) {
            self.counter += 1;
            let id = order.id;
            let mut task = Task::new(&order, self.counter, now.wall_ms);
            // The task may turn out to have exited before the first reconciliation, and its slot must stay here.
            task.pinned = true;
            self.tasks.insert(id, task);
            self.advance(now, id, state);
        }
    }

    /// Adds a task that finished before this daemon started to the history of its slot.
    fn restore(&mut self, order: &TaskOrder, outcome: TaskOutcome, is_last: bool) {
        if !outcome.state.is_final() || self.tasks.contains_key(&order.id) {
            return;
        }

        self.counter += 1;
        let mut task = Task::new(order, self.counter, outcome.since_ms);
        task.report.state = outcome.state;
        task.report.exit_code = outcome.exit_code;
        task.report.error = outcome.error;
        task.report.reported_end = outcome.end;
        // A slot that a power cut has interrupted stays here, unless another node has taken it over.
        task.report.held = is_last && outcome.state == TaskState::Failed && outcome.end == Some(End::Interrupted);

        self.actions.push_back(AgentAction::Report(task.report.clone()));
        self.tasks.insert(order.id, task);
    }

    /// Removes an unhealthy task from DNS and load balancing while the executor stops it.
    fn give_up(&mut self, now: Now, id: TaskId) {
        if let Some(task) = self.tasks.get_mut(&id)
            && task.give_up(now)
        {
            self.actions.push_back(AgentAction::Report(task.report.clone()));
        }
    }

    /// Moves a task to a later state and reports it. Stops the container if the agent does not know the task.
    fn advance(&mut self, now: Now, id: TaskId, state: TaskState) {
        let Some(task) = self.tasks.get_mut(&id) else {
            self.actions.push_back(AgentAction::Task(TaskCommand::Stop(id)));
            return;
        };
        if task.advance(now, state) {
            if state == TaskState::Running {
                self.start_failures.clear(task);
            }
            self.actions.push_back(AgentAction::Report(task.report.clone()));
        }
    }

    /// Handles that a task's container has exited.
    fn ended(&mut self, now: Now, id: TaskId, exit_code: Option<i32>, error: String) {
        // A start that was cancelled has no exit code.
        let has_started = exit_code.is_some() || self.tasks.get(&id).is_some_and(Task::has_run);
        let Some(task) = self.finish(now, id, has_started, exit_code, error) else { return };
        // A task with a health check may exit before it has reached the running state.
        if has_started && !task.has_run() {
            self.start_failures.clear(&task);
        }
        // The task's lease may have expired while this daemon was hung, and another node may have replaced the task.
        if task.has_lease {
            self.single_writer.confirm_again(now, task.slot());
        }

        match &mut self.early {
            Some(early) => early.push((now, task)),
            None => self.count(now, &task),
        }
    }

    /// Moves a task to its final state and reports it. Returns the task unless the agent had asked it to stop.
    fn finish(
        &mut self,
        now: Now,
        id: TaskId,
        has_started: bool,
        exit_code: Option<i32>,
        error: String,
    ) -> Option<Task> {
        let Some(task) = self.tasks.get_mut(&id) else {
            self.actions.push_back(AgentAction::Task(TaskCommand::Remove(id)));
            return None;
        };
        if !task.end(now, has_started, exit_code, error) {
            return None;
        }

        self.actions.push_back(AgentAction::Report(task.report.clone()));
        (task.report.state != TaskState::Shutdown).then(|| task.clone())
    }

    /// Returns the unfinished tasks of each slot.
    fn live(&self) -> BTreeMap<Slot, Vec<TaskId>> {
        let mut live: BTreeMap<Slot, Vec<TaskId>> = BTreeMap::new();
        for (id, task) in self.tasks.iter().filter(|(_, task)| !task.report.state.is_final()) {
            live.entry(task.slot()).or_default().push(*id);
        }
        live
    }
}
