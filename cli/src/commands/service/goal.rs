//! Lists which results of a write are a success for each command, and has the message for each end.

use std::time::Duration;

use shoal_api::progress::{Progress, WriteResult};

/// Without `--timeout`, a command waits this long for a blocked replica, for example until a node has rebooted.
const BLOCKED_MAX: Duration = Duration::from_secs(30);

/// What a command wants from a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::commands) enum Goal {
    /// The tasks run, or the job has completed.
    Change,
    /// All tasks have the new contents of this secret or config.
    Contents(String),
    /// The tasks run exactly the version that `stack deploy` has written.
    Deployment,
    /// Like `Deployment`, but other services wait until the tasks have exited with code 0.
    Completion,
    /// The run of a scheduled job has succeeded.
    Run,
}

/// What a command does about a result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Choice {
    Wait,
    /// The command succeeds once all new tasks have run for the monitor period.
    Verify,
    Succeed,
    /// The command fails if the result lasts this long, unless `--timeout` sets another limit.
    FailAfter(Duration),
    Fail,
}

impl Goal {
    pub(super) fn choose(&self, progress: &Progress) -> Choice {
        use WriteResult as R;
        let is_one_shot = *self == Self::Completion;

        match progress.result {
            // A rollout may take such an exit for a failure, although the task has done its work.
            _ if is_one_shot && progress.has_completed => Choice::Succeed,
            R::Running | R::Monitoring => Choice::Wait,
            R::Superseded if matches!(self, Self::Deployment | Self::Completion) => Choice::Fail,
            // A one-shot service can complete without ever being healthy or reachable.
            R::Succeeded | R::Incomplete | R::Overdue | R::Unreachable if is_one_shot => Choice::Wait,
            R::NeedsPromotion if matches!(self, Self::Contents(_)) => Choice::Fail,
            R::Succeeded | R::Superseded => Choice::Verify,
            R::NeedsPromotion => Choice::Wait,
            R::Blocked => Choice::FailAfter(BLOCKED_MAX),
            // A database may listen on loopback for as long as it loads its first data.
            R::Unreachable => Choice::FailAfter(Duration::ZERO),
            R::Incomplete | R::DataConflict | R::Overdue | R::GivenUp => Choice::Fail,
            R::Paused | R::RolledBack | R::Replaced | R::Removed => Choice::Fail,
        }
    }

    pub(super) fn success_message(&self, name: &str) -> String {
        if *self == Self::Run { "job complete".to_owned() } else { format!("verify: Service {name} converged") }
    }

    /// Says why the write has failed, and which command to run next.
    pub(super) fn failure_message(&self, name: &str, progress: &Progress) -> String {
        use WriteResult as R;
        let reason = shoal_api::escape::line(progress.reason.as_deref().unwrap_or_default());

        match (progress.result, self) {
            (R::Paused, Self::Deployment | Self::Completion) => format!(
                "service {name}: {reason}. Deploy again to retry the update, or run `shoal service rollback {name}`."
            ),
            (R::Paused, _) => format!(
                "service {name}: {reason}\n\
                 Run `shoal service update` to resume or change the update, or `shoal service rollback` to revert it."
            ),
            (R::RolledBack, _) => format!("service {name}: {reason}"),
            (R::GivenUp, Self::Run) => format!("the run of job {name} failed: see `shoal service logs {name}`"),
            (R::GivenUp, Self::Deployment | Self::Completion) => format!(
                "service {name} failed, and its restart policy allows no further attempt. \
                 Run `shoal service logs {name}` to see its output."
            ),
            (R::GivenUp, _) => format!(
                "service {name} failed, and its restart policy allows no further attempt\n\
                 Run `shoal service logs {name}` to see its output, and `shoal service restart {name}` to try again."
            ),
            (R::Overdue, _) => format!(
                "service {name} has not become healthy in time. Its task keeps running, and gets traffic once its \
                 health check passes. Run `shoal why {name}` to check it."
            ),
            (R::Unreachable, _) => format!(
                "service {name} does not work: {reason}. Its tasks keep running. Make the server listen on 0.0.0.0. If \
                 it is still preparing its data, set --timeout to wait longer. If it needs no clients, add the service \
                 label shoal.problems.ignore=port-not-listening."
            ),
            (R::DataConflict, _) => format!("service {name} cannot start a task: {reason}"),
            (R::Blocked, _) => format!(
                "service {name} cannot start a task: {reason}\n\
                 The change is stored, and continues once the task can start. Run `shoal why {name}` to see what it \
                 needs, or set --timeout to wait longer."
            ),
            (R::NeedsPromotion, Self::Contents(object)) => format!(
                "only the canary of service {name} has the new contents of {object}: run \
                 `shoal service promote {name}` to update the other tasks"
            ),
            (R::Incomplete, Self::Contents(object)) => {
                format!("some tasks still have the previous contents of {object}, because {reason}")
            }
            (R::Incomplete, _) => reason.to_string(),
            (R::Replaced, Self::Run) => {
                format!("a newer run of job {name} replaced this run: see `shoal service ps {name}`")
            }
            (R::Replaced | R::Superseded, _) => format!(
                "service {name}: another update replaced this update. Run `shoal service history {name}` to see it."
            ),
            (R::Removed, _) => format!("another command has removed service {name} in the meantime"),
            (R::Running | R::Monitoring | R::Succeeded | R::NeedsPromotion, _) => {
                unreachable!("no command fails with this result")
            }
        }
    }
}
