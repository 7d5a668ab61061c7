//! Keeps finished tasks and their logs across a daemon restart or a power loss.
//!
//! See `docs/internals/engine.md#task-history-and-oom-kills`.

use shoal_cluster::reports::task::{TaskReport, TaskState};
use shoal_cluster::{TaskId, TaskOutcome};
use shoal_containers::{ContainerStatus, Exit};
use shoal_sys::error_chain::chain;

use super::Executor;
use super::end::{describe_exit, is_exit_known};

/// The error of a task that was running when its machine stopped.
pub const INTERRUPTED: &str = "task: interrupted: its node lost power or rebooted, or its shim was killed";

/// The exit codes after SIGKILL and SIGTERM.
const STOPPED_CODES: [i32; 2] = [137, 143];

/// Stores the reported outcome of a finished task with its container.
pub(super) fn record(executor: &Executor, id: &TaskId) {
    let Some(report) = executor.views.borrow().task(id).map(|task| task.report.clone()) else { return };
    let TaskReport { state, since_ms, exit_code, error, .. } = report;

    let outcome = TaskOutcome { state, since_ms, exit_code, error };
    if let Err(error) = executor.runtime.record_outcome(&id.to_string(), &outcome) {
        tracing::debug!(task = %id, error = chain(&error), "cannot record the outcome of a task");
    }
}

/// Returns the outcome of a container that exited before this daemon started.
pub(super) fn outcome(executor: &Executor, container: &ContainerStatus, exit: &Exit) -> TaskOutcome {
    let recorded = executor.runtime.outcome::<TaskOutcome>(&container.id);
    recorded.filter(|outcome| outcome.state.is_final()).unwrap_or_else(|| infer(exit, container.exit_acknowledged))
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
        return TaskOutcome { state, since_ms, exit_code: None, error: INTERRUPTED.to_owned() };
    }

    let exit_code = Some(exit.code);
    if exit.code == 0 || (STOPPED_CODES.contains(&exit.code) && !exit.oom) {
        return TaskOutcome { state: TaskState::Shutdown, since_ms, exit_code, error: String::new() };
    }
    TaskOutcome { state: TaskState::Failed, since_ms, exit_code, error: describe_exit(exit) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outcome_is_inferred_from_the_exit() {
        let exit = |code| Exit { code, signal: None, oom: false, error: None, finished_at_ms: 2, started_at_ms: 1 };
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
        }
    }
}
