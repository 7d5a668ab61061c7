//! Finds the backups that have failed, are overdue, cannot be read, have diverged or save a replaced volume.

use std::collections::BTreeMap;

use shoal_api::backups::{BackupState, ShownSchedule, subject};
use shoal_api::problems::{Problem, ProblemKind};
use shoal_cluster::intent::model::backups::BackupSchedule;
use shoal_cluster::plan::backups::Status;
use shoal_cluster::{NodeId, Views};

use super::{Fix, problem};
use crate::backups::summary::{ago, schedules_of, show};
use crate::volumes::anonymous;

pub(super) fn all(views: &Views, now_ms: u64) -> impl Iterator<Item = Problem> {
    views.backups.schedules.iter().flat_map(move |schedule| {
        let status = views.backup_status(schedule, now_ms);
        let shown = show(views, schedule, now_ms);
        let found = [replaced(views, schedule, &shown), damaged(&shown), diverged(&shown)];
        found.into_iter().chain([missing(&status, shown, now_ms)]).flatten()
    })
}

/// Returns the node that has the volume of each schedule, by the subject of the schedule's problems.
pub(super) fn volume_holders(views: &Views, now_ms: u64) -> BTreeMap<String, NodeId> {
    let holders = views.backups.schedules.iter().filter_map(|schedule| {
        let holder = views.claims().node_of(schedule.spec.volume.as_ref()?)?;
        Some((name(&show(views, schedule, now_ms)), holder))
    });
    holders.collect()
}

fn replaced(views: &Views, schedule: &BackupSchedule, shown: &ShownSchedule) -> Option<Problem> {
    // The cluster's schedule is about to cover the new volume too.
    if schedule.spec.coverage.follows_cluster {
        return None;
    }

    let old = schedule.spec.volume.as_ref()?;
    let new = anonymous::replacement(views, old).filter(|new| schedules_of(views, new).next().is_none())?;
    let summary = format!("Volume {new} has no backup schedule");
    let cause = format!("It has replaced the anonymous volume {old}, whose backups do not contain any later changes.");
    let fix = Fix::new(
        "Back up the new volume, and then remove the old schedule with `shoal backup unschedule`:",
        format!("shoal backup schedule --target {} {new}", shown.target),
    );
    Some(problem(ProblemKind::BackupMissing, &name(shown), &summary, &cause, fix))
}

fn damaged(shown: &ShownSchedule) -> Option<Problem> {
    let summary = format!("The backup of {} in {} cannot be read back", subject(shown.volume.as_deref()), shown.target);
    let advice = "Check the repository with `restic check --read-data`, repair or replace it, and verify it again:";
    let fix = Fix::new(advice, format!("shoal backup verify {}", arguments(shown)));
    Some(problem(ProblemKind::BackupDamaged, &name(shown), &summary, shown.verify_error.as_ref()?, fix))
}

fn diverged(shown: &ShownSchedule) -> Option<Problem> {
    if shown.branches < 2 {
        return None;
    }

    let subject = subject(shown.volume.as_deref());
    let summary = format!("The backups of {subject} in {} have {} branches", shown.target, shown.branches);
    let cause = "The data does not descend from the newest backup, for example because it was started empty or its \
                 machine was restored, or another cluster uses this location. All branches are kept, and a restore \
                 needs --snapshot.";
    let advice = "Compare the branches with `shoal backup snapshots`. Restore the right one, or keep the current data:";
    let fix = Fix::new(advice, format!("shoal backup choose {}", arguments(shown)));
    Some(problem(ProblemKind::BackupDiverged, &name(shown), &summary, cause, fix))
}

fn missing(status: &Status<'_>, shown: ShownSchedule, now_ms: u64) -> Option<Problem> {
    let name = name(&shown);
    let arguments = arguments(&shown);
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

    let fix = if volume.is_some() && shown.node.is_none() {
        Fix::new("Restore the volume, or remove its schedule:", format!("shoal backup unschedule {arguments}"))
    } else if shown.node.is_none() {
        Fix::new("Start the missing nodes, or confirm that they are off:", "shoal failover now")
    } else {
        Fix::new("Fix the cause, and run the backup again:", format!("shoal backup run {arguments}"))
    };
    Some(problem(kind, &name, &summary, &cause, fix))
}

fn name(ShownSchedule { target, volume, .. }: &ShownSchedule) -> String {
    volume.as_ref().map_or_else(|| target.clone(), |volume| format!("{target}/{volume}"))
}

/// Returns the arguments that select a schedule on the command line.
fn arguments(shown: &ShownSchedule) -> String {
    format!("--target {} {}", shown.target, shown.volume.as_deref().unwrap_or("--cluster"))
}
