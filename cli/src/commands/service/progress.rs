//! Computes how far a service has come towards its spec, from one snapshot of the service and its tasks.

use std::collections::{BTreeMap, BTreeSet};

use bollard::models::{
    Service, ServiceUpdateStatusStateEnum as UpdateState, Task, TaskSpec,
    TaskSpecRestartPolicyConditionEnum as RestartCondition, TaskState,
};
use shoal_api::canary::CanaryStatus;
use shoal_api::services::{PendingCode, TaskCondition};
use shoal_cluster::reports::task::End;
use shoal_compose::is_scheduled;

use super::{failure, mode};

/// Progress bars are shown only for services with at most this many tasks.
const BARS_MAX: usize = 20;
const BAR_CHARS: usize = 50;

/// Identifies a replica: by its slot, or by its node in a global service.
pub(super) type Place = (Option<i64>, Option<String>);

/// A snapshot of a service's progress towards its spec.
#[derive(Debug, Default, PartialEq, Eq)]
pub(in crate::commands) struct Progress {
    wanted: usize,
    /// Number of running tasks with the current spec.
    running: usize,
    /// Number of slots that have done their work and get no further task.
    completed: usize,
    /// Number of tasks that still have to stop, because they are outdated or exceed the replica count.
    leftover: usize,
    /// Number of slots that one of those tasks still serves, because its replacement does not run yet.
    served_by_leftover: usize,
    /// The IDs of the tasks with the current spec that are creating their container or waiting for its health check.
    starting: Vec<String>,
    /// The error of the most recent failed task with the current spec.
    error: Option<String>,
    /// The ID of that task.
    pub(in crate::commands) failed_task: Option<String>,
    /// Number of tasks that no node has accepted.
    pending: usize,
    /// Number of leftover tasks that keep running because no node can take their slot.
    stranded: usize,
    /// The reason why the first pending task cannot start.
    pending_reason: Option<String>,
    pending_code: Option<PendingCode>,
    /// The reason why a slot starts no task until an operator changes the service or moves its data.
    pub(in crate::commands) data_conflict: Option<String>,
    is_rolling_out: bool,
    /// Whether a rollout has yet to show that its version works. Afterwards, only blocked replicas keep it open.
    is_on_trial: bool,
    /// Whether the version has not worked yet, although no rollout is in progress, as in a new service.
    pub(super) is_unproven: bool,
    /// The error of a task that keeps such a version from working, because no client can reach it.
    pub(in crate::commands) unreachable: Option<String>,
    /// The state and the error rates of the canary that holds back the rollout.
    canary: Option<String>,
    /// The status message of a paused rollout.
    pub(in crate::commands) paused: Option<String>,
    pub(in crate::commands) is_rolled_back: bool,
    /// Whether a task with the current spec is known to have run its command, whatever became of it.
    pub(in crate::commands) has_started: bool,
    /// Whether the last task of every slot had the current spec and exited with code 0.
    pub(in crate::commands) has_completed: bool,
    /// Whether the service cannot converge, because the restart policy allows no further task in one of its slots.
    pub(in crate::commands) has_given_up: bool,
    /// Whether a task is overdue, and the restart policy asks not to keep trying. The task itself keeps running.
    pub(in crate::commands) is_too_late: bool,
    /// Whether a slot gets no further task unless an update is forced, although the service should run it.
    pub(in crate::commands) needs_forced_update: bool,
    job: bool,
    /// A scheduled job has nothing to wait for, because it does not run when it is deployed.
    scheduled: bool,
    /// For a replicated service, the state of the newest up-to-date task in each slot.
    slots: Vec<Option<TaskState>>,
}

pub(super) fn state(task: &Task) -> Option<TaskState> {
    task.status.as_ref().and_then(|status| status.state)
}

pub(super) fn place_of(task: &Task) -> Place {
    match task.slot {
        Some(slot) => (Some(slot), None),
        None => (None, task.node_id.clone()),
    }
}

/// Returns `true` if a task is pending because no node can take its slot.
fn has_no_node(task: &Task) -> bool {
    use PendingCode::{InsufficientResources, NoSuitableNode, Volume};
    matches!(failure::pending_code(task), Some(NoSuitableNode | InsufficientResources | Volume))
}

/// Returns `true` if a task has the service's current spec, or belongs to a job's current run.
fn is_current(task: &Task, service: &Service) -> bool {
    if let Some(job) = &service.job_status {
        return task.job_iteration == job.job_iteration;
    }
    let template = service.spec.as_ref().and_then(|spec| spec.task_template.as_ref());
    task.spec.as_ref().map(without_networks) == template.map(without_networks)
}

/// Returns `true` if the restart policy limits the number of attempts after a failure.
fn has_limited_attempts(service: &Service) -> bool {
    let policy = service.spec.as_ref().and_then(|spec| spec.task_template.as_ref()?.restart_policy.as_ref());
    policy.is_some_and(|policy| {
        policy.condition == Some(RestartCondition::NONE) || policy.max_attempts.is_some_and(|attempts| attempts > 0)
    })
}

/// Returns the task that ended last in each slot, if that task is current. Earlier tasks may belong to an earlier use
/// of the same spec.
pub(super) fn last_ended<'a>(service: &Service, tasks: &'a [Task]) -> Vec<&'a Task> {
    let has_ended = |task: &&Task| {
        failure::has_failed(task) || matches!(state(task), Some(TaskState::COMPLETE | TaskState::SHUTDOWN))
    };
    let mode = service.spec.as_ref().and_then(|spec| spec.mode.as_ref());
    let replicas = mode.and_then(|mode| mode.replicated.as_ref()?.replicas);
    let completions = mode.and_then(|mode| mode.replicated_job.as_ref()?.total_completions);
    let last_slot = replicas.or(completions.map(|total| total - 1));
    let has_slot = |task: &&Task| task.slot.zip(last_slot).is_none_or(|(slot, last)| slot <= last);

    let mut ended: Vec<&Task> = tasks.iter().filter(has_ended).filter(has_slot).collect();
    // The tasks of a job name their run, which is more reliable than the clocks of different nodes.
    ended.sort_by_key(|task| (service.job_status.is_some() && is_current(task, service), task.created_at.as_deref()));

    let last: BTreeMap<_, &Task> = ended.into_iter().map(|task| (place_of(task), task)).collect();
    last.into_values().filter(|task| is_current(task, service)).collect()
}

/// Counts the tasks of a service that is not a job.
fn progress_of(service: &Service, tasks: &[Task]) -> Progress {
    let spec = service.spec.as_ref();
    let replicated = spec.and_then(|spec| spec.mode.as_ref()?.replicated.as_ref());
    let replicas = replicated.and_then(|replicated| replicated.replicas).unwrap_or_default();
    let global = spec.and_then(|spec| spec.mode.as_ref()).is_some_and(|mode| mode.global.is_some());
    let live = || tasks.iter().filter(|task| task.desired_state == Some(TaskState::RUNNING));
    // During a start-first update, a node has two tasks of a global service.
    let places: BTreeSet<_> = live().map(place_of).collect();
    let wanted = if global { places.len() } else { usize::try_from(replicas).unwrap_or_default() };

    let status = service.update_status.as_ref();
    let update = status.and_then(|status| status.state);
    let is_rolling_out = matches!(update, Some(UpdateState::UPDATING | UpdateState::ROLLBACK_STARTED));

    let is_running = |task: &&Task| state(task) == Some(TaskState::RUNNING);
    // A task that runs next to a pending task only serves until a node can take its slot.
    let unplaced: BTreeSet<_> = live().filter(|task| state(task) == Some(TaskState::PENDING)).map(place_of).collect();
    // Specs are compared only during a rollout. After a paused update, slots are expected to run different specs.
    let is_wanted = |task: &&Task| {
        let is_stranded = is_running(task) && task.slot.is_some() && unplaced.contains(&place_of(task));
        task.desired_state == Some(TaskState::RUNNING) && !is_stranded && (!is_rolling_out || is_current(task, service))
    };
    let running = tasks.iter().filter(is_running).filter(is_wanted).count();

    // A slot has completed if one of its tasks has, and no task has failed or is wanted there now.
    let failed = last_ended(service, tasks).into_iter().filter(|task| failure::has_failed(task));
    let open: BTreeSet<_> = live().chain(failed).map(place_of).collect();
    let complete = tasks.iter().filter(|task| state(task) == Some(TaskState::COMPLETE) && !failure::has_failed(task));
    let completed = complete.map(place_of).collect::<BTreeSet<_>>().difference(&open).count();
    let wanted = if global { wanted + completed } else { wanted };

    // Do not wait for tasks on a node that is down, because that node cannot report that they have stopped.
    let is_gone = |task: &&Task| failure::condition_of(task) == Some(TaskCondition::NodeDown);
    let to_stop = || tasks.iter().filter(is_running).filter(|task| !is_wanted(task) && !is_gone(task));
    let leftover = to_stop().count();
    let without_node: BTreeSet<_> = live().filter(|task| has_no_node(task)).map(place_of).collect();
    let stranded = to_stop().filter(|task| without_node.contains(&place_of(task))).count();

    let replaced: BTreeSet<_> = tasks.iter().filter(is_running).filter(is_wanted).map(place_of).collect();
    let in_slots = to_stop().filter(|task| global || task.slot.is_none_or(|slot| slot <= replicas));
    let served: BTreeSet<_> = in_slots.map(place_of).collect();
    let served_by_leftover = served.difference(&replaced).count().min(wanted.saturating_sub(running + completed));

    let mut waiting = tasks.iter().filter(|task| matches!(state(task), Some(TaskState::PENDING | TaskState::READY)));
    let pending = tasks.iter().filter(|task| state(task) == Some(TaskState::PENDING)).count();
    let explained = waiting.find(|task| !failure::error_of(task).is_empty());
    let stopped = status.filter(|_| matches!(update, Some(UpdateState::PAUSED | UpdateState::ROLLBACK_PAUSED)));
    let paused = stopped.map(|status| status.message.clone().unwrap_or_default());

    let newest = |slot: usize| {
        let here = |task: &&Task| task.slot == i64::try_from(slot).ok();
        let wanted = tasks.iter().filter(here).filter(is_wanted).max_by_key(|task| task.created_at.clone());
        wanted.and_then(state)
    };
    let slots = if global { Vec::new() } else { (1..=wanted.min(BARS_MAX + 1)).map(newest).collect() };
    Progress {
        wanted,
        running,
        completed,
        leftover,
        served_by_leftover,
        pending,
        stranded,
        pending_reason: explained.map(|task| failure::error_of(task).to_owned()),
        pending_code: explained.and_then(failure::pending_code),
        is_rolling_out,
        paused,
        slots,
        ..Progress::default()
    }
}

/// Removes the networks from a task spec, because changing them does not replace tasks, except for the host network.
fn without_networks(template: &TaskSpec) -> TaskSpec {
    let host = shoal_cluster::intent::model::service::host_network::id().to_string();
    let networks = template.networks.clone().filter(|all| all.iter().any(|one| one.target.as_ref() == Some(&host)));
    TaskSpec { networks, ..template.clone() }
}

/// Returns the progress bar for a task state.
fn bar(state: Option<TaskState>) -> String {
    let (word, stage) = match state {
        None | Some(TaskState::READY) => ("waiting", 0),
        Some(TaskState::PENDING) => ("pending", 1),
        Some(TaskState::ACCEPTED) => ("accepted", 2),
        Some(TaskState::PREPARING) => ("preparing", 3),
        Some(TaskState::STARTING) => ("starting", 4),
        Some(TaskState::RUNNING) => ("running", 5),
        Some(_) => ("ended", 0),
    };
    let filled = "=".repeat(BAR_CHARS * stage / 5);
    format!("{word:<9} [{:<width$}]", format!("{filled}>"), width = BAR_CHARS + 1)
}

impl Progress {
    pub(in crate::commands) fn of(service: &Service, tasks: &[Task]) -> Self {
        if service.spec.as_ref().is_some_and(is_scheduled) {
            return Self { job: true, scheduled: true, ..Self::default() };
        }

        let mut progress = progress_of(service, tasks);
        if let Some((completed, total)) = mode::job_counts(service) {
            progress = Self {
                wanted: total as usize,
                completed: completed as usize,
                job: true,
                pending_reason: progress.pending_reason,
                pending_code: progress.pending_code,
                ..Self::default()
            };
        }

        let with = |condition| tasks.iter().find(|task| failure::condition_of(task) == Some(condition));
        progress.unreachable = with(TaskCondition::Unreachable).map(|task| failure::error_of(task).to_owned());
        progress.is_unproven = progress.unreachable.is_some() || with(TaskCondition::Unproven).is_some();
        progress.is_on_trial = progress.is_rolling_out && with(TaskCondition::Proven).is_none();

        // A blocked replica keeps a rollback open, but the update has failed all the same.
        let update = service.update_status.as_ref().and_then(|status| status.state);
        progress.is_rolled_back = update == Some(UpdateState::ROLLBACK_COMPLETED)
            || (update == Some(UpdateState::ROLLBACK_STARTED) && !progress.is_on_trial);
        let is_going_back = matches!(update, Some(UpdateState::ROLLBACK_STARTED | UpdateState::ROLLBACK_PAUSED));

        let conflict = tasks.iter().find(|task| failure::pending_code(task) == Some(PendingCode::DataConflict));
        progress.data_conflict = conflict.map(|task| failure::error_of(task).to_owned());

        progress.add_results(service, tasks);
        if progress.is_rolled_back || is_going_back {
            // The current spec is the previous version again, so its tasks say nothing about the requested version.
            progress.starting.clear();
            progress.has_started = false;
            progress.has_completed = false;
        }
        if is_going_back {
            // The failure that explains a rollback belongs to the spec that is no longer current.
            progress.error = failure::newest(tasks).and_then(|task| task.status.as_ref()?.err.clone());
        }
        progress
    }

    pub(in crate::commands) fn with_canary(self, status: Option<&CanaryStatus>) -> Self {
        Self { canary: status.map(CanaryStatus::line), ..self }
    }

    /// Adds what has become of the tasks with the current spec.
    fn add_results(&mut self, service: &Service, tasks: &[Task]) {
        let in_state = |wanted: TaskState| {
            tasks.iter().filter(move |task| state(task) == Some(wanted) && is_current(task, service))
        };
        let ended = last_ended(service, tasks);
        self.starting = in_state(TaskState::STARTING).map(|task| task.id.clone().unwrap_or_default()).collect();
        let has_run = ended.iter().filter_map(|task| failure::end_of(task)).any(|end| end != End::NeverStarted);
        self.has_started = in_state(TaskState::RUNNING).count() > 0 || has_run || self.is_done();

        // A job can complete without ever being healthy, and a rollout decides by itself whether a failure stops it.
        let overdue = in_state(TaskState::STARTING).find(|task| failure::is_overdue(task));
        self.is_too_late = overdue.is_some() && !self.job && !self.is_on_trial && has_limited_attempts(service);

        let failed = overdue.or_else(|| failure::newest(ended.iter().copied()));
        self.error = failed.and_then(|task| task.status.as_ref()?.err.clone());
        self.failed_task = failed.and_then(|task| task.id.clone());

        // A global service does not count a slot that has ended, so it appears to be done even if no task runs.
        let given_up = self.given_up(&ended);
        let is_incomplete = !self.is_done() || self.arrived() == 0;
        self.has_given_up = !given_up.is_empty() && is_incomplete;

        // A start-first update that is paused still has all its old tasks, and a global service has no missing ones.
        let has_stuck_slot = given_up.iter().any(|task| self.paused.is_some() || failure::is_stopped_server(task));
        self.needs_forced_update = self.has_given_up || has_stuck_slot;

        let completed = ended.iter().filter(|task| state(task) == Some(TaskState::COMPLETE)).count();
        self.has_completed = if self.job {
            // A global job without an eligible node is done, but it has not done its work.
            self.is_done() && self.completed > 0
        } else {
            completed == ended.len() && completed >= self.wanted.max(1)
        };
    }

    /// Returns the failed tasks among `ended` that nothing will replace.
    fn given_up<'a>(&self, ended: &[&'a Task]) -> Vec<&'a Task> {
        // A rollout decides by itself whether a failure stops it.
        if self.is_on_trial {
            return Vec::new();
        }

        let failed = ended.iter().copied().filter(|task| failure::has_failed(task));
        failed.filter(|task| failure::condition_of(task) == Some(TaskCondition::GivenUp)).collect()
    }

    /// Returns the IDs of the starting tasks. Only its node knows whether such a task already runs its command.
    pub(in crate::commands) fn starting(&self) -> &[String] {
        &self.starting
    }

    /// Returns the number of slots that need no further task.
    fn arrived(&self) -> usize {
        self.running + self.completed
    }

    pub(in crate::commands) fn is_done(&self) -> bool {
        self.arrived() >= self.wanted && self.leftover == 0 && !self.is_rolling_out
    }

    /// Returns `true` if all tasks run with the requested spec. A task runs only once it has passed its health check.
    pub(in crate::commands) fn is_healthy(&self) -> bool {
        self.is_done() && self.paused.is_none() && !self.is_rolled_back
    }

    /// Returns `true` if a task with the current spec has failed, or if no node can run a task.
    pub(in crate::commands) fn is_failing(&self) -> bool {
        let is_unplaced = self.pending_code == Some(PendingCode::NoSuitableNode) || self.lacks_resources();
        self.error.is_some() || is_unplaced || self.wanted == 0
    }

    /// Returns `true` if tasks are on their way, and nothing has gone wrong so far.
    pub(in crate::commands) fn is_starting(&self) -> bool {
        !self.is_done() && !self.is_failing()
    }

    /// Returns `true` if every task that has a node is done, and the rollout monitors no task.
    pub(in crate::commands) fn waits_only_for_pending_tasks(&self) -> bool {
        let is_monitoring = self.is_on_trial && self.running > 0;
        let are_others_done = self.arrived() + self.pending >= self.wanted && self.leftover == self.stranded;
        self.pending > 0 && are_others_done && !is_monitoring
    }

    /// Returns `true` if a task waits because the nodes are full.
    pub(in crate::commands) fn lacks_resources(&self) -> bool {
        self.pending_code == Some(PendingCode::InsufficientResources)
    }

    /// Returns a short description for a list of several services, such as `3/3 running, 1/3 updated, 1 starting`.
    pub(in crate::commands) fn summary(&self) -> String {
        if self.scheduled {
            return "scheduled".to_owned();
        }

        let mut parts = Vec::new();
        let serving = self.running + self.served_by_leftover;
        if self.job || (serving == 0 && self.completed > 0) {
            parts.push(format!("{}/{} completed", self.completed, self.wanted));
        } else {
            parts.push(format!("{serving}/{} running", self.wanted));
            if self.completed > 0 {
                parts.push(format!("{} completed", self.completed));
            }
        }
        if self.is_rolling_out {
            parts.push(format!("{}/{} updated", self.arrived(), self.wanted));
        }
        if !self.starting.is_empty() {
            parts.push(format!("{} starting", self.starting.len()));
        }

        let surplus = self.leftover - self.served_by_leftover;
        if surplus > 0 && self.canary.is_none() {
            parts.push(format!("{surplus} to stop"));
        }
        if self.is_rolling_out {
            parts.push(self.canary.as_deref().unwrap_or("updating").to_owned());
        }
        parts.extend(self.pending_reason.clone());
        parts.extend(self.unreachable.clone());
        parts.join(", ")
    }

    /// Returns the summary line, followed by one bar per task for small services.
    pub(super) fn text(&self) -> String {
        let mut text = self.line();
        if !self.job && self.slots.len() <= BARS_MAX {
            for (slot, state) in (1..).zip(&self.slots) {
                text.push_str(&format!("\n{slot}/{}: {}", self.slots.len(), bar(*state)));
            }
        }
        if self.is_done() {
            text.push_str("\nverify: Waiting to verify that tasks are stable");
        }
        text
    }

    pub(super) fn line(&self) -> String {
        let what = if self.job { "job progress" } else { "overall progress" };
        let complete = if self.job { " complete" } else { "" };
        let mut line = format!("{what}: {} out of {}{complete} tasks", self.arrived(), self.wanted);
        if !self.job && self.completed > 0 {
            line.push_str(&format!(", {} completed", self.completed));
        }
        if let Some(canary) = &self.canary {
            line.push_str(&format!(", {canary}"));
        } else if self.leftover > 0 {
            line.push_str(&format!(", {} to stop", self.leftover));
        }
        if let Some(reason) = &self.pending_reason {
            line.push_str(&format!(": {reason}"));
        }
        if let Some(error) = self.error.as_ref().filter(|_| self.arrived() < self.wanted) {
            line.push_str(&format!(" (last failure: {error})"));
        }
        line
    }
}

#[cfg(test)]
mod tests {
    use bollard::models::{
        NetworkAttachmentConfig, ServiceSpec, ServiceSpecMode, ServiceSpecModeReplicated, TaskStatus,
    };
    use shoal_api::services::{CONDITION_LABEL, END_LABEL, GIVEN_UP, NODE_DOWN, PENDING_LABEL};

    use super::*;

    fn service(replicas: i64) -> Service {
        let replicated = Some(ServiceSpecModeReplicated { replicas: Some(replicas) });
        let spec = ServiceSpec {
            mode: Some(ServiceSpecMode { replicated, ..Default::default() }),
            task_template: Some(TaskSpec::default()),
            ..Default::default()
        };
        Service { spec: Some(spec), ..Default::default() }
    }

    fn with_label(mut task: Task, key: &str, code: &str) -> Task {
        task.labels.get_or_insert_default().insert(key.to_owned(), code.to_owned());
        task
    }

    /// Returns a task with the condition that a node sends together with this error.
    fn task(state: TaskState, desired: TaskState, spec: TaskSpec, err: &str) -> Task {
        let condition = match err {
            NODE_DOWN => Some("node-down"),
            _ if err.contains(GIVEN_UP) => Some("given-up"),
            _ => None,
        };
        let labels = condition.map(|code| [(CONDITION_LABEL.to_owned(), code.to_owned())].into());

        let err = (!err.is_empty()).then(|| err.to_owned());
        let status = Some(TaskStatus { state: Some(state), err, ..Default::default() });
        Task { status, desired_state: Some(desired), spec: Some(spec), labels, ..Default::default() }
    }

    #[test]
    fn converges_when_only_wanted_tasks_run() {
        use TaskState::{FAILED, RUNNING, SHUTDOWN};
        let new = TaskSpec::default;
        let old = || TaskSpec { force_update: Some(7), ..TaskSpec::default() };
        for (tasks, done) in [
            (vec![], false),
            (vec![task(RUNNING, RUNNING, new(), "")], false),
            (vec![task(RUNNING, RUNNING, new(), ""), task(RUNNING, RUNNING, new(), "")], true),
            (
                vec![
                    task(RUNNING, RUNNING, new(), ""),
                    task(RUNNING, RUNNING, new(), ""),
                    task(RUNNING, SHUTDOWN, old(), ""),
                ],
                false,
            ),
            (
                vec![
                    task(RUNNING, RUNNING, new(), ""),
                    task(RUNNING, RUNNING, new(), ""),
                    task(FAILED, SHUTDOWN, old(), "x"),
                ],
                true,
            ),
            (
                vec![
                    task(RUNNING, RUNNING, new(), ""),
                    task(RUNNING, RUNNING, new(), ""),
                    task(RUNNING, SHUTDOWN, new(), "its node is down"),
                ],
                true,
            ),
        ] {
            assert_eq!(Progress::of(&service(2), &tasks).is_done(), done, "{tasks:?}");
        }

        // Scaling a service with a paused update leaves tasks with different specs.
        let mixed = [task(RUNNING, RUNNING, new(), ""), task(RUNNING, RUNNING, old(), "")];
        assert!(Progress::of(&service(2), &mixed).is_done());
        assert!(Progress::of(&service(0), &[]).is_done());
    }

    #[test]
    fn waits_for_rollout_until_it_pauses() {
        let mut service = service(1);
        let mut status =
            bollard::models::ServiceUpdateStatus { state: Some(UpdateState::UPDATING), ..Default::default() };
        service.update_status = Some(status.clone());
        let tasks = [task(TaskState::RUNNING, TaskState::RUNNING, TaskSpec::default(), "")];
        let old = TaskSpec { force_update: Some(7), ..TaskSpec::default() };
        let before = Progress::of(&service, &[task(TaskState::RUNNING, TaskState::RUNNING, old, "")]);
        assert_eq!((before.running, before.leftover), (0, 1));
        assert!(!Progress::of(&service, &tasks).is_done());

        status.state = Some(UpdateState::PAUSED);
        status.message = Some("update paused".to_owned());
        service.update_status = Some(status.clone());
        assert_eq!(Progress::of(&service, &tasks).paused.as_deref(), Some("update paused"));

        status.state = Some(UpdateState::COMPLETED);
        service.update_status = Some(status);
        assert!(Progress::of(&service, &tasks).is_done());
    }

    #[test]
    fn old_tasks_of_an_update_are_shown_as_running() {
        use TaskState::{RUNNING, SHUTDOWN, STARTING};
        let status = bollard::models::ServiceUpdateStatus { state: Some(UpdateState::UPDATING), ..Default::default() };
        let service = Service { update_status: Some(status), ..service(2) };
        let new = |slot, state| Task { slot: Some(slot), ..task(state, RUNNING, TaskSpec::default(), "") };
        let old = |slot, desired, error| {
            let spec = TaskSpec { force_update: Some(7), ..TaskSpec::default() };
            Task { slot: Some(slot), ..task(RUNNING, desired, spec, error) }
        };

        for (first, expected) in [
            (vec![old(1, SHUTDOWN, ""), new(1, STARTING)], "2/2 running, 0/2 updated, 1 starting, updating"),
            (vec![old(1, SHUTDOWN, ""), new(1, RUNNING)], "2/2 running, 1/2 updated, 1 to stop, updating"),
            (vec![new(1, STARTING)], "1/2 running, 0/2 updated, 1 starting, updating"),
            (vec![old(1, SHUTDOWN, "its node is down")], "1/2 running, 0/2 updated, updating"),
            (vec![old(3, SHUTDOWN, "")], "1/2 running, 0/2 updated, 1 to stop, updating"),
        ] {
            let tasks = [first, vec![old(2, RUNNING, "")]].concat();
            assert_eq!(Progress::of(&service, &tasks).summary(), expected);
        }
    }

    #[test]
    fn global_update_counts_each_node_once() {
        let service = serde_json::json!({
            "Spec": { "Mode": { "Global": {} }, "TaskTemplate": {} },
            "UpdateStatus": { "State": "updating" },
        });
        let on_node = |state, force_update| Task {
            node_id: Some("one".to_owned()),
            ..task(state, TaskState::RUNNING, TaskSpec { force_update, ..TaskSpec::default() }, "")
        };

        let tasks = [on_node(TaskState::RUNNING, Some(7)), on_node(TaskState::STARTING, None)];
        let progress = Progress::of(&serde_json::from_value(service).unwrap(), &tasks);
        assert_eq!(progress.summary(), "1/1 running, 0/1 updated, 1 starting, updating");
    }

    #[test]
    fn only_a_data_conflict_ends_the_wait_for_a_pending_task() {
        for (code, expected) in [("data-conflict", Some("second writer")), ("waits-on-node", None)] {
            let pending = task(TaskState::PENDING, TaskState::RUNNING, TaskSpec::default(), "second writer");
            let progress = Progress::of(&service(1), &[with_label(pending, PENDING_LABEL, code)]);
            assert_eq!(progress.data_conflict.as_deref(), expected);
        }
    }

    #[test]
    fn joining_a_network_keeps_tasks_current() {
        let mut service = service(1);
        let networks = vec![NetworkAttachmentConfig { target: Some("back".to_owned()), ..Default::default() }];
        service.spec.as_mut().unwrap().task_template.as_mut().unwrap().networks = Some(networks);
        let tasks = [task(TaskState::RUNNING, TaskState::RUNNING, TaskSpec::default(), "")];
        assert!(Progress::of(&service, &tasks).is_done());
    }

    #[test]
    fn bars_grow_with_the_task_state() {
        let filled = |state| bar(state).chars().filter(|character| *character == '=').count();
        let states = [None, Some(TaskState::PENDING), Some(TaskState::PREPARING), Some(TaskState::RUNNING)];
        assert!(states.windows(2).all(|pair| filled(pair[0]) < filled(pair[1])));
        assert_eq!(bar(None).chars().count(), bar(Some(TaskState::RUNNING)).chars().count());
    }

    #[test]
    fn summary_shows_the_last_failure() {
        let tasks = [task(TaskState::FAILED, TaskState::SHUTDOWN, TaskSpec::default(), "no such command")];
        let line = Progress::of(&service(1), &tasks).line();
        assert_eq!(line, "overall progress: 0 out of 1 tasks (last failure: no such command)");
    }

    #[test]
    fn failure_of_an_earlier_revision_is_not_shown() {
        let old = TaskSpec { force_update: Some(7), ..TaskSpec::default() };
        let tasks = [task(TaskState::FAILED, TaskState::SHUTDOWN, old, "exit (1); given up after 1 attempt")];
        let progress = Progress::of(&service(1), &tasks);
        assert_eq!(progress.line(), "overall progress: 0 out of 1 tasks");
        assert!(!progress.has_given_up && !progress.has_started);
    }

    #[test]
    fn job_gives_up_only_in_its_current_run() {
        let mut job: Service = serde_json::from_value(serde_json::json!({
            "Spec": { "Mode": { "ReplicatedJob": { "TotalCompletions": 1 } } },
            "ServiceStatus": { "CompletedTasks": 0 },
            "JobStatus": { "JobIteration": { "Index": 2 } },
        }))
        .unwrap();
        let failed = |run: u64, error: &str| Task {
            job_iteration: Some(bollard::models::ObjectVersion { index: Some(run) }),
            ..task(TaskState::FAILED, TaskState::SHUTDOWN, TaskSpec::default(), error)
        };

        let given_up = "exit (1); given up after 1 attempt";
        assert!(Progress::of(&job, &[failed(2, given_up)]).has_given_up);
        assert!(!Progress::of(&job, &[failed(1, given_up)]).has_given_up);
        assert!(!Progress::of(&job, &[failed(2, "exit (1)")]).has_given_up);

        job.spec.as_mut().unwrap().labels = Some([("shoal.schedule".to_owned(), "@daily".to_owned())].into());
        let scheduled = Progress::of(&job, &[failed(2, given_up)]);
        assert!(scheduled.is_done() && !scheduled.has_given_up);
    }

    #[test]
    fn global_job_without_a_node_has_not_completed() {
        let job = |nodes: u64| -> Service {
            let status = serde_json::json!({ "DesiredTasks": nodes, "CompletedTasks": nodes });
            let job = serde_json::json!({ "Spec": { "Mode": { "GlobalJob": {} } }, "ServiceStatus": status });
            serde_json::from_value(job).unwrap()
        };
        assert!(Progress::of(&job(2), &[]).has_completed);
        assert!(!Progress::of(&job(0), &[]).has_completed);
    }

    #[test]
    fn task_without_a_process_has_not_started() {
        let progress = |state| Progress::of(&service(3), &[task(state, TaskState::RUNNING, TaskSpec::default(), "")]);
        assert!(!progress(TaskState::PREPARING).has_started && progress(TaskState::RUNNING).has_started);
        assert!(!progress(TaskState::STARTING).has_started && progress(TaskState::STARTING).starting().len() == 1);

        for (end, has_started) in [("never-started", false), ("exited", true)] {
            let failed = task(TaskState::FAILED, TaskState::SHUTDOWN, TaskSpec::default(), "exit (125)");
            let tasks = [with_label(failed, END_LABEL, end)];
            assert_eq!(Progress::of(&service(1), &tasks).has_started, has_started, "{end}");
        }
    }

    #[test]
    fn restored_version_does_not_count_as_started() {
        let tasks = [task(TaskState::RUNNING, TaskState::RUNNING, TaskSpec::default(), "")];
        for state in [UpdateState::ROLLBACK_STARTED, UpdateState::ROLLBACK_PAUSED, UpdateState::ROLLBACK_COMPLETED] {
            let status = bollard::models::ServiceUpdateStatus { state: Some(state), ..Default::default() };
            let service = Service { update_status: Some(status), ..service(1) };
            assert!(!Progress::of(&service, &tasks).has_started, "{state:?}");
        }
    }

    #[test]
    fn earlier_use_of_the_same_spec_has_not_completed() {
        let completed = |force_update, created_at: &str| Task {
            slot: Some(1),
            created_at: Some(created_at.to_owned()),
            ..task(TaskState::COMPLETE, TaskState::SHUTDOWN, TaskSpec { force_update, ..TaskSpec::default() }, "")
        };
        assert!(Progress::of(&service(1), &[completed(None, "2"), completed(Some(7), "1")]).has_completed);
        assert!(!Progress::of(&service(1), &[completed(None, "1"), completed(Some(7), "2")]).has_completed);
        assert!(!Progress::of(&service(1), &[]).has_completed);
    }

    fn exited(slot: i64, error: &str) -> Task {
        let task = task(TaskState::COMPLETE, TaskState::SHUTDOWN, TaskSpec::default(), error);
        let end = if error.is_empty() { "exited" } else { "server-stopped" };
        Task { slot: Some(slot), ..with_label(task, END_LABEL, end) }
    }

    #[test]
    fn completed_task_is_not_shown_as_running() {
        let all = Progress::of(&service(1), &[exited(1, "")]);
        assert_eq!(all.summary(), "1/1 completed");
        assert_eq!(all.line(), "overall progress: 1 out of 1 tasks, 1 completed");
        assert!(all.is_done() && !all.needs_forced_update);

        let running = Task { slot: Some(2), ..task(TaskState::RUNNING, TaskState::RUNNING, TaskSpec::default(), "") };
        assert_eq!(Progress::of(&service(2), &[exited(1, ""), running]).summary(), "1/2 running, 1 completed");
    }

    #[test]
    fn task_that_serves_an_unplaced_slot_has_not_converged() {
        let in_slot = |state| Task { slot: Some(1), ..task(state, TaskState::RUNNING, TaskSpec::default(), "") };
        assert!(!Progress::of(&service(1), &[in_slot(TaskState::RUNNING), in_slot(TaskState::PENDING)]).is_done());
    }

    #[test]
    fn rollout_whose_version_has_worked_waits_only_for_its_blocked_replica() {
        use TaskState::{PENDING, RUNNING};
        let state = Some(UpdateState::ROLLBACK_STARTED);
        let status = bollard::models::ServiceUpdateStatus { state, ..Default::default() };
        let service = Service { update_status: Some(status), ..service(2) };
        let in_slot = |slot, state, force_update| {
            let spec = TaskSpec { force_update, ..TaskSpec::default() };
            Task { slot: Some(slot), ..task(state, RUNNING, spec, "") }
        };

        for (condition, code, expected) in
            [("proven", "volume", true), ("", "volume", false), ("proven", "waits-on-node", false)]
        {
            let tasks = [
                with_label(in_slot(1, RUNNING, None), CONDITION_LABEL, condition),
                in_slot(2, RUNNING, Some(7)),
                with_label(in_slot(2, PENDING, None), PENDING_LABEL, code),
            ];
            let progress = Progress::of(&service, &tasks);
            assert_eq!(progress.waits_only_for_pending_tasks(), expected, "{condition} {code}");
            assert_eq!(progress.is_rolled_back, condition == "proven");
        }
    }

    #[test]
    fn code_decides_whether_a_slot_has_given_up() {
        let has_given_up = |error: &str, key: &str, code: &str| {
            let failed = task(TaskState::FAILED, TaskState::SHUTDOWN, TaskSpec::default(), error);
            let labels = Some([(key.to_owned(), code.to_owned())].into());
            Progress::of(&service(1), &[Task { slot: Some(1), labels, ..failed }]).has_given_up
        };

        assert!(has_given_up("exit (1)", "shoal.task.condition", "given-up"));
        assert!(!has_given_up("pull: given up after 3 redirects", "shoal.task.end", "never-started"));
    }

    #[test]
    fn overdue_task_is_explained_but_not_replaced() {
        let starting = task(TaskState::STARTING, TaskState::RUNNING, TaskSpec::default(), "unhealthy");
        let mut tasks = [with_label(starting, CONDITION_LABEL, "overdue")];
        let mut service = service(1);
        let waiting = Progress::of(&service, &tasks);
        assert_eq!(waiting.line(), "overall progress: 0 out of 1 tasks (last failure: unhealthy)");
        assert!(!waiting.is_done() && !waiting.is_too_late);

        let template = service.spec.as_mut().unwrap().task_template.as_mut().unwrap();
        template.restart_policy.get_or_insert_default().condition = Some(RestartCondition::NONE);
        tasks[0].spec = Some(template.clone());
        let ended = Progress::of(&service, &tasks);
        assert!(ended.is_too_late && !ended.needs_forced_update);
    }

    #[test]
    fn stopped_server_has_given_up() {
        let stopped = exited(1, "exited with code 0; given up after 1 attempt");
        let progress = Progress::of(&service(1), std::slice::from_ref(&stopped));
        assert_eq!(progress.summary(), "0/1 running");
        assert!(progress.has_given_up && progress.needs_forced_update && !progress.is_done());

        // The old task of a start-first update still runs.
        let old = TaskSpec { force_update: Some(7), ..TaskSpec::default() };
        let old = Task { slot: Some(1), ..task(TaskState::RUNNING, TaskState::RUNNING, old, "") };
        assert!(Progress::of(&service(1), &[stopped, old]).needs_forced_update);
    }

    #[test]
    fn code_decides_whether_a_task_lacks_resources() {
        let quoting = task(TaskState::PENDING, TaskState::RUNNING, TaskSpec::default(), "x: insufficient resources");
        for (code, expected) in [("no-suitable-node", false), ("insufficient-resources", true)] {
            let tasks = [with_label(quoting.clone(), PENDING_LABEL, code)];
            assert_eq!(Progress::of(&service(1), &tasks).lacks_resources(), expected, "{code}");
        }
    }

    #[test]
    fn summary_shows_why_a_task_is_pending() {
        let tasks = [task(TaskState::PENDING, TaskState::RUNNING, TaskSpec::default(), "waits for volume data")];
        assert_eq!(
            Progress::of(&service(1), &tasks).line(),
            "overall progress: 0 out of 1 tasks: waits for volume data"
        );
    }
}
