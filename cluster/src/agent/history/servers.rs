//! Decides whether a task is a server, which should keep running, or runs once like a migration.
//!
//! The spec does not say so: both kinds use the restart conditions `on-failure` and `none`. If a server exits with
//! code 0, its restart policy applies as written, but the exit fails an update, and a slot that is not restarted is
//! given up instead of completed. See `docs/internals/rollouts.md#servers-that-exit`.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use crate::address::Protocol;
use crate::agent::outbox::Outbox;
use crate::agent::tasks::Tasks;
use crate::agent::tasks::server_signs::ServerSigns;
use crate::agent::tasks::task::{Task, task_spec};
use crate::agent::turn::Turn;
use crate::clock::Now;
use crate::id::{ServiceId, TaskId};
use crate::intent::model::history::Ended;
use crate::intent::model::service::{RestartCondition, Service, TaskSpec};
use crate::plan::{StateRef, attempts};
use crate::reports::attempts::Next;
use crate::reports::task::{TaskReport, TaskState};

/// After this many consecutive exits, a running task is just another attempt of a slot that keeps failing.
const EXITS_MAX: u64 = 2;

/// Updates the signs of the live tasks. Runs after this turn's tasks have been started.
pub(crate) fn watch_servers(turn: &Turn<'_>, tasks: &mut Tasks) {
    let now = turn.now;
    let listened = tasks.values().filter(|task| task.signs.has_listened(now.mono));
    let listened: BTreeSet<ServiceId> = listened.map(|task| task.report.service).collect();

    let live = tasks.values().filter(|task| task.report.state < TaskState::Stopping);
    let signs: Vec<(TaskId, ServerSigns)> = live
        .map(|task| {
            let mut signs = server_signs(now, turn, tasks, task);
            signs.has_listened |= listened.contains(&task.report.service);
            (task.report.id, signs)
        })
        .collect();

    for (id, signs) in signs {
        if let Some(task) = tasks.get_mut(&id) {
            task.signs = signs;
        }
    }
}

/// Returns the signs of a task, including the signs that were recorded earlier.
pub(crate) fn server_signs(now: Now, turn: &Turn<'_>, tasks: &Tasks, task: &Task) -> ServerSigns {
    let Turn { cluster, ref goals, .. } = *turn;
    let Some(service) = cluster.intent.service(&task.report.service) else { return task.signs };
    if service.spec.mode.is_job() {
        return ServerSigns::default();
    }

    let mut signs = task.signs;
    let spec = &service.spec;
    signs.has_clients = !service.https_ms.is_empty() || spec.endpoint.ports.iter().any(|port| port.outside().is_some());

    let listeners = cluster.reports.of(&turn.own).and_then(|report| report.listening.get(&task.report.id));
    // Clients of DNS and other protocols also have open UDP ports.
    let listens = listeners.is_some_and(|all| all.iter().any(|listener| listener.protocol == Protocol::Tcp));
    signs.set_listening(now.mono, listens);

    // A new daemon finds the exited container, and reports its exit again. That must not complete the slot.
    if tasks.has_already_exited(&task.report.id) {
        let past = attempts::known(cluster.reports, service, task.report.slot, task.report.revision);
        signs.has_stopped_before |= past.is_some_and(|past| past.next == Next::GivenUp);
    }

    // A node that was cut off tries its slots again, even in a paused update, which no longer monitors any task.
    let mut earlier = tasks.values().filter(|other| other.slot() == task.slot());
    signs.has_stopped_before |=
        earlier.any(|other| other.report.revision == task.report.revision && other.report.is_stopped_server());

    // With the condition `any`, every early exit fails an update anyway.
    if signs.replaces_server.is_none()
        && task.restart.condition != RestartCondition::Any
        && let Some(trial) = task.trial
        && let Some(base) = goals.of(service).base
        && has_kept_running(cluster, tasks, service, base.revision, task.report.revision)
    {
        signs.replaces_server = Some(trial.monitor);
    }
    signs
}

/// Returns `true` if the tasks of a service had kept running until its update from `base` to `target`.
fn has_kept_running(cluster: StateRef<'_>, local: &Tasks, service: &Service, base: u64, target: u64) -> bool {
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
            let has_run = local.get(&task.id).map_or(task.state.is_final() && task.may_have_run(), Task::has_run);
            task.revision == base && has_run && !was_replaced_before(task)
        }
        TaskState::Accepted | TaskState::Preparing | TaskState::Starting | TaskState::Complete | TaskState::Failed => {
            false
        }
    };
    let keeps_failing = |task: &TaskReport| {
        let past = attempts::known(cluster.reports, service, task.slot, task.revision);
        past.is_some_and(|past| past.in_a_row >= EXITS_MAX)
    };
    tasks().any(|task| task.revision != target && was_running(task) && !keeps_failing(task))
}

/// Marks the stopped servers among the tasks that finished before this daemon started. The executor has stored
/// only their exit codes, but their slots were given up.
pub(crate) fn restore_stopped_servers(cluster: StateRef<'_>, tasks: &mut Tasks, outbox: &mut Outbox) {
    for task in tasks.values_mut().filter(|task| task.report.state == TaskState::Complete) {
        let TaskReport { service, slot, revision, .. } = task.report;
        let Some(service) = cluster.intent.service(&service).filter(|one| one.spec.can_complete()) else {
            continue;
        };

        let past = attempts::known(cluster.reports, service, slot, revision);
        if past.is_some_and(|past| past.next == Next::GivenUp) {
            task.mark_stopped_server();
            outbox.report(&task.report);
        }
    }
}
