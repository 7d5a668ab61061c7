//! Lists, saves, reads and removes the backups in one repository.

use std::collections::BTreeSet;
use std::io;

use anyhow::Context;
use futures::{StreamExt, TryStreamExt};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};

use super::catalog::{ARCHIVE, Backup, Catalog, MANIFEST, Origin, Position, Snapshot, short};
use super::choice::{self, CHOICE, Choice};
use super::restic::{Archive, Failure, Restic};

/// The maximum number of snapshots on one command line.
const ARGUMENTS_MAX: usize = 1_000;
/// Each snapshot is a small file, so listing them is limited by latency. restic's default is 2 or 5 connections.
const LISTING_CONNECTIONS: usize = 32;
/// If the cache lacks more snapshots than this, all are read. restic reads named snapshots one after the other.
const NAMED_MAX: usize = 8;
const BACKENDS: [&str; 9] = ["local", "sftp", "rest", "s3", "b2", "azure", "gs", "swift", "rclone"];

/// The data of a backup that is about to be saved.
pub(super) struct Contents {
    pub(super) archive: Archive,
    pub(super) manifest: Vec<u8>,
    /// Describes the parts that could not be included. The rest is worth saving, but the run fails.
    pub(super) omissions: Vec<String>,
}

/// An archive that was just saved.
pub(super) struct Saved {
    /// A prefix of its ID.
    pub(super) id: String,
    pub(super) bytes: u64,
}

/// The last line in the output of `restic backup --json`.
#[derive(Deserialize)]
struct Summary {
    snapshot_id: String,
}

impl Restic {
    pub(super) async fn catalog(&self) -> anyhow::Result<Catalog> {
        self.catalog_of(self.ids().await?, self.cached_snapshots()).await
    }

    /// Like [`Self::catalog`], but takes a lock. That fails if the storage is read-only, full or locked.
    pub(super) async fn writable_catalog(&self) -> anyhow::Result<Catalog> {
        let ids = self.list(&["list", "snapshots"]).await?;
        let known = self.cached_snapshots();
        let is_cold = self.cache.is_some() && ids.len() > known.len() + NAMED_MAX;
        let catalog = self.catalog_of(ids, known).await?;

        // An upload reads the index with few connections. Reading a manifest puts it into the cache with many.
        if is_cold && let Some(tip) = catalog.tips().next() {
            let _ = self.manifest::<IgnoredAny>(tip).await;
        }
        Ok(catalog)
    }

    /// Adds new snapshots to a catalog, if the storage has them.
    pub(super) async fn extended(&self, catalog: Catalog, ids: &[String]) -> anyhow::Result<Catalog> {
        // restic looks for a short ID in the storage, but can take a full ID from its cache.
        let new = self.read_snapshots(ids.iter().map(|id| short(id)).collect()).await?;
        let unreadable = catalog.unreadable.clone();
        let mut snapshots = catalog.into_snapshots();
        snapshots.extend(new);

        self.cache_snapshots(&snapshots);
        Ok(Catalog::new(snapshots, unreadable))
    }

    /// restic before 0.20 skips a snapshot that it cannot read, so its output is compared with the file names.
    async fn catalog_of(&self, ids: BTreeSet<String>, known: Vec<Snapshot>) -> anyhow::Result<Catalog> {
        let catalog = self.read_missing(ids, known).await?;
        if catalog.unreadable.is_empty() {
            return Ok(catalog);
        }

        // The cache may hold a failed read, or another node may have removed a snapshot in the meantime.
        self.discard_cache();
        self.read_missing(self.ids().await?, Vec::new()).await
    }

    async fn read_missing(&self, mut ids: BTreeSet<String>, mut snapshots: Vec<Snapshot>) -> anyhow::Result<Catalog> {
        snapshots.retain(|snapshot| ids.remove(&snapshot.id));
        if !ids.is_empty() {
            let read = self.read_readable(&Vec::from_iter(ids.iter().cloned())).await?;
            snapshots.extend(read.into_iter().filter(|snapshot| ids.remove(&snapshot.id)));
            self.cache_snapshots(&snapshots);
        }
        Ok(Catalog::new(snapshots, ids.into_iter().collect()))
    }

    /// Reads the snapshots with these IDs, and skips the damaged snapshots. It may return other snapshots too.
    ///
    /// Since version 0.20, restic lists nothing if one snapshot is damaged. The list is then halved until the damaged
    /// snapshots are found.
    async fn read_readable(&self, ids: &[String]) -> anyhow::Result<Vec<Snapshot>> {
        let mut failed = vec![ids];
        match self.read_snapshots(if ids.len() > NAMED_MAX { Vec::new() } else { ids.to_vec() }).await {
            Ok(snapshots) => return Ok(snapshots),
            Err(error) => self.check_damage(error).await?,
        }

        let mut snapshots = Vec::new();
        while let Some(ids) = failed.pop() {
            if ids.len() == 1 {
                continue;
            }
            for part in ids.chunks(ids.len().div_ceil(2).min(ARGUMENTS_MAX)) {
                match self.read_snapshots(part.to_vec()).await {
                    Ok(read) => snapshots.extend(read),
                    Err(error) => {
                        self.check_damage(error).await?;
                        failed.push(part);
                    }
                }
            }
        }
        Ok(snapshots)
    }

    /// Returns the error of a listing, unless a damaged snapshot can be its cause.
    async fn check_damage(&self, error: anyhow::Error) -> anyhow::Result<()> {
        let has_exited = error.downcast_ref::<Failure>().is_some_and(Failure::has_exited);
        if has_exited && self.ids().await.is_ok() { Ok(()) } else { Err(error) }
    }

    /// Reads the snapshots with these IDs, or else all snapshots.
    async fn read_snapshots(&self, ids: Vec<String>) -> anyhow::Result<Vec<Snapshot>> {
        let options = listing_options();
        let arguments = options.iter().map(String::as_str).chain(["snapshots"]).chain(ids.iter().map(String::as_str));
        let snapshots: Option<Vec<Snapshot>> = self.query(&arguments.collect::<Vec<_>>()).await?;
        Ok(snapshots.unwrap_or_default())
    }

    /// Returns the IDs of all snapshots, without reading them.
    async fn ids(&self) -> anyhow::Result<BTreeSet<String>> {
        self.list(&["--no-lock", "list", "snapshots"]).await
    }

    async fn list(&self, arguments: &[&str]) -> anyhow::Result<BTreeSet<String>> {
        let output = self.run(arguments, &[]).await?;
        let lines = String::from_utf8_lossy(&output);
        let ids = lines.lines().filter(|line| line.len() == 64 && line.bytes().all(|byte| byte.is_ascii_hexdigit()));
        Ok(ids.map(str::to_owned).collect())
    }

    /// Saves an archive, which is no backup until it is [completed](Self::complete).
    pub(super) async fn save(&self, origin: &Origin, position: &Position, archive: Archive) -> anyhow::Result<Saved> {
        let tags = Backup::archive_tags(origin, position);
        let (output, bytes) = self.upload(&backup_arguments(&origin.cluster, ARCHIVE, &tags), archive).await?;
        Ok(Saved { id: snapshot_id(&output)?, bytes })
    }

    /// Saves the manifest of an archive, and returns a prefix of its ID.
    pub(super) async fn complete(
        &self,
        origin: &Origin,
        position: &Position,
        archive: &Saved,
        manifest: &[u8],
    ) -> anyhow::Result<String> {
        let tags = Backup::manifest_tags(&archive.id, archive.bytes, &position.mark.token);
        snapshot_id(&self.run(&backup_arguments(&origin.cluster, MANIFEST, &tags), manifest).await?)
    }

    pub(super) async fn save_choice(&self, choice: &Choice) -> anyhow::Result<()> {
        let tags = choice.tags();
        self.run(&backup_arguments(choice::HOST, CHOICE, &tags), tags.as_bytes()).await.map(drop)
    }

    /// Reading takes no lock, so it also works if the repository is full, read-only, or locked by a lost machine.
    ///
    /// The stream fails if the size is wrong, because `restic repair snapshots` cuts lost pieces out of an archive.
    pub(super) fn archive(&self, backup: &Backup) -> anyhow::Result<Archive> {
        let expected = backup.bytes;
        let pieces = self.download(&["--no-lock", "dump", &backup.archive, ARCHIVE])?;
        let checked = futures::stream::try_unfold((pieces, 0), move |(mut pieces, bytes)| async move {
            match pieces.try_next().await? {
                Some(piece) => {
                    let bytes = bytes + piece.len() as u64;
                    Ok(Some((piece, (pieces, bytes))))
                }
                None if bytes == expected => Ok(None),
                None => Err(io::Error::other(format!("the archive has {bytes} bytes instead of {expected}"))),
            }
        });
        Ok(checked.boxed())
    }

    pub(super) async fn manifest<T: DeserializeOwned>(&self, backup: &Backup) -> anyhow::Result<T> {
        let options = listing_options();
        let arguments = options.iter().map(String::as_str).chain(["--no-lock", "dump", &backup.manifest, MANIFEST]);
        let bytes = self.run(&arguments.collect::<Vec<_>>(), &[]).await.inspect_err(|_| self.discard_cache())?;
        serde_json::from_slice(&bytes).context("cannot read the manifest of the backup")
    }

    /// Reads all of a backup. restic compares each piece with its hash.
    pub(super) async fn read_back(&self, backup: &Backup) -> anyhow::Result<()> {
        self.manifest::<IgnoredAny>(backup).await?;
        Ok(self.archive(backup)?.try_for_each(async |_| Ok(())).await?)
    }

    /// Removes the locks of processes that have ended.
    pub(super) async fn unlock(&self) -> anyhow::Result<()> {
        self.run(&["unlock"], &[]).await.map(drop)
    }

    /// Removes snapshots, and frees their space.
    pub(super) async fn forget(&self, ids: &[&str]) -> anyhow::Result<()> {
        let mut chunks = ids.chunks(ARGUMENTS_MAX).peekable();
        while let Some(ids) = chunks.next() {
            let command: &[&str] = if chunks.peek().is_some() { &["forget"] } else { &["forget", "--prune"] };
            if self.run(&[command, ids].concat(), &[]).await.is_err() {
                // The usual cause is the lock of a process that has ended. If the snapshots are gone already, `forget`
                // would not prune.
                self.discard_cache();
                self.unlock().await?;
                self.run(&[&["forget"], ids].concat(), &[]).await?;
                self.prune().await?;
            }
        }
        Ok(())
    }

    /// Frees the space that an interrupted upload has taken.
    pub(super) async fn prune(&self) -> anyhow::Result<()> {
        self.run(&["prune", "--max-unused=unlimited"], &[]).await.map(drop)
    }
}

fn listing_options() -> [String; BACKENDS.len()] {
    BACKENDS.map(|backend| format!("--option={backend}.connections={LISTING_CONNECTIONS}"))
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
