//! Reads the newest backups back from their storage, on a schedule or on request.

use anyhow::{Context, ensure};
use shoal_api::backups::{Selection, Verified};
use shoal_api::timestamp::now_ms;
use shoal_cluster::ObjectId;

use super::catalog::Backup;
use super::restic::Restic;
use super::setup::{check_ready, selects, volume_of};
use super::target::Target;
use super::{BackupAccess, findings};

/// Verifies the backups in the target of each selected schedule, or in the selected target if it has no schedule.
pub async fn selected(node: &BackupAccess, selection: &Selection) -> anyhow::Result<Vec<Verified>> {
    let cluster = node.cluster();
    check_ready(cluster)?;

    let views = cluster.views();
    let volume = volume_of(selection)?;
    let schedules = views.backups.schedules.iter().filter(|schedule| selects(selection, &schedule.spec));
    let mut sources: Vec<_> = schedules.map(|one| (Some(one.spec.target.as_str()), Some(one.id))).collect();
    if sources.is_empty() {
        sources.push((selection.target.as_deref(), None));
    }

    let mut results = Vec::new();
    for (name, schedule) in sources {
        let target = Target::select(cluster, &views, name, volume.as_ref())?;
        let mut verified = Verified { target: target.name.to_string(), ..Verified::default() };
        match verify(node, schedule, &target.repository(volume.as_ref())).await {
            Ok(backups) => {
                verified.snapshots = backups.iter().map(Backup::short_id).collect();
                verified.bytes = backups.iter().map(|backup| backup.bytes).sum();
            }
            Err(error) => verified.error = Some(format!("{error:#}")),
        }
        results.push(verified);
    }
    Ok(results)
}

pub(super) async fn scheduled(node: BackupAccess, schedule: ObjectId, restic: Restic) {
    if let Ok(backups) = verify(&node, Some(schedule), &restic).await {
        tracing::info!(backups = backups.len(), "verified the newest backups");
    }
}

/// Reads the newest backups, and records the result for their schedule.
async fn verify(node: &BackupAccess, schedule: Option<ObjectId>, restic: &Restic) -> anyhow::Result<Vec<Backup>> {
    debug_assert!(restic.cache.is_none(), "a cache would hide damage in the storage");

    let runs_before = node.cluster().views().backups.results.clone();
    let mut result = read_newest(node, schedule, restic).await;

    // Reading takes no lock, so the cleanup of a backup on another node can move the data away.
    let runs = node.cluster().views().backups.results.clone();
    if result.is_err() && (runs != runs_before || runs.iter().any(|run| run.ended_ms.is_none())) {
        result = read_newest(node, schedule, restic).await;
    }

    if let Some(schedule) = schedule {
        let error = result.as_ref().err().map(|error| node.describe_error(error));
        findings::record(node, schedule, |findings| {
            findings.checked_ms = Some(now_ms());
            if error.is_none() {
                findings.verified_ms = findings.checked_ms;
            }
            findings.error = error;
        })
        .await;
    }
    result
}

async fn read_newest(node: &BackupAccess, schedule: Option<ObjectId>, restic: &Restic) -> anyhow::Result<Vec<Backup>> {
    let catalog = restic.catalog().await.context("cannot open the repository")?;
    catalog.check_complete()?;
    let mut newest = catalog.open_tips();
    if let Some(schedule) = schedule {
        findings::record_branches(node, schedule, &catalog).await;

        // Another cluster may have continued the branch.
        if let Some(last) = node.last_snapshot(schedule) {
            let last = catalog.find(&last).context("the last backup is missing")?;
            if newest.iter().all(|backup| backup.origin.cluster != last.origin.cluster) {
                newest.push(last);
            }
        }
    }

    ensure!(!newest.is_empty(), "the repository has no complete backup");
    for backup in &newest {
        restic.read_back(backup).await.with_context(|| format!("cannot read snapshot {}", backup.short_id()))?;
    }
    Ok(newest.into_iter().cloned().collect())
}
