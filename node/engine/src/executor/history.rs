//! Keeps finished tasks and their logs across a daemon restart or a power loss.
//!
//! See `docs/internals/engine.md#task-history-and-oom-kills`.

use shoal_cluster::reports::task::{End, INTERRUPTED, TaskReport, TaskState};
use shoal_cluster::{TaskId, TaskOrder, TaskOutcome, Views};
use shoal_containers::{ContainerStatus, Exit};
use shoal_sys::error_chain::chain;

use super::Executor;
use super::end::{describe_exit, is_exit_known};

/// The exit codes after SIGKILL and SIGTERM.
const STOPPED_CODES: [i32; 2] = [137, 143];

/// Stores the reported outcome of a finished task with its container.
pub(super) fn record(executor: &Executor, id: &TaskId) {
    let Some(report) = executor.views.borrow().task(id).map(|task| task.report.clone()) else { return };
    let end = report.end();
    let TaskReport { state, since_ms, exit_code, error, .. } = report;

    let outcome = TaskOutcome { state, since_ms, exit_code, error, end };
    if let Err(error) = executor.runtime.record_outcome(&id.to_string(), &outcome) {
        tracing::debug!(task = %id, error = chain(&error), "cannot record the outcome of a task");
    }
}

/// Returns the outcome of a container that exited before this daemon started.
pub(super) fn outcome(executor: &Executor, container: &ContainerStatus, exit: &Exit) -> TaskOutcome {
    let recorded = executor.runtime.outcome::<TaskOutcome>(&container.id);
    recorded.filter(|outcome| outcome.state.is_final()).unwrap_or_else(|| infer(exit, container.exit_acknowledged))
}

/// Returns the outcome of a job's task that exited by itself, if it succeeded and the job no longer waits for it.
///
/// Such a task must not be adopted. The agent would stop it before its exit is reported again, and call it shut down.
pub(super) fn past_completion(views: &Views, order: &TaskOrder, exit: &Exit) -> Option<TaskOutcome> {
    let job = views.service(&order.service).filter(|service| service.spec.mode.is_job())?;
    let is_recorded = views.completed.get(&job.id).is_some_and(|slots| slots.contains(order.slot));
    let is_past = is_recorded || job.revision != order.revision || job.is_idle();

    (is_past && exit.code == 0).then(|| TaskOutcome {
        state: TaskState::Complete,
        since_ms: exit.finished_at_ms,
        exit_code: Some(0),
        error: String::new(),
        end: Some(End::Exited),
    })
}

/// Derives the outcome from the exit, for a container that has no recorded outcome.
///
/// The result is never `Complete`, because a task that was asked to stop can also exit with code 0, and a job must run
/// such a slot again.
fn infer(exit: &Exit, is_acknowledged: bool) -> TaskOutcome {
    let since_ms = exit.finished_at_ms;
    let is_killed = exit.signal.is_some();
    if !is_exit_known(exit) && is_killed {
        let state = if is_acknowledged { TaskState::Shutdown } else { TaskState::Failed };
        return TaskOutcome {
            state,
            since_ms,
            exit_code: None,
            error: INTERRUPTED.to_owned(),
            end: Some(End::Interrupted),
        };
    }

    let exit_code = Some(exit.code);
    let end = Some(if is_exit_known(exit) { End::Exited } else { End::NeverStarted });
    if exit.code == 0 || (STOPPED_CODES.contains(&exit.code) && !exit.oom) {
        return TaskOutcome { state: TaskState::Shutdown, since_ms, exit_code, error: String::new(), end };
    }
    TaskOutcome { state: TaskState::Failed, since_ms, exit_code, error: describe_exit(exit), end }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use shoal_cluster::address::Addresses;
    use shoal_cluster::intent::model::service::Mode;

    use super::*;
    use crate::testing::cluster::views;

    fn exit(code: i32) -> Exit {
        Exit { code, signal: None, oom: false, was_host_full: false, error: None, finished_at_ms: 2, started_at_ms: 1 }
    }

    #[test]
    fn only_a_success_that_its_job_no_longer_needs_is_history() {
        let mut views = views();
        let web = views.services[1].clone();
        let order = |slot, revision| TaskOrder {
            id: TaskId([0; 16]),
            service: web.id,
            service_name: web.spec.name.clone(),
            slot,
            revision,
            addresses: Addresses { v4: None, v6: Ipv6Addr::LOCALHOST },
            fenced: false,
            resources: Default::default(),
            origin: None,
            spec: web.spec.task.clone(),
        };
        let earlier = web.revision - 1;
        assert_eq!(past_completion(&views, &order(1, earlier), &exit(0)), None, "the service is not a job");

        views.services[1].spec.mode = Mode::ReplicatedJob { concurrent: 1 };
        views.completed.entry(web.id).or_default().insert(0);
        for (slot, revision, code, is_history) in
            [(0, web.revision, 0, true), (1, earlier, 0, true), (1, web.revision, 0, false), (1, earlier, 3, false)]
        {
            let outcome = past_completion(&views, &order(slot, revision), &exit(code));
            let expected = is_history.then_some((TaskState::Complete, 2));
            assert_eq!(outcome.map(|outcome| (outcome.state, outcome.since_ms)), expected, "{slot} {revision} {code}");
        }
    }

    #[test]
    fn outcome_is_inferred_from_the_exit() {
        let lost = Exit { signal: Some(9), error: Some("no status".to_owned()), started_at_ms: 0, ..exit(137) };

        for (exit, is_acknowledged, state, error) in [
            (lost.clone(), false, TaskState::Failed, INTERRUPTED),
            (lost, true, TaskState::Shutdown, INTERRUPTED),
            (exit(0), true, TaskState::Shutdown, ""),
            (exit(143), true, TaskState::Shutdown, ""),
            (exit(3), true, TaskState::Failed, "task: non-zero exit (3)"),
            (Exit { oom: true, ..exit(137) }, true, TaskState::Failed, "task: non-zero exit (137): OOM killed"),
        ] {
            let outcome = infer(&exit, is_acknowledged);
            assert_eq!((outcome.state, outcome.error.as_str(), outcome.since_ms), (state, error, 2), "{exit:?}");
            assert_eq!(outcome.end, Some(if error == INTERRUPTED { End::Interrupted } else { End::Exited }));
        }
    }
}
