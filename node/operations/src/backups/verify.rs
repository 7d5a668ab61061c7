//! Reads the newest backups back from their storage, on a schedule or on request.

use anyhow::{Context, ensure};
use shoal_api::backups::{Selection, Verified};
use shoal_api::timestamp::now_ms;
use shoal_cluster::ObjectId;

use super::catalog::Backup;
use super::restic::Restic;
use super::setup::{check_ready, selects, volume_of};
use super::target::{self, Target};
use super::{BackupAccess, findings};

/// The context of a failed verification that says nothing about the backups.
#[derive(Debug, thiserror::Error)]
#[error("the storage cannot be reached")]
struct Unreachable;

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

    // Reading takes no lock, so the cleanup of a backup on another node can move the data away. The storage can also
    // have been away for a moment. Only a repeated failure in a repository that opens is damage.
    let mut result = attempt(node, schedule, restic).await;
    if result.as_ref().is_err_and(|error| !error.is::<Unreachable>()) {
        result = attempt(node, schedule, restic).await;
    }

    if let Some(schedule) = schedule {
        findings::record(node, schedule, |findings| {
            findings.checked_ms = Some(now_ms());
            match &result {
                Ok(_) => {
                    findings.verified_ms = findings.checked_ms;
                    findings.error = None;
                }
                Err(error) if error.is::<Unreachable>() => {
                    tracing::warn!(error = format!("{error:#}"), "cannot verify a backup");
                }
                Err(error) => findings.error = Some(node.describe_error(error)),
            }
        })
        .await;
    }
    result
}

async fn attempt(node: &BackupAccess, schedule: Option<ObjectId>, restic: &Restic) -> anyhow::Result<Vec<Backup>> {
    match read_newest(node, schedule, restic).await {
        Err(error) if target::open(restic).await.is_err() => Err(error.context(Unreachable)),
        result => result,
    }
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
