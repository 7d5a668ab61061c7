//! Decides whether a task is a server, which should keep running, or runs once like a migration.
//!
//! The spec does not say so: both kinds use the restart conditions `on-failure` and `none`. If a server exits with
//! code 0, its restart policy applies as written, but the exit fails an update, and a slot that is not restarted is
//! given up instead of completed. See `docs/internals/rollouts.md#servers-that-exit`.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::time::Duration;

use super::reconcile::task_spec;
use super::rolling::Goals;
use super::task::Task;
use super::{Agent, AgentAction};
use crate::address::Protocol;
use crate::clock::{Instant, Now};
use crate::id::{ServiceId, TaskId};
use crate::intent::model::history::Ended;
use crate::intent::model::service::{RestartCondition, Service, TaskSpec};
use crate::plan::{StateRef, attempts};
use crate::reports::attempts::Next;
use crate::reports::task::{TaskReport, TaskState};

/// How long a task must listen on a TCP port to be a server.
const LISTEN_TIME: Duration = Duration::from_secs(10);

/// After this many consecutive exits, a running task is just another attempt of a slot that keeps failing.
const EXITS_MAX: u64 = 2;

/// The signs that a task is a server. The agent collects them while the task is live.
///
/// A health check is no such sign, because a migration often inherits one from the image of its application.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ServerSigns {
    /// Whether the service publishes a port or has an HTTPS route.
    has_clients: bool,
    /// Since when the task has listened on a TCP port without a break.
    listening_since: Option<Instant>,
    /// Whether this task or another local task of the service has listened for [`LISTEN_TIME`].
    has_listened: bool,
    /// Whether a server of this revision has stopped before. That may be this very task, under the previous daemon.
    has_stopped_before: bool,
    /// The monitor period, if the task belongs to an update of a service whose tasks had kept running. Unlike the
    /// task's trial, this outlasts a pause that another slot has caused.
    replaces_server: Option<Duration>,
}

impl ServerSigns {
    fn has_listened(&self, now: Instant) -> bool {
        self.has_listened || self.listening_since.is_some_and(|since| now.since(since) >= LISTEN_TIME)
    }

    /// Records whether the task listens now.
    pub(super) fn set_listening(&mut self, now: Instant, listens: bool) {
        self.has_listened = self.has_listened(now);
        self.listening_since = listens.then(|| self.listening_since.unwrap_or(now));
    }
}

impl Task {
    /// Returns `true` if the task, which exits at `now`, should have kept running.
    pub(super) fn is_server(&self, now: Instant) -> bool {
        // The replaced task may have been a migration that hung, so this sign ends with the monitor period.
        let fails_update = self.signs.replaces_server.is_some_and(|monitor| self.ran(now) < monitor || !self.has_run());
        self.signs.has_clients || self.signs.has_stopped_before || self.signs.has_listened(now) || fails_update
    }
}

impl Agent {
    /// Updates the signs of the live tasks. Runs after this turn's tasks have been started.
    pub(super) fn watch_servers<'a>(&mut self, now: Now, cluster: StateRef<'a>, goals: &mut Goals<'a>) {
        let listened = self.tasks.values().filter(|task| task.signs.has_listened(now.mono));
        let listened: BTreeSet<ServiceId> = listened.map(|task| task.report.service).collect();

        let live = self.tasks.values().filter(|task| task.report.state < TaskState::Stopping);
        let signs: Vec<(TaskId, ServerSigns)> = live
            .map(|task| {
                let mut signs = self.server_signs(now, cluster, task, goals);
                signs.has_listened |= listened.contains(&task.report.service);
                (task.report.id, signs)
            })
            .collect();

        for (id, signs) in signs {
            if let Some(task) = self.tasks.get_mut(&id) {
                task.signs = signs;
            }
        }
    }

    /// Returns the signs of a task, including those that it already has.
    pub(super) fn server_signs<'a>(
        &self,
        now: Now,
        cluster: StateRef<'a>,
        task: &Task,
        goals: &mut Goals<'a>,
    ) -> ServerSigns {
        let Some(service) = cluster.intent.service(&task.report.service) else { return task.signs };
        if service.spec.mode.is_job() {
            return ServerSigns::default();
        }

        let mut signs = task.signs;
        let spec = &service.spec;
        signs.has_clients =
            !service.https_ms.is_empty() || spec.endpoint.ports.iter().any(|port| port.outside().is_some());

        let listeners = cluster.reports.of(&self.own).and_then(|report| report.listening.get(&task.report.id));
        // Clients of DNS and other protocols also have open UDP ports.
        let listens = listeners.is_some_and(|all| all.iter().any(|listener| listener.protocol == Protocol::Tcp));
        signs.set_listening(now.mono, listens);

        // A new daemon finds the exited container, and reports its exit again. That must not complete the slot.
        if self.already_exited.contains(&task.report.id) {
            let past = attempts::known(cluster.reports, service, task.report.slot, task.report.revision);
            signs.has_stopped_before |= past.is_some_and(|past| past.next == Next::GivenUp);
        }

        // A node that was cut off tries its slots again, even in a paused update, which no longer monitors any task.
        let mut earlier = self.tasks.values().filter(|other| other.slot() == task.slot());
        signs.has_stopped_before |=
            earlier.any(|other| other.report.revision == task.report.revision && other.report.is_stopped_server());

        // With the condition `any`, every early exit fails an update anyway.
        if signs.replaces_server.is_none()
            && task.restart.condition != RestartCondition::Any
            && let Some(trial) = task.trial
            && let Some(base) = goals.of(service).base
            && self.has_kept_running(cluster, service, base.revision, task.report.revision)
        {
            signs.replaces_server = Some(trial.monitor);
        }
        signs
    }

    /// Returns `true` if the tasks of a service had kept running until its update from `base` to `target`.
    fn has_kept_running(&self, cluster: StateRef<'_>, service: &Service, base: u64, target: u64) -> bool {
        let reports = || cluster.reports.iter().map(|(_, report)| report);
        let tasks = || reports().flat_map(|report| report.tasks_in(service.id, 0..=u32::MAX));

        // An earlier attempt at this update may have stopped the last running task. The exit of another release proves
        // nothing, because that release may have been a migration that replaced one that hung.
        let stopped_servers = || tasks().filter(|task| task.is_stopped_server());
        let release = |revision| task_spec(service, revision).map(|spec| TaskSpec { force_update: 0, ..spec.clone() });
        if stopped_servers().any(|task| release(task.revision) == release(target)) {
            return true;
        }

        // A failed update proves nothing, unless its tasks were restarted after every exit.
        let was_accepted = |revision: u64| {
            let mut versions = service.history.iter().filter(|kept| kept.revision == revision);
            versions.any(|kept| kept.ended == Ended::Completed || !kept.spec.can_complete())
        };
        let mut histories = reports().flat_map(|report| report.attempts_in(service.id, 0..=u32::MAX));
        let has_completed = histories.any(|((.., revision), past)| *revision == base && past.next == Next::Done)
            || tasks().any(|task| task.outcome() == TaskState::Complete && was_accepted(task.revision));
        if has_completed {
            return false;
        }

        let number = |task: &TaskReport| task.origin.map(|origin| origin.number);
        let was_replaced_before =
            |task: &TaskReport| stopped_servers().any(|later| later.slot == task.slot && number(later) > number(task));
        let was_running = |task: &TaskReport| match task.state {
            TaskState::Running => true,
            // Only this node knows whether its task had become healthy.
            TaskState::Stopping | TaskState::Shutdown => {
                let has_run =
                    self.tasks.get(&task.id).map_or(task.state.is_final() && task.may_have_run(), Task::has_run);
                task.revision == base && has_run && !was_replaced_before(task)
            }
            TaskState::Accepted
            | TaskState::Preparing
            | TaskState::Starting
            | TaskState::Complete
            | TaskState::Failed => false,
        };
        let keeps_failing = |task: &TaskReport| {
            let past = attempts::known(cluster.reports, service, task.slot, task.revision);
            past.is_some_and(|past| past.in_a_row >= EXITS_MAX)
        };
        tasks().any(|task| task.revision != target && was_running(task) && !keeps_failing(task))
    }

    /// Marks the stopped servers among the tasks that finished before this daemon started. The executor has stored
    /// only their exit codes, but their slots were given up.
    pub(super) fn restore_stopped_servers(&mut self, cluster: StateRef<'_>) {
        for task in self.tasks.values_mut().filter(|task| task.report.state == TaskState::Complete) {
            let TaskReport { service, slot, revision, .. } = task.report;
            let Some(service) = cluster.intent.service(&service).filter(|one| one.spec.can_complete()) else {
                continue;
            };

            let past = attempts::known(cluster.reports, service, slot, revision);
            if past.is_some_and(|past| past.next == Next::GivenUp) {
                task.mark_stopped_server();
                self.actions.push_back(AgentAction::Report(task.report.clone()));
            }
        }
    }
}
