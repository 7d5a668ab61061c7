//! Finds the complete backups among the snapshots of a repository.
//!
//! restic saves a truncated input without an error. A backup therefore has two snapshots: an archive, and a manifest
//! that is written afterwards and names the archive.

use std::collections::BTreeSet;

use anyhow::{Context, ensure};
use serde::Deserialize;
use shoal_api::timestamp::parse_rfc3339;
use shoal_cluster::intent::model::volume::Identity;

pub(super) const ARCHIVE: &str = "/archive.tar";
pub(super) const MANIFEST: &str = "/manifest.json";
/// The length of restic's short IDs.
const SHORT_ID_CHARS: usize = 8;

/// An entry in the output of `restic snapshots --json`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Snapshot {
    id: String,
    time: String,
    hostname: String,
    paths: Vec<String>,
    tags: Option<Vec<String>>,
}

/// The source of a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Origin {
    pub(super) cluster: String,
    pub(super) node: String,
    /// All zeros for the cluster's state.
    pub(super) volume: Identity,
}

/// A complete backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Backup {
    pub(super) archive: String,
    pub(super) manifest: String,
    pub(super) time_ms: u64,
    pub(super) bytes: u64,
    pub(super) origin: Origin,
}

pub(super) struct Catalog {
    snapshots: Vec<Snapshot>,
    /// Starts with the oldest backup.
    pub(super) backups: Vec<Backup>,
}

impl Snapshot {
    fn tag(&self, name: &str) -> Option<&str> {
        self.tags.iter().flatten().find_map(|tag| tag.strip_prefix(name)?.strip_prefix('='))
    }

    fn number(&self, name: &str) -> Option<u64> {
        self.tag(name)?.parse().ok()
    }
}

impl Origin {
    /// Returns the tag that distinguishes a volume from earlier volumes with its name.
    pub(super) fn volume_tag(&self) -> String {
        format!("created={}", self.volume.since_ms)
    }

    pub(super) fn archive_tags(&self) -> String {
        format!("{},moves={},node={}", self.volume_tag(), self.volume.moves, self.node)
    }
}

impl Backup {
    fn of(manifest: &Snapshot, snapshots: &[Snapshot]) -> Option<Self> {
        let id = manifest.tag("completes").filter(|id| id.len() >= SHORT_ID_CHARS)?;
        let archive = snapshots.iter().find(|snapshot| snapshot.id.starts_with(id) && snapshot.paths == [ARCHIVE])?;
        let volume = Identity { since_ms: archive.number("created")?, moves: archive.number("moves")? };

        Some(Self {
            archive: archive.id.clone(),
            manifest: manifest.id.clone(),
            time_ms: parse_rfc3339(&archive.time)?,
            bytes: manifest.number("bytes")?,
            origin: Origin { cluster: archive.hostname.clone(), node: archive.tag("node")?.to_owned(), volume },
        })
    }

    pub(super) fn manifest_tags(archive: &str, bytes: u64) -> String {
        format!("completes={archive},bytes={bytes}")
    }

    pub(super) fn short_id(&self) -> String {
        self.archive.chars().take(SHORT_ID_CHARS).collect()
    }
}

impl Catalog {
    pub(super) fn new(snapshots: Vec<Snapshot>) -> Self {
        let mut backups: Vec<Backup> = snapshots.iter().filter_map(|one| Backup::of(one, &snapshots)).collect();
        backups.sort_by_key(|backup| backup.time_ms);
        Self { snapshots, backups }
    }

    /// Returns the newest backup that this cluster has made, or else the newest backup of any cluster.
    pub(super) fn newest(&self, cluster: &str) -> Option<&Backup> {
        self.backups.iter().rfind(|backup| backup.origin.cluster == cluster).or(self.backups.last())
    }

    /// Returns the newest backup of another cluster, or of another volume with the same name.
    pub(super) fn newest_unrelated(&self, own: &Origin) -> Option<&Backup> {
        self.backups.iter().rfind(|Backup { origin, .. }| {
            origin.cluster != own.cluster || origin.volume.since_ms != own.volume.since_ms
        })
    }

    pub(super) fn find(&self, prefix: &str) -> anyhow::Result<&Backup> {
        let mut matches = self.backups.iter().filter(|backup| backup.archive.starts_with(prefix));
        let found = matches.next().with_context(|| {
            format!("there is no complete backup with the ID {prefix:?}: run `shoal backup snapshots` to list them")
        })?;
        ensure!(matches.next().is_none(), "the IDs of several backups start with {prefix:?}: use more characters");
        Ok(found)
    }

    /// Returns a backup which shows that the volume has moved on, although its previous node may not know that.
    pub(super) fn successor_of(&self, own: &Origin) -> Option<&Backup> {
        self.backups.iter().rfind(|Backup { origin, .. }| {
            origin.cluster == own.cluster
                && origin.volume.since_ms == own.volume.since_ms
                && origin.volume.moves > own.volume.moves
        })
    }

    /// Returns this cluster's archives that have no manifest, and its manifests whose archive was removed.
    pub(super) fn leftovers(&self, cluster: &str) -> Vec<&str> {
        let used: BTreeSet<&String> = self.backups.iter().flat_map(|one| [&one.archive, &one.manifest]).collect();
        let own = self.snapshots.iter().filter(|snapshot| snapshot.hostname == cluster);
        own.filter(|snapshot| !used.contains(&snapshot.id)).map(|snapshot| snapshot.id.as_str()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn origin(cluster: &str, since_ms: u64, moves: u64) -> Origin {
        Origin { cluster: cluster.to_owned(), node: "a".to_owned(), volume: Identity { since_ms, moves } }
    }

    /// Returns the archive and the manifest of a backup on this day.
    fn backup(day: u8, origin: &Origin) -> [Snapshot; 2] {
        let id = format!("archive{day}");
        let manifest = (format!("manifest{day}"), MANIFEST, Backup::manifest_tags(&id, 1));
        [(id, ARCHIVE, origin.archive_tags()), manifest].map(|(id, path, tags)| Snapshot {
            id,
            time: format!("2026-01-0{day}T03:00:00.123456789+01:00"),
            hostname: origin.cluster.clone(),
            paths: vec![path.to_owned()],
            tags: Some(tags.split(',').map(str::to_owned).collect()),
        })
    }

    #[test]
    fn archive_without_a_manifest_is_no_backup() {
        let own = origin("own", 1, 0);
        let [_, expired] = backup(1, &own);
        let [archive, manifest] = backup(2, &own);
        let [truncated, _] = backup(3, &own);
        let [foreign, _] = backup(4, &origin("other", 1, 0));
        let catalog = Catalog::new(vec![expired, archive, manifest, truncated, foreign]);

        assert_eq!(catalog.newest("own").unwrap().archive, "archive2");
        assert!(catalog.find("archive3").is_err());
        assert_eq!(catalog.leftovers("own"), ["manifest1", "archive3"]);
    }

    #[test]
    fn own_backups_come_before_newer_backups_of_another_cluster() {
        let catalog = Catalog::new([backup(2, &origin("other", 1, 0)), backup(1, &origin("own", 1, 0))].concat());
        assert_eq!(catalog.newest("own").unwrap().archive, "archive1");
        assert_eq!(catalog.newest("new").unwrap().archive, "archive2");
        assert!(catalog.find("archive").is_err());
    }

    #[test]
    fn backups_of_a_replacement_do_not_hide_the_original() {
        let first = backup(1, &origin("own", 5, 0));
        for (later, expected) in [
            (origin("new", 5, 0), Some("archive1")),
            (origin("own", 6, 0), Some("archive1")),
            (origin("own", 5, 1), None),
        ] {
            let catalog = Catalog::new([first.clone(), backup(2, &later)].concat());
            assert_eq!(catalog.newest_unrelated(&later).map(|found| found.archive.as_str()), expected);
        }
    }

    #[test]
    fn only_a_previous_node_of_the_same_volume_has_a_successor() {
        let catalog = Catalog::new(backup(1, &origin("own", 5, 2)).to_vec());
        assert!(catalog.successor_of(&origin("own", 5, 1)).is_some());
        for current in [origin("own", 5, 2), origin("own", 4, 0), origin("new", 5, 0)] {
            assert_eq!(catalog.successor_of(&current), None);
        }
    }
}
