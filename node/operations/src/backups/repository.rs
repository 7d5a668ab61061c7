//! Saves, reads and removes the backups in one repository.

use std::time::Duration;

use anyhow::Context;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use shoal_api::backups::{Retention, periods};

use super::catalog::{ARCHIVE, Backup, Catalog, MANIFEST, Origin, Snapshot};
use super::restic::{Archive, QUICK, Restic, STALL_MAX};

const PRUNE_MAX: Duration = Duration::from_secs(6 * 60 * 60);
/// The maximum number of snapshots on one command line.
const FORGOTTEN_MAX: usize = 1_000;

/// The data of a backup that is about to be saved.
pub(super) struct Contents {
    pub(super) archive: Archive,
    pub(super) manifest: Vec<u8>,
    pub(super) paused_ms: u64,
    /// Describes the parts that could not be included. The rest is worth saving, but the run fails.
    pub(super) omissions: Vec<String>,
}

/// The last line in the output of `restic backup --json`.
#[derive(Deserialize)]
struct Summary {
    snapshot_id: String,
}

impl Restic {
    pub(super) async fn catalog(&self) -> anyhow::Result<Catalog> {
        let snapshots: Option<Vec<Snapshot>> = self.query(&["snapshots"]).await?;
        Ok(Catalog::new(snapshots.unwrap_or_default()))
    }

    /// Saves an archive and then its manifest. Returns a prefix of the archive's ID.
    pub(super) async fn save(&self, origin: &Origin, archive: Archive, manifest: &[u8]) -> anyhow::Result<String> {
        let (output, bytes) = self.upload(&backup_arguments(origin, ARCHIVE, &origin.archive_tags()), archive).await?;
        let summary = output.rsplit(|byte| *byte == b'\n').find_map(|line| serde_json::from_slice(line).ok());
        let Summary { snapshot_id } = summary.context("restic has not reported a snapshot")?;

        let tags = Backup::manifest_tags(&snapshot_id, bytes);
        self.run(&backup_arguments(origin, MANIFEST, &tags), manifest, STALL_MAX).await?;
        Ok(snapshot_id)
    }

    /// Reading takes no lock, so it also works if the repository is full, read-only, or locked by a lost machine.
    pub(super) fn archive(&self, backup: &Backup) -> anyhow::Result<Archive> {
        self.download(&["--no-lock", "dump", &backup.archive, ARCHIVE])
    }

    pub(super) async fn manifest<T: DeserializeOwned>(&self, backup: &Backup) -> anyhow::Result<T> {
        let bytes = self.run(&["--no-lock", "dump", &backup.manifest, MANIFEST], &[], STALL_MAX).await?;
        serde_json::from_slice(&bytes).context("cannot read the manifest of the backup")
    }

    /// Removes the stale locks, and the snapshots of this origin that are incomplete or have expired.
    pub(super) async fn clean_up(&self, catalog: &Catalog, origin: &Origin, keep: Retention) -> anyhow::Result<()> {
        self.run(&["unlock"], &[], QUICK).await?;
        if keep == Retention::default() {
            return Ok(());
        }

        // An incomplete archive must not take the place of a backup in the retention policy.
        let leftovers = catalog.leftovers(&origin.cluster);
        for ids in leftovers.chunks(FORGOTTEN_MAX) {
            self.run(&[&["forget"], ids].concat(), &[], STALL_MAX).await?;
        }

        if catalog.backups.len() > keep.last as usize {
            let tag = origin.volume_tag();
            let policy = policy(keep);
            let mut arguments = vec!["forget", "--prune", "--host", &origin.cluster, "--path", ARCHIVE, "--tag", &tag];
            arguments.extend(policy.iter().map(String::as_str));
            self.run(&arguments, &[], PRUNE_MAX).await?;
        }
        Ok(())
    }

    /// Like [`Self::clean_up`], but also frees the space that an interrupted upload has taken.
    pub(super) async fn make_room(&self, catalog: &Catalog, origin: &Origin, keep: Retention) -> anyhow::Result<()> {
        self.clean_up(catalog, origin, keep).await?;
        if keep != Retention::default() {
            self.run(&["prune", "--max-unused=unlimited"], &[], PRUNE_MAX).await?;
        }
        Ok(())
    }
}

fn backup_arguments<'a>(origin: &'a Origin, path: &'a str, tags: &'a str) -> Vec<&'a str> {
    vec!["backup", "--json", "--force", "--stdin", "--stdin-filename", path, "--host", &origin.cluster, "--tag", tags]
}

fn policy(keep: Retention) -> Vec<String> {
    periods(keep).map(|(period, count)| format!("--keep-{period}={count}")).collect()
}
