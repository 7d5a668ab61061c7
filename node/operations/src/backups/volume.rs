//! The volume or the host directory of this node that a backup reads, and the marks that it stores.

use std::collections::BTreeMap;

use anyhow::{Context, ensure};
use serde::{Deserialize, Serialize};
use shoal_cluster::intent::model::backups::BackupMark;
use shoal_cluster::intent::model::object::ObjectName;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::intent::model::volume::Identity;
use shoal_cluster::reports::host_paths::PathState;
use shoal_engine::volumes::host_directory::HostDirectory;
use shoal_engine::volumes::{IMPORTED, Marks, first_marks};
use shoal_sys::host_path;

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
    name: VolumeName,
    /// `None` for a volume.
    pub(super) directory: Option<HostDirectory>,
    labels: BTreeMap<String, String>,
    marks: Option<Marks>,
    identity: Identity,
    target: String,
    /// The mark for the target that the volume has unless its contents were replaced.
    expected: Option<BackupMark>,
}

impl Source {
    pub(super) async fn find(
        node: &BackupAccess,
        name: &VolumeName,
        identity: Identity,
        target: &ObjectName,
    ) -> anyhow::Result<Self> {
        let directory = host_directory(node, name).await?;
        let (labels, marks) = match &directory {
            Some(directory) => {
                (BTreeMap::new(), directory.marks().context("cannot read the attributes of the directory")?)
            }
            None => {
                let volume =
                    node.volumes.volumes.find(name).context("the volume's directory is missing on its node")?;
                (volume.about.labels, volume.about.backups)
            }
        };

        let expected = marks.as_ref().and_then(|marks| marks.get(target.as_str())).cloned();
        let target = target.to_string();
        Ok(Self { node: node.clone(), name: name.clone(), directory, labels, marks, identity, target, expected })
    }

    pub(super) fn name(&self) -> &VolumeName {
        &self.name
    }

    pub(super) fn memory(&self) -> Memory {
        let marks = self.marks.clone().unwrap_or_else(|| first_marks(self.identity.moves));
        Memory::of_marks(marks, &self.target)
    }

    /// Returns the name for the first branch of imported contents.
    pub(super) fn imported_branch(&self) -> Option<&String> {
        Some(&self.marks.as_ref()?.get(IMPORTED)?.branch)
    }

    pub(super) fn manifest(&self, marks: Marks) -> Manifest {
        Manifest { labels: self.labels.clone(), marks }
    }

    /// Fails if the volume was restored, imported or placed elsewhere since it was captured. The captured data would
    /// then become the newest backup, although the operator has just replaced it.
    pub(super) fn check_current(&self) -> anyhow::Result<()> {
        let name = &self.name;
        let marks = match &self.directory {
            Some(directory) => directory.marks()?,
            None => self.node.volumes.volumes.find(name).and_then(|volume| volume.about.backups),
        };
        let is_here = self.node.cluster().views().claims().node_of(name) == Some(self.node.cluster().about.id);
        ensure!(is_here && marks.unwrap_or_default().get(&self.target) == self.expected.as_ref(), REPLACED);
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

        let volumes = &self.node.volumes.volumes;
        let changed = tokio::task::block_in_place(|| match &self.directory {
            Some(directory) => directory.change_marks(volumes, change),
            None => volumes.change_marks(&self.name, change),
        });
        match changed {
            Ok(()) => self.expected = Some(mark.clone()),
            // A volume on a full disk needs its backup most. Its next backup then starts a branch.
            Err(error) => tracing::warn!(%error, "cannot store the mark of a backup"),
        }
        stored.context(REPLACED)
    }
}

/// Returns the directory of a home, or `None` if the name is not a home. Fails unless the directory has its data.
async fn host_directory(node: &BackupAccess, name: &VolumeName) -> anyhow::Result<Option<HostDirectory>> {
    let Some((_, home)) = node.cluster().views().homes.get(name).cloned() else { return Ok(None) };
    let directory = HostDirectory { home: name.clone(), path: home.path.clone().into() };

    let finding = host_path::inspect(&directory.path, host_path::START_TIMEOUT).await?;
    let lacks_disk = home.lacks_disk(finding.state == PathState::Empty, finding.file_system);
    ensure!(!lacks_disk, "{} is empty and on another file system than before: mount its disk", home.path);
    directory.check_readable(&node.volumes.volumes)?;
    Ok(Some(directory))
}
