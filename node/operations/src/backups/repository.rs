//! Lists, saves, reads and removes the backups in one repository.

use std::collections::BTreeSet;

use anyhow::{Context, ensure};
use futures::TryStreamExt;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::catalog::{ARCHIVE, Backup, Catalog, MANIFEST, Origin, Position, Snapshot};
use super::choice::{self, CHOICE, Choice};
use super::restic::{Archive, QUICK, Restic, STALL_MAX};

/// The maximum number of snapshots on one command line.
const FORGOTTEN_MAX: usize = 1_000;
/// Each snapshot is a small file, so listing them is limited by latency. restic's default is 2 or 5 connections.
const LISTING_CONNECTIONS: usize = 20;
const BACKENDS: [&str; 9] = ["local", "sftp", "rest", "s3", "b2", "azure", "gs", "swift", "rclone"];

/// The data of a backup that is about to be saved.
pub(super) struct Contents {
    pub(super) archive: Archive,
    pub(super) manifest: Vec<u8>,
    /// Describes the parts that could not be included. The rest is worth saving, but the run fails.
    pub(super) omissions: Vec<String>,
}

/// A backup that was just saved.
pub(super) struct Saved {
    /// Prefixes of the IDs of the archive and the manifest.
    pub(super) ids: [String; 2],
    pub(super) bytes: u64,
}

/// The last line in the output of `restic backup --json`.
#[derive(Deserialize)]
struct Summary {
    snapshot_id: String,
}

impl Restic {
    pub(super) async fn catalog(&self) -> anyhow::Result<Catalog> {
        self.catalog_of(self.ids().await?).await
    }

    /// Like [`Self::catalog`], but takes a lock. That fails if the storage is read-only, full or locked.
    pub(super) async fn writable_catalog(&self) -> anyhow::Result<Catalog> {
        self.catalog_of(self.list(&["list", "snapshots"]).await?).await
    }

    /// restic skips a snapshot that it cannot read, and exits with 0, so its output is compared with the file names.
    async fn catalog_of(&self, ids: BTreeSet<String>) -> anyhow::Result<Catalog> {
        let catalog = self.read_snapshots(ids).await?;
        if catalog.unreadable.is_empty() {
            return Ok(catalog);
        }

        // The cache may hold a failed read, or another node may have removed a snapshot in the meantime.
        self.discard_cache();
        self.read_snapshots(self.ids().await?).await
    }

    async fn read_snapshots(&self, mut ids: BTreeSet<String>) -> anyhow::Result<Catalog> {
        let options = BACKENDS.map(|backend| format!("--option={backend}.connections={LISTING_CONNECTIONS}"));
        let arguments: Vec<&str> = options.iter().map(String::as_str).chain(["snapshots"]).collect();
        let snapshots: Option<Vec<Snapshot>> = self.query(&arguments).await?;

        let snapshots = snapshots.unwrap_or_default();
        for snapshot in &snapshots {
            ids.remove(&snapshot.id);
        }
        Ok(Catalog::new(snapshots, ids.into_iter().collect()))
    }

    /// Returns the IDs of all snapshots, without reading them.
    async fn ids(&self) -> anyhow::Result<BTreeSet<String>> {
        self.list(&["--no-lock", "list", "snapshots"]).await
    }

    async fn list(&self, arguments: &[&str]) -> anyhow::Result<BTreeSet<String>> {
        let output = self.run(arguments, &[], QUICK).await?;
        let lines = String::from_utf8_lossy(&output);
        let ids = lines.lines().filter(|line| line.len() == 64 && line.bytes().all(|byte| byte.is_ascii_hexdigit()));
        Ok(ids.map(str::to_owned).collect())
    }

    /// Saves an archive and then its manifest. The backup stays incomplete if `confirm` fails between the two.
    pub(super) async fn save(
        &self,
        origin: &Origin,
        position: &Position,
        archive: Archive,
        manifest: &[u8],
        confirm: impl FnOnce() -> anyhow::Result<()>,
    ) -> anyhow::Result<Saved> {
        let tags = Backup::archive_tags(origin, position);
        let (output, bytes) = self.upload(&backup_arguments(&origin.cluster, ARCHIVE, &tags), archive).await?;
        let archive = snapshot_id(&output)?;
        confirm()?;

        let tags = Backup::manifest_tags(&archive, bytes);
        let output = self.run(&backup_arguments(&origin.cluster, MANIFEST, &tags), manifest, STALL_MAX).await?;
        Ok(Saved { ids: [archive, snapshot_id(&output)?], bytes })
    }

    pub(super) async fn save_choice(&self, choice: &Choice) -> anyhow::Result<()> {
        let tags = choice.tags();
        self.run(&backup_arguments(choice::HOST, CHOICE, &tags), tags.as_bytes(), QUICK).await.map(drop)
    }

    /// Asks the storage whether it still has a backup.
    pub(super) async fn has(&self, saved: &Saved) -> anyhow::Result<bool> {
        let ids = self.ids().await?;
        Ok(saved.ids.iter().all(|prefix| ids.iter().any(|id| id.starts_with(prefix))))
    }

    /// Reading takes no lock, so it also works if the repository is full, read-only, or locked by a lost machine.
    pub(super) fn archive(&self, backup: &Backup) -> anyhow::Result<Archive> {
        self.download(&["--no-lock", "dump", &backup.archive, ARCHIVE])
    }

    pub(super) async fn manifest<T: DeserializeOwned>(&self, backup: &Backup) -> anyhow::Result<T> {
        let bytes = self.run(&["--no-lock", "dump", &backup.manifest, MANIFEST], &[], STALL_MAX).await?;
        serde_json::from_slice(&bytes).context("cannot read the manifest of the backup")
    }

    /// Reads all of a backup. restic compares each piece with its hash.
    pub(super) async fn read_back(&self, backup: &Backup) -> anyhow::Result<()> {
        self.manifest::<serde::de::IgnoredAny>(backup).await?;

        let bytes = self.archive(backup)?.try_fold(0, async |sum, piece| Ok(sum + piece.len() as u64)).await?;
        ensure!(bytes == backup.bytes, "its archive has {bytes} bytes instead of {}", backup.bytes);
        Ok(())
    }

    /// Removes the locks of processes that have ended.
    pub(super) async fn unlock(&self) -> anyhow::Result<()> {
        self.run(&["unlock"], &[], QUICK).await.map(drop)
    }

    /// Removes the expired backups and this cluster's incomplete backups. Returns `true` if there were any.
    pub(super) async fn forget(&self, catalog: &Catalog, cluster: &str, expired: &[&Backup]) -> anyhow::Result<bool> {
        catalog.check_complete()?;

        let mut ids = catalog.leftovers(cluster);
        ids.extend(expired.iter().flat_map(|backup| [backup.manifest.as_str(), backup.archive.as_str()]));
        if ids.is_empty() {
            return Ok(false);
        }

        self.unlock().await?;
        let mut chunks = ids.chunks(FORGOTTEN_MAX).peekable();
        while let Some(ids) = chunks.next() {
            let command: &[&str] = if chunks.peek().is_some() { &["forget"] } else { &["forget", "--prune"] };
            self.run(&[command, ids].concat(), &[], STALL_MAX).await?;
        }
        Ok(true)
    }

    /// Frees the space that an interrupted upload has taken.
    pub(super) async fn prune(&self) -> anyhow::Result<()> {
        self.run(&["prune", "--max-unused=unlimited"], &[], STALL_MAX).await.map(drop)
    }
}

fn backup_arguments<'a>(host: &'a str, path: &'a str, tags: &'a str) -> Vec<&'a str> {
    vec!["backup", "--json", "--force", "--stdin", "--stdin-filename", path, "--host", host, "--tag", tags]
}

/// Returns a prefix of the ID of the snapshot that `restic backup` has saved.
fn snapshot_id(output: &[u8]) -> anyhow::Result<String> {
    let summary = output.rsplit(|byte| *byte == b'\n').find_map(|line| serde_json::from_slice(line).ok());
    let Summary { snapshot_id } = summary.context("restic has not reported a snapshot")?;
    Ok(snapshot_id)
}
