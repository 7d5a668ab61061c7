//! Finds the backups that have failed or are overdue.

use shoal_api::backups::{BackupState, subject};
use shoal_api::problems::{Problem, ProblemKind};
use shoal_cluster::Views;
use shoal_cluster::intent::model::backups::BackupSchedule;

use super::{Fix, problem};
use crate::describe::backups::{Status, ago};

pub(super) fn all(views: &Views, now_ms: u64) -> impl Iterator<Item = Problem> {
    views.backups.schedules.iter().filter_map(move |schedule| of(views, schedule, now_ms))
}

fn of(views: &Views, schedule: &BackupSchedule, now_ms: u64) -> Option<Problem> {
    let status = Status::of(views, schedule, now_ms);
    let shown = status.show();
    let volume = shown.volume.as_deref();
    let target = &shown.target;
    let backup = format!("{} to {target}", subject(volume));

    // The lock of a lost machine can block one cleanup, and expires by itself.
    let cleanup = status.last().and_then(|last| last.cleanup_failure.as_ref());
    let (kind, summary, cause) = match shown.state {
        BackupState::Failed => (ProblemKind::BackupFailed, format!("The backup of {backup} has failed"), shown.error),
        BackupState::Overdue => {
            let delay = if status.is_running() { "it is still running" } else { "its node has not started it" };
            (ProblemKind::BackupOverdue, format!("The backup of {backup} is overdue"), Some(delay.to_owned()))
        }
        _ if cleanup.is_some_and(|failure| failure.in_a_row > 1) => {
            (ProblemKind::BackupFailed, format!("Old backups of {backup} cannot be removed"), shown.cleanup_error)
        }
        _ => return None,
    };

    let age = match &shown.last_success {
        Some(success) => format!("the last complete backup was {}", ago(success.started_ms, now_ms)),
        None => "there is no complete backup".to_owned(),
    };
    let cause = format!("{}; {age}", shown.obstacle.or(cause).unwrap_or_default());

    let arguments = format!("--target {target} {}", volume.unwrap_or("--cluster"));
    let fix = if volume.is_some() && shown.node.is_none() {
        Fix::new("Restore the volume, or remove its schedule:", format!("shoal backup unschedule {arguments}"))
    } else if shown.node.is_none() {
        Fix::new("Start the missing nodes, or confirm that they are off:", "shoal failover now")
    } else {
        Fix::new("Fix the cause, and run the backup again:", format!("shoal backup run {arguments}"))
    };
    let name = volume.map_or_else(|| target.clone(), |volume| format!("{target}/{volume}"));
    Some(problem(kind, &name, &summary, &cause, fix))
}
