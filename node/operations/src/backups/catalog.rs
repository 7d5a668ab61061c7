//! Finds the complete backups among the snapshots of a repository, and sorts them into branches.
//!
//! restic saves a truncated input without an error. A backup therefore has two snapshots: an archive, and a manifest
//! that is written afterwards and names the archive. See `docs/internals/storage.md#branches`.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, bail, ensure};
use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};
use shoal_api::timestamp::{parse_rfc3339, rfc3339};
use shoal_cluster::hash;
use shoal_cluster::intent::model::backups::BackupMark;
use shoal_cluster::intent::model::volume::Identity;
use shoal_cluster::knowledge::{Knowledge, Step};

use super::choice::Choice;
use super::stored;

pub(super) const ARCHIVE: &str = "/archive.tar";
pub(super) const MANIFEST: &str = "/manifest.json";
/// The length of restic's short IDs.
const SHORT_ID_CHARS: usize = 8;
/// The maximum number of branches that a message describes.
const DESCRIBED_MAX: usize = 5;

/// An entry in the output of `restic snapshots --json`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Snapshot {
    pub(super) id: String,
    /// The previous ID of a snapshot that restic has copied, tagged or repaired.
    pub(super) original: Option<String>,
    pub(super) time: String,
    pub(super) hostname: String,
    pub(super) paths: Vec<String>,
    pub(super) tags: Option<Vec<String>>,
}

/// The source of a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Origin {
    pub(super) cluster: String,
    pub(super) node: String,
    /// All zeros for the cluster's state.
    pub(super) volume: Identity,
    /// Whether a change of the cluster's state has started the backup, instead of its schedule or an operator.
    pub(super) follows_change: bool,
}

/// The place of a backup among the other backups of its repository.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Position {
    /// The number is 0 if the backup has no mark. See [`stored::unmarked_position`].
    pub(super) mark: BackupMark,
    /// For each branch without marks that this branch continues, the [`Backup::unmarked_order`] of its last backup.
    pub(super) adopted: BTreeMap<String, (u64, u64)>,
}

/// A complete backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Backup {
    pub(super) archive: String,
    pub(super) manifest: String,
    /// The short ID that the archive had when it was saved. The results of schedules record this ID.
    pub(super) first_id: String,
    pub(super) time_ms: u64,
    pub(super) bytes: u64,
    pub(super) origin: Origin,
    pub(super) position: Position,
    /// Whether another backup was written with the same branch and number, so that their order is unknown.
    pub(super) has_twin: bool,
}

pub(super) struct Catalog {
    snapshots: Vec<Snapshot>,
    /// The backups of each branch, starting with the oldest. No branch is empty.
    branches: BTreeMap<String, Vec<Backup>>,
    /// The IDs of the snapshots that the storage has listed, but not delivered.
    pub(super) unreadable: Vec<String>,
}

impl Snapshot {
    pub(super) fn values<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.tags.iter().flatten().filter_map(move |tag| tag.strip_prefix(name)?.strip_prefix('='))
    }

    pub(super) fn tag<'a>(&'a self, name: &'a str) -> Option<&'a str> {
        self.values(name).next()
    }

    pub(super) fn number(&self, name: &str) -> Option<u64> {
        self.tag(name)?.parse().ok()
    }
}

/// Returns the name of the branch that is derived from a cluster and a number, so that all nodes agree on it.
pub(super) fn derived_branch(cluster: &str, number: u64) -> String {
    HEXLOWER.encode(&hash::digest("backup-branch", &[cluster.as_bytes(), &number.to_be_bytes()])[..6])
}

impl Position {
    fn of(archive: &Snapshot, origin: &Origin, first_id: &str) -> Self {
        let (Some(branch), Some(number), Some(token)) =
            (archive.tag("branch"), archive.number("number"), archive.tag("token"))
        else {
            return stored::unmarked_position(origin, first_id);
        };

        let adopted = archive.values("adopts").filter_map(|text| {
            let mut parts = text.split('.');
            Some((parts.next()?.to_owned(), (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?)))
        });
        let mark = BackupMark { branch: branch.to_owned(), number, token: token.to_owned() };
        Self { mark, adopted: adopted.collect() }
    }
}

impl Backup {
    fn of(manifest: &Snapshot, archive: &Snapshot) -> Option<Self> {
        let first_id = short(manifest.tag("completes")?);
        let volume = Identity { since_ms: archive.number("created")?, moves: archive.number("moves")? };
        let node = archive.tag("node")?.to_owned();
        let origin = Origin {
            cluster: archive.hostname.clone(),
            node,
            volume,
            follows_change: archive.tag("after") == Some("change"),
        };

        Some(Self {
            archive: archive.id.clone(),
            manifest: manifest.id.clone(),
            time_ms: parse_rfc3339(&archive.time)?,
            bytes: manifest.number("bytes")?,
            position: Position::of(archive, &origin, &first_id),
            first_id,
            origin,
            has_twin: false,
        })
    }

    pub(super) fn archive_tags(origin: &Origin, position: &Position) -> String {
        let Identity { since_ms, moves } = origin.volume;
        let BackupMark { branch, number, token } = &position.mark;
        let mut tags = vec![format!(
            "created={since_ms},moves={moves},node={},branch={branch},number={number},token={token}",
            origin.node
        )];
        for (branch, (moves, time_ms)) in &position.adopted {
            tags.push(format!("adopts={branch}.{moves}.{time_ms}"));
        }
        if origin.follows_change {
            tags.push("after=change".to_owned());
        }
        tags.join(",")
    }

    pub(super) fn manifest_tags(archive: &str, bytes: u64, token: &str) -> String {
        format!("completes={archive},bytes={bytes},token={token}")
    }

    pub(super) fn short_id(&self) -> String {
        short(&self.archive)
    }

    pub(super) fn mark(&self) -> &BackupMark {
        &self.position.mark
    }

    pub(super) fn describe(&self) -> String {
        let Origin { cluster, node, .. } = &self.origin;
        format!("{} ({}, {} bytes, node {node} of {cluster})", self.short_id(), rfc3339(self.time_ms), self.bytes)
    }
}

pub(super) fn short(id: &str) -> String {
    id.chars().take(SHORT_ID_CHARS).collect()
}

impl Catalog {
    pub(super) fn new(snapshots: Vec<Snapshot>, unreadable: Vec<String>) -> Self {
        let mut backups = pair(&snapshots);
        backups.sort_by_key(|backup| (backup.mark().number, backup.unmarked_order()));

        separate_twins(&mut backups);
        stored::adopt_unmarked(&mut backups);

        let mut branches: BTreeMap<String, Vec<Backup>> = BTreeMap::new();
        for backup in backups {
            branches.entry(backup.mark().branch.clone()).or_default().push(backup);
        }
        Self { snapshots, branches, unreadable }
    }

    pub(super) fn into_snapshots(self) -> Vec<Snapshot> {
        self.snapshots
    }

    pub(super) fn backups(&self) -> impl Iterator<Item = &Backup> {
        self.branches.values().flatten()
    }

    /// Returns the backups of a branch, starting with the oldest.
    pub(super) fn branch(&self, name: &str) -> &[Backup] {
        self.branches.get(name).map_or(&[], Vec::as_slice)
    }

    /// Returns the newest backup of each branch.
    pub(super) fn tips(&self) -> impl Iterator<Item = &Backup> {
        self.branches.values().filter_map(|backups| backups.last())
    }

    /// Returns the newest backup of the branch to which a backup belongs.
    pub(super) fn tip_of<'a>(&'a self, backup: &'a Backup) -> &'a Backup {
        self.branch(&backup.mark().branch).last().unwrap_or(backup)
    }

    pub(super) fn choices(&self) -> impl Iterator<Item = Choice> {
        self.snapshots.iter().filter_map(Choice::of)
    }

    /// Returns the newest backup of each branch that no operator has rejected.
    pub(super) fn open_tips(&self) -> Vec<&Backup> {
        let mut open: Vec<&Backup> = Vec::new();
        for choice in Choice::current(self) {
            open.extend(choice.open_tips(self));
        }
        open.sort_by_key(|backup| &backup.archive);
        open.dedup();

        // There may be no choice, or the chosen branch may have been removed by hand.
        if open.is_empty() { self.tips().collect() } else { open }
    }

    /// Returns `true` if a restore has replaced the data of this backup with a backup from another target.
    pub(super) fn is_replaced(&self, backup: &Backup) -> bool {
        Choice::current(self).iter().any(|choice| choice.replaces(backup))
    }

    /// Fails unless every snapshot was read. Any other snapshot could be the newest, or complete an archive.
    pub(super) fn check_complete(&self) -> anyhow::Result<()> {
        let Some(first) = self.unreadable.first() else { return Ok(()) };
        bail!("{} file(s) in the repository cannot be read, such as snapshots/{first}", self.unreadable.len())
    }

    /// Returns the backup that a restore takes by default, or `None` if there is no backup.
    ///
    /// If the operator has named a `cluster`, the branches of other clusters count only if that cluster has none.
    ///
    /// # Errors
    /// Fails if an operator has to choose.
    pub(super) fn newest(&self, cluster: Option<&str>) -> anyhow::Result<Option<&Backup>> {
        self.check_complete()?;

        let is_from_cluster = |tip: &&Backup| {
            self.branch(&tip.mark().branch).iter().any(|backup| Some(backup.origin.cluster.as_str()) == cluster)
        };
        let mut candidates = self.open_tips();
        if candidates.iter().any(is_from_cluster) {
            candidates.retain(is_from_cluster);
        } else {
            candidates.extend(self.tips().filter(is_from_cluster));
        }

        if candidates.len() > 1 {
            let described: Vec<String> = candidates.iter().take(DESCRIBED_MAX).map(|tip| tip.describe()).collect();
            bail!("the backups have {} branches, which end in {}", candidates.len(), described.join(" and "));
        }
        Ok(candidates.pop())
    }

    /// Like [`Self::newest`], for a restore in the cluster `own`.
    ///
    /// A cluster that has its own backups takes no other cluster's backup by itself. The other cluster may be a copy
    /// that has continued its branch, or may have chosen for itself.
    pub(super) fn newest_for(&self, own: &str) -> anyhow::Result<Option<&Backup>> {
        let newest = self.newest(None)?;
        if let Some(foreign) = newest.filter(|newest| newest.origin.cluster != own)
            && self.backups().any(|backup| backup.origin.cluster == own)
        {
            bail!("this cluster has its own backups, but another cluster has made {}", foreign.describe());
        }
        Ok(newest)
    }

    pub(super) fn with_token(&self, token: &str) -> Option<&Backup> {
        self.backups().find(|backup| backup.mark().token == token)
    }

    pub(super) fn find(&self, prefix: &str) -> anyhow::Result<&Backup> {
        find_among(&[(0, self)], prefix).map(|(_, backup)| backup)
    }

    /// Returns a backup which shows that the volume has moved on, although its previous node may not know that.
    pub(super) fn successor_of(&self, own: &Origin, knowledge: Knowledge) -> Option<&Backup> {
        // A node without doubt knows where the volume is. A restored machine may have forgotten earlier moves.
        knowledge.doubt(Step::Deletion)?;
        self.open_tips().into_iter().find(|Backup { origin, .. }| {
            origin.cluster == own.cluster
                && origin.volume.since_ms == own.volume.since_ms
                && origin.volume.moves > own.volume.moves
        })
    }

    /// Returns the archives that have no manifest, and the manifests that have no archive.
    pub(super) fn unpaired(&self) -> impl Iterator<Item = &Snapshot> {
        let used: BTreeSet<&String> = self.backups().flat_map(|one| [&one.archive, &one.manifest]).collect();
        let ours = self.snapshots.iter().filter(|snapshot| snapshot.paths == [ARCHIVE] || snapshot.paths == [MANIFEST]);
        ours.filter(move |snapshot| !used.contains(&snapshot.id))
    }

    /// Returns the archive that a failed run with this mark has left. It has no manifest, and nobody has touched it.
    pub(super) fn interrupted(&self, mark: &BackupMark) -> Option<&Snapshot> {
        self.unpaired().find(|snapshot| {
            snapshot.paths == [ARCHIVE] && snapshot.original.is_none() && snapshot.tag("token") == Some(&mark.token)
        })
    }
}

/// Finds a backup by a prefix of its ID, and returns it with the number of its catalog. Several catalogs can have
/// backups of one capture.
pub(super) fn find_among<'a>(catalogs: &[(usize, &'a Catalog)], prefix: &str) -> anyhow::Result<(usize, &'a Backup)> {
    let all = catalogs.iter().flat_map(|&(index, catalog)| catalog.backups().map(move |backup| (index, backup)));
    let mut matches =
        all.filter(|(_, backup)| backup.archive.starts_with(prefix) || backup.first_id.starts_with(prefix));

    let Some((index, first)) = matches.next() else {
        let missing = format!("there is no complete backup with the ID {prefix:?}");
        catalogs.iter().try_for_each(|(_, catalog)| catalog.check_complete()).context(missing.clone())?;
        bail!("{missing}: run `shoal backup snapshots` to list them");
    };
    let is_unique = matches.all(|(_, other)| other.mark().token == first.mark().token);
    ensure!(is_unique, "the IDs of several backups start with {prefix:?}: use more characters");
    Ok((index, first))
}

/// Finds the archive of each manifest. restic changes the ID of a snapshot when it copies, tags or repairs it. The
/// token survives that, but the manifests of earlier releases lack it.
fn pair(snapshots: &[Snapshot]) -> Vec<Backup> {
    let archives = snapshots.iter().filter(|snapshot| snapshot.paths == [ARCHIVE]);
    let mut by_id = BTreeMap::new();
    let mut by_original = BTreeMap::new();
    let mut by_token = BTreeMap::new();
    for archive in archives {
        by_id.insert(archive.id.as_str(), archive);
        by_original.extend(archive.original.as_deref().map(|id| (id, archive)));
        by_token.extend(archive.tag("token").map(|token| (token, archive)));
    }

    let mut backups = BTreeMap::new();
    for manifest in snapshots {
        let Some(id) = manifest.tag("completes").filter(|id| id.len() >= SHORT_ID_CHARS) else { continue };
        let named = [&by_id, &by_original].into_iter().find_map(|archives| {
            archives.range(id..).next().filter(|(found, _)| found.starts_with(id)).map(|(_, archive)| archive)
        });
        if let Some(archive) = named.or_else(|| by_token.get(manifest.tag("token")?)) {
            backups.extend(Backup::of(manifest, archive).map(|backup| (&archive.id, backup)));
        }
    }
    backups.into_values().collect()
}

/// Gives a backup its own branch if an earlier one in the list has its place. Its author could not see the other one.
fn separate_twins(backups: &mut [Backup]) {
    let mut firsts: BTreeMap<(String, u64), usize> = BTreeMap::new();
    for index in 0..backups.len() {
        let BackupMark { branch, number, token } = backups[index].mark().clone();
        let first = *firsts.entry((branch, number)).or_insert(index);
        if number > 0 && backups[first].mark().token != token {
            backups[first].has_twin = true;
            backups[index].has_twin = true;
            backups[index].position.mark.branch = token;
        }
    }
}
