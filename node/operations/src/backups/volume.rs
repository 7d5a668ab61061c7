//! The volume of this node that a backup reads, and the marks that it stores.

use std::collections::BTreeMap;

use anyhow::{Context, ensure};
use serde::{Deserialize, Serialize};
use shoal_cluster::intent::model::backups::BackupMark;
use shoal_cluster::intent::model::object::ObjectName;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::intent::model::volume::Identity;
use shoal_engine::volumes::{Marks, Volume, first_marks};

use super::BackupAccess;
use super::lineage::Memory;

const REPLACED: &str = "the volume was replaced or moved during the backup";

/// The manifest of a volume's backup.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Manifest {
    pub(super) labels: BTreeMap<String, String>,
    /// The marks of the volume in all its targets, so that a restored copy continues the backups in each of them.
    pub(super) marks: Marks,
}

/// A volume of this node that is being backed up.
#[derive(Clone)]
pub(super) struct Source {
    node: BackupAccess,
    volume: Volume,
    identity: Identity,
    target: String,
    /// The mark for the target that the volume has unless its contents were replaced.
    expected: Option<BackupMark>,
}

impl Source {
    pub(super) fn find(
        node: &BackupAccess,
        name: &VolumeName,
        identity: Identity,
        target: &ObjectName,
    ) -> anyhow::Result<Self> {
        let volume = node.volumes.volumes.find(name).context("the volume's directory is missing on its node")?;
        let expected = volume.about.backups.as_ref().and_then(|marks| marks.get(target.as_str())).cloned();
        Ok(Self { node: node.clone(), volume, identity, target: target.to_string(), expected })
    }

    pub(super) fn name(&self) -> &VolumeName {
        &self.volume.name
    }

    pub(super) fn memory(&self) -> Memory {
        let marks = self.volume.about.backups.clone().unwrap_or_else(|| first_marks(self.identity.moves));
        Memory::of_marks(marks, &self.target)
    }

    pub(super) fn manifest(&self, marks: Marks) -> Manifest {
        Manifest { labels: self.volume.about.labels.clone(), marks }
    }

    /// Fails if the volume was restored, imported or placed elsewhere since it was captured. The captured data would
    /// then become the newest backup, although the operator has just replaced it.
    pub(super) fn check_current(&self) -> anyhow::Result<()> {
        let name = &self.volume.name;
        let marks = self.node.volumes.volumes.find(name).and_then(|volume| volume.about.backups).unwrap_or_default();
        let is_here = self.node.cluster().views().volumes.get(name) == Some(&self.node.cluster().about.id);
        ensure!(is_here && marks.get(&self.target) == self.expected.as_ref(), REPLACED);
        Ok(())
    }

    /// Returns all marks of the volume, including the new one.
    pub(super) fn store(&mut self, mark: &BackupMark) -> anyhow::Result<Marks> {
        let mut stored = None;
        let change = |marks: &mut Option<Marks>| {
            let marks = marks.get_or_insert_with(|| first_marks(self.identity.moves));
            if marks.get(&self.target) == self.expected.as_ref() {
                marks.insert(self.target.clone(), mark.clone());
                stored = Some(marks.clone());
            }
        };

        match tokio::task::block_in_place(|| self.node.volumes.volumes.change_marks(&self.volume.name, change)) {
            Ok(()) => self.expected = Some(mark.clone()),
            // A volume on a full disk needs its backup most. Its next backup then starts a branch.
            Err(error) => tracing::warn!(%error, "cannot store the mark of a backup"),
        }
        stored.context(REPLACED)
    }
}
