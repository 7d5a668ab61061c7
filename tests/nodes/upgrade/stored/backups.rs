//! Checks the restic repositories that a release has written.

use std::fs;

use anyhow::{Context, Result, ensure};
use shoal_api::backups::{BackupList, ShownSnapshot};

use super::{IDLE, prints};
use crate::support::hosts::{Host, Hosts};

/// Restores the backups that the release wrote, with the target and the password that it stored.
pub(super) fn check_restores(hosts: &Hosts) -> Result<()> {
    let manager = &hosts.hosts[1];
    prints(manager, "backup ls", &["(cluster)", "data", "offsite"])?;

    let snapshots = manager.ok("backup snapshots --quiet data")?;
    ensure!(snapshots == fs::read_to_string(hosts.path("snapshots"))?, "the volume has other backups: {snapshots}");
    manager.ok("backup restore --name restored data")?;
    manager.ok(&format!("service create --name reader --mount source=restored,target=/data {IDLE}"))?;
    prints(manager, "exec reader.1 cat /data/file", &["s3cret"])?;

    ensure!(!manager.ok("config ls")?.contains("removed"), "a removed config is back without a restore");
    manager.ok("backup restore --detach --cluster")?;
    prints(manager, "config inspect --pretty removed", &["only in the backup"])
}

/// Checks the stored verification, and that a new backup continues the branch of the release's backups.
pub(super) fn check_verified_branch(hosts: &Hosts) -> Result<()> {
    let manager = &hosts.hosts[1];
    let verified = verification(manager)?;
    ensure!(verified == fs::read_to_string(hosts.path("verified"))?, "the verification has changed to {verified}");
    prints(manager, "exec reader.1 cat /data/second", &["only in the last backup"])?;

    let recorded = fs::read_to_string(hosts.path("branches"))?;
    ensure!(branches(manager)? == recorded.lines().collect::<Vec<_>>(), "the backups have other branches");

    manager.ok("backup run data")?;
    let branches = branches(manager)?;
    ensure!(branches.len() == recorded.lines().count() + 1, "{branches:?}");
    ensure!(branches.iter().all(|branch| *branch == branches[0]), "the new backup has its own branch: {branches:?}");
    manager.ok("backup verify data").map(drop)
}

/// The volume `uploads` has a backup in each target, and the backup in `second` is newer.
pub(super) fn check_second_target(hosts: &Hosts) -> Result<()> {
    let manager = &hosts.hosts[1];
    prints(manager, "backup snapshots uploads", &["offsite", "second"])?;

    manager.ok("backup restore --name uploads-restored uploads")?;
    manager.ok(&format!("service create --name downloader --mount source=uploads-restored,target=/data {IDLE}"))?;
    prints(manager, "exec downloader.1 cat /data/third", &["only in the second target"])
}

/// Returns the time and the interval of the verification of the volume `data`.
pub(super) fn verification(manager: &Host) -> Result<String> {
    let list: BackupList = serde_json::from_value(manager.get("/shoal/backups")?)?;
    let schedule = list.schedules.iter().find(|schedule| schedule.volume.as_deref() == Some("data"));
    let schedule = schedule.context("the volume has no schedule")?;
    let verified_ms = schedule.verified_ms.context("no backup is verified")?;
    let interval_ms = schedule.verify_ms.context("the schedule has no verification")?;
    Ok(format!("at {verified_ms} ms, every {interval_ms} ms"))
}

/// Returns the branch of each backup of the volume `data`.
pub(super) fn branches(manager: &Host) -> Result<Vec<String>> {
    let snapshots: Vec<ShownSnapshot> = serde_json::from_value(manager.get("/shoal/backups/snapshots?volume=data")?)?;
    Ok(snapshots.into_iter().map(|snapshot| snapshot.branch).collect())
}
