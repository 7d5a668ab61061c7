//! Starts the backups and the verifications that are due on this node.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_api::timestamp::now_ms;
use shoal_cluster::intent::model::backups::{BackupResult, BackupSchedule};
use shoal_cluster::intent::model::object::ObjectName;
use shoal_cluster::knowledge::Step;
use shoal_cluster::plan::backups::Work;
use shoal_cluster::{ObjectId, Views};
use shoal_engine::clock::CheckedClock;
use tokio_util::task::AbortOnDropHandle;
use tracing::Instrument;

use super::restic::Restic;
use super::run::{self, Run};
use super::{BackupAccess, slots, verify};

const INTERVAL: Duration = Duration::from_secs(1);

/// Work in the background. Each target has at most one job, so a slow target does not delay the others.
struct Job {
    schedule: ObjectId,
    task: AbortOnDropHandle<()>,
}

/// Runs backups for as long as the daemon runs.
pub async fn run(node: BackupAccess) {
    tokio::join!(run_schedules(&node), slots::run(&node));
}

async fn run_schedules(node: &BackupAccess) {
    let own = node.cluster().about.id;
    let mut jobs: BTreeMap<ObjectName, Job> = BTreeMap::new();
    let mut clock = CheckedClock::default();

    loop {
        tokio::time::sleep(INTERVAL).await;
        // A job ends after its result is in the views, so read the views afterwards.
        jobs.retain(|_, job| !job.task.is_finished());
        let views = node.cluster().views();
        jobs.retain(|_, job| views.backups.schedules.iter().any(|schedule| schedule.id == job.schedule));
        if !views.settled || views.removed.contains_key(&own) {
            continue;
        }

        if let Some(result) = interrupted(node, &views, &jobs) {
            run::record_interrupted(node, result).await;
            continue;
        }

        for (work, schedule) in due(node, &views, &mut clock) {
            if !jobs.contains_key(&schedule.spec.target)
                && let Some(task) = start(node, &views, schedule, work)
            {
                jobs.insert(schedule.spec.target.clone(), Job { schedule: schedule.id, task });
            }
        }
    }
}

/// Returns the record of a run that a previous daemon has started.
fn interrupted(node: &BackupAccess, views: &Views, jobs: &BTreeMap<ObjectName, Job>) -> Option<BackupResult> {
    for result in views.backups.results.iter() {
        if result.node == node.cluster().about.id
            && result.ended_ms.is_none()
            && jobs.values().all(|job| job.schedule != result.schedule)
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
fn start(node: &BackupAccess, views: &Views, schedule: &BackupSchedule, work: Work) -> Option<AbortOnDropHandle<()>> {
    let about = &node.cluster().about;
    let credentials = views.encrypted.open(&schedule.id, &about.id, &*about.vault)?;
    let restic: Restic = serde_json::from_slice(&credentials.0).ok()?;

    let span = tracing::info_span!("backup", schedule = schedule.spec.name());
    let task = match work {
        Work::Backup => tokio::spawn(Run::new(node, views, schedule, restic)?.run_and_record().instrument(span)),
        Work::Verification => tokio::spawn(verify::scheduled(node.clone(), schedule.id, restic).instrument(span)),
    };
    Some(AbortOnDropHandle::new(task))
}
