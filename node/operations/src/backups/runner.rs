//! Starts the backups and the verifications that are due on this node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use shoal_api::timestamp::now_ms;
use shoal_cluster::intent::model::backups::{BackupResult, BackupSchedule};
use shoal_cluster::intent::model::object::ObjectName;
use shoal_cluster::knowledge::Step;
use shoal_cluster::plan::backups::Work;
use shoal_cluster::{ObjectId, Views};
use shoal_engine::clock::CheckedClock;
use tokio_util::task::AbortOnDropHandle;
use tracing::Instrument;

use super::capture::Ticket;
use super::changes::{self, Changes};
use super::groups::{Groups, run_together};
use super::restic::Restic;
use super::run::{self, Run};
use super::{BackupAccess, slots, verify};

const INTERVAL: Duration = Duration::from_secs(1);
/// One command can request several backups, one after the other. They share a capture if they arrive within this time.
const REQUESTS_APART_MAX: Duration = Duration::from_millis(250);

/// The work of one schedule in the background.
struct Job {
    target: ObjectName,
    is_of_volume: bool,
    is_stalled: Arc<AtomicBool>,
    task: AbortOnDropHandle<()>,
}

type Jobs = BTreeMap<ObjectId, Job>;

/// Runs backups for as long as the daemon runs.
pub async fn run(node: BackupAccess) {
    tokio::join!(run_schedules(&node), slots::run(&node));
}

async fn run_schedules(node: &BackupAccess) {
    let own = node.cluster().about.id;
    let mut jobs = Jobs::new();
    let mut clock = CheckedClock::default();
    let mut changes = Changes::default();

    loop {
        tokio::time::sleep(INTERVAL).await;
        if !due(node, &node.cluster().views(), &mut clock).is_empty() {
            tokio::time::sleep(REQUESTS_APART_MAX).await;
        }

        // A job ends after its result is in the views, so read the views afterwards.
        jobs.retain(|_, job| !job.task.is_finished());
        let views = node.cluster().views();
        jobs.retain(|id, _| views.backups.schedules.iter().any(|schedule| schedule.id == *id));
        if !views.settled || views.removed.contains_key(&own) {
            continue;
        }

        if let Some(result) = interrupted(node, &views, &jobs) {
            run::record_interrupted(node, result).await;
            continue;
        }

        let due = due(node, &views, &mut clock);
        for &(work, schedule) in &due {
            if !may_start(node, &jobs, schedule) {
                continue;
            }

            let mut batch = vec![schedule];
            if work == Work::Backup {
                batch.extend(sharers(&views, &due, schedule).into_iter().filter(|one| may_start(node, &jobs, one)));
            }
            let ticket = Ticket::new(node.clone());
            for schedule in batch {
                jobs.extend(start(node, &views, schedule, work, false, ticket.clone()).map(|job| (schedule.id, job)));
            }
        }

        changes.refresh(node.cluster(), &views);
        save_changes(node, &views, &mut changes, &mut jobs);
    }
}

/// Starts the backups of the cluster's state that a change has made necessary.
fn save_changes(node: &BackupAccess, views: &Views, changes: &mut Changes, jobs: &mut Jobs) {
    let now = Instant::now();
    let mut due = Vec::new();
    for schedule in changes::followers(views).filter(|schedule| may_start(node, jobs, schedule)) {
        let status = views.backup_status(schedule, now_ms());
        if status.runner() == Some(node.cluster().about.id)
            && views.knowledge.doubt(Step::Backup).is_none()
            && !status.is_running()
            && status.last().is_some_and(|last| changes.is_due(last, now))
        {
            due.push(schedule);
        }
    }
    if due.is_empty() {
        return;
    }

    changes.record_start(now);
    let ticket = Ticket::new(node.clone());
    for schedule in due {
        jobs.extend(start(node, views, schedule, Work::Backup, true, ticket.clone()).map(|job| (schedule.id, job)));
    }
}

/// A target gets one capture at a time, which limits the temporary copies. A stalled job holds up only itself.
/// The cluster's state needs no copy, and must not wait for the upload of a large volume.
fn may_start(node: &BackupAccess, jobs: &Jobs, schedule: &BackupSchedule) -> bool {
    let spec = &schedule.spec;
    let is_restored = spec.volume.as_ref().is_some_and(|name| node.volumes.volumes.backup_gates.is_closed(name));
    let is_busy = jobs.values().any(|job| {
        job.target == spec.target
            && job.is_of_volume == spec.volume.is_some()
            && !job.is_stalled.load(Ordering::Relaxed)
    });
    !is_restored && !is_busy && !jobs.contains_key(&schedule.id)
}

/// Returns the other schedules that share the capture of `first`.
///
/// Schedules with the same times are due together. A request or a retry also takes along the schedules of its
/// partners.
fn sharers<'a>(views: &'a Views, due: &[(Work, &BackupSchedule)], first: &BackupSchedule) -> Vec<&'a BackupSchedule> {
    let partners = first.spec.volume.as_ref().map(|name| Groups::of(views).partners(name));
    let holder = |schedule: &BackupSchedule| views.claims().node_of(schedule.spec.volume.as_ref()?);
    let can_share = |other: &BackupSchedule| match (&partners, &other.spec.volume) {
        (Some(partners), Some(name)) => partners.contains(name) && holder(other) == holder(first),
        (None, None) => true,
        (Some(_), None) | (None, Some(_)) => false,
    };

    let backups = due.iter().filter(|(work, schedule)| *work == Work::Backup && can_share(schedule));
    let backups: Vec<&BackupSchedule> = backups.map(|(_, schedule)| *schedule).collect();
    let is_wanted = |other: &BackupSchedule| {
        backups.iter().any(|due| {
            let status = views.backup_status(due, now_ms());
            let is_retried = retry_includes(status.last(), views.backup_status(other, now_ms()).last());
            due.id == other.id || (run_together(&due.spec, &other.spec) && (status.is_due_at_any_time() || is_retried))
        })
    };
    views
        .backups
        .schedules
        .iter()
        .filter(|other| other.id != first.id && can_share(other) && is_wanted(other))
        .collect()
}

/// Returns `true` if the retry of a failed run takes along a partner with this last result.
///
/// A partner that has succeeded joins only the first retry, because repeated backups would displace its history.
fn retry_includes(failed: Option<&BackupResult>, partner: Option<&BackupResult>) -> bool {
    let Some(failure) = failed.and_then(|failed| failed.failure.as_ref()) else { return false };
    partner.is_some_and(|partner| !partner.skips_retry && (failure.in_a_row == 1 || partner.failure.is_some()))
}

/// Returns the record of a run that a previous daemon has started.
fn interrupted(node: &BackupAccess, views: &Views, jobs: &Jobs) -> Option<BackupResult> {
    for result in views.backups.results.iter() {
        if result.node == node.cluster().about.id
            && result.ended_ms.is_none()
            && !jobs.contains_key(&result.schedule)
            && let Some(schedule) = views.backups.schedules.iter().find(|schedule| schedule.id == result.schedule)
        {
            return Some(BackupResult { requests: schedule.requests, ..result.clone() });
        }
    }
    None
}

/// Returns the work that is due on this node. Backups come first, starting with the one that has waited the longest.
fn due<'a>(node: &BackupAccess, views: &'a Views, clock: &mut CheckedClock) -> Vec<(Work, &'a BackupSchedule)> {
    let own = node.cluster().about.id;
    let now_ms = now_ms();
    let trusts_clock = clock.read(views.knowledge, Step::Timed).is_some();
    let mut due = Vec::new();
    for schedule in views.backups.schedules.iter().filter(|schedule| views.encrypted.opens(&schedule.id, &own)) {
        // Only this node has the data of its volumes, but other nodes may have a newer state of the cluster.
        if schedule.spec.volume.is_none() && views.knowledge.doubt(Step::Backup).is_some() {
            continue;
        }

        let status = views.backup_status(schedule, now_ms);
        if let Some(work) = status.due_on(own)
            && (trusts_clock || status.is_due_at_any_time())
        {
            due.push((work, status.last().map(|last| last.started_ms), schedule));
        }
    }

    due.sort_by_key(|(work, started_ms, _)| (*work, *started_ms));
    due.into_iter().map(|(work, _, schedule)| (work, schedule)).collect()
}

/// Returns `None` until this node has received the credentials.
fn start(
    node: &BackupAccess,
    views: &Views,
    schedule: &BackupSchedule,
    work: Work,
    follows_change: bool,
    ticket: Ticket,
) -> Option<Job> {
    let about = &node.cluster().about;
    let credentials = views.encrypted.open(&schedule.id, &about.id, &*about.vault)?;
    let restic: Restic = serde_json::from_slice(&credentials.0).ok()?;
    let is_stalled = Arc::clone(&restic.is_stalled);

    let span = tracing::info_span!("backup", schedule = schedule.spec.name());
    let task = match work {
        Work::Backup => tokio::spawn(
            Run::new(node, views, schedule, restic, follows_change)?.run_and_record(ticket).instrument(span),
        ),
        Work::Verification => tokio::spawn(verify::scheduled(node.clone(), schedule.id, restic).instrument(span)),
    };
    Some(Job {
        target: schedule.spec.target.clone(),
        is_of_volume: schedule.spec.volume.is_some(),
        is_stalled,
        task: AbortOnDropHandle::new(task),
    })
}

#[cfg(test)]
mod tests {
    use shoal_cluster::NodeId;
    use shoal_cluster::intent::model::backups::BackupFailure;

    use super::*;

    #[test]
    fn retry_shares_a_capture_without_displacing_history() {
        let succeeded = BackupResult::empty(ObjectId([1; 16]), NodeId([1; 32]));
        let failed = |in_a_row| BackupResult {
            failure: Some(BackupFailure { error: String::new(), in_a_row }),
            ..succeeded.clone()
        };

        assert!(retry_includes(Some(&failed(1)), Some(&succeeded)));
        assert!(retry_includes(Some(&failed(5)), Some(&failed(5))));
        assert!(!retry_includes(Some(&failed(2)), Some(&succeeded)));
        assert!(!retry_includes(Some(&failed(1)), Some(&BackupResult { skips_retry: true, ..failed(1) })));
        assert!(!retry_includes(Some(&succeeded), Some(&failed(1))));
    }
}
