//! Captures a volume of this node for a backup, and restores a backup into a volume on any node.

use std::collections::BTreeMap;

use anyhow::{Context, bail, ensure};
use futures::{StreamExt, TryStreamExt};
use serde::{Deserialize, Serialize};
use shoal_api::snapshot::SnapshotReport;
use shoal_cluster::intent::model::backups::BackupMark;
use shoal_cluster::intent::model::object::ObjectName;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::intent::model::volume::Identity;
use shoal_cluster::{Command, NodeId, Views};
use shoal_engine::tasks::{StorageRequest, VolumeRequest};
use shoal_engine::volumes::inventory::{InventoryRequest, StoredCopy};
use shoal_engine::volumes::{Marks, UNMARKED, Volume, first_marks, users};

use super::BackupAccess;
use super::catalog::Backup;
use super::lineage::{Memory, WithoutMarks};
use super::repository::Contents;
use super::restic::Restic;
use crate::describe::names::{node_name, service_of};
use crate::volumes::hold::Hold;
use crate::volumes::inventories::{self, is_up};
use crate::volumes::transfer::{self, TransferError};

const REPLACED: &str = "the volume was replaced or moved during the backup";

/// The manifest of a volume's backup.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Manifest {
    labels: BTreeMap<String, String>,
    /// The marks of the volume in all its targets, so that a restored copy continues the backups in each of them.
    pub(super) marks: Marks,
}

/// A volume of this node that is being backed up.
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

    pub(super) fn memory(&self) -> Memory {
        let mut marks = self.volume.about.backups.clone().unwrap_or_else(|| first_marks(self.identity.moves));
        let without_marks =
            marks.remove(UNMARKED).map(|first| WithoutMarks::SinceMove(first.number)).unwrap_or_default();
        Memory { own: marks.remove(&self.target), others: marks.into_values().collect(), without_marks }
    }

    /// Takes a consistent snapshot, and stores its mark. The tasks have resumed when this returns, with the length of
    /// their pause in milliseconds.
    pub(super) async fn capture(
        &mut self,
        pause_ms: Option<u64>,
        mark: &BackupMark,
    ) -> anyhow::Result<(Contents, u64)> {
        let cluster = self.node.cluster();
        let name = &self.volume.name;
        let request = VolumeRequest::Snapshot { name: name.clone(), pause_ms };
        let mut archive = transfer::output(transfer::open(cluster, cluster.about.id, request).await?).boxed();
        let report: SnapshotReport = serde_json::from_slice(&archive.try_next().await?.unwrap_or_default())?;
        ensure!(
            report.consistent,
            "tasks write to the volume, and its file system cannot clone it quickly: run `shoal backup schedule \
             --pause {name}` to pause them while the volume is copied"
        );

        let manifest = Manifest { labels: self.volume.about.labels.clone(), marks: self.store(mark)? };
        let contents = Contents { archive, manifest: serde_json::to_vec(&manifest)?, omissions: Vec::new() };
        Ok((contents, report.paused_ms))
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
    fn store(&mut self, mark: &BackupMark) -> anyhow::Result<Marks> {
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

/// A volume that may be replaced by a backup.
pub(super) struct Destination {
    pub(super) name: VolumeName,
    pub(super) at: NodeId,
    /// The volume's node at the time of the check.
    holder: Option<NodeId>,
    force: bool,
}

impl Destination {
    /// Checks that the node `at` can take the volume, and that no data is replaced without `force`.
    pub(super) async fn check(node: &BackupAccess, name: &VolumeName, at: NodeId, force: bool) -> anyhow::Result<Self> {
        let views = node.cluster().views();
        let holder = views.volumes.get(name).copied();
        if !force && let Some(warning) = node.cluster().staleness() {
            bail!("{warning}, and volume {name} may have newer data elsewhere: use --force to restore it anyway");
        }

        let copy = copy_on(node, name, at).await?;
        ensure!(
            !copy.is_local,
            "node {} has a local volume {name}, which is not the cluster's volume: use --node or --name",
            node_name(&views, &at)
        );
        if force {
            return Ok(Self { name: name.clone(), at, holder, force });
        }

        let advice = "use --force to replace it, or --name to restore the backup as another volume";
        if let Some(holder) = holder.filter(|holder| !views.removed.contains_key(holder)) {
            let place = format!("volume {name} is on node {}", node_name(&views, &holder));
            ensure!(is_up(&views, &holder), "{place}, which is not up and may have newer data: {advice}");
            ensure!(!copy_on(node, name, holder).await?.has_contents, "{place} and may have newer data: {advice}");
        }
        ensure!(!copy.has_contents, "node {} has a copy of volume {name}: {advice}", node_name(&views, &at));
        Ok(Self { name: name.clone(), at, holder, force })
    }

    pub(super) fn replaces_data(&self) -> bool {
        self.holder.is_some()
    }

    /// Stops the volume's tasks, replaces its contents atomically, and then records its location.
    ///
    /// The volume gets `marks`, and the backup's marks for the other targets. A copy under another name gets none.
    pub(super) async fn restore(
        &self,
        node: &BackupAccess,
        restic: &Restic,
        backup: &Backup,
        marks: Option<Marks>,
    ) -> anyhow::Result<()> {
        let cluster = node.cluster();
        let mut manifest: Manifest = restic.manifest(backup).await?;

        // Dropping the hold starts the tasks again. A hold rejects even stopped standalone containers, so it is taken
        // only if it is needed.
        let mut hold = None;
        let has_services = !users::services(&cluster.views(), &self.name).is_empty();
        if let Some(holder) = self.holder
            && is_up(&cluster.views(), &holder)
            && (has_services || holder != self.at)
        {
            hold.insert(Hold::begin(cluster, holder, [self.name.clone()].into()).await?).stopped().await?;
            // The tasks may have written their first data since the check.
            Self::check(node, &self.name, self.at, self.force).await?;
        }

        let request = VolumeRequest::Import { name: self.name.clone(), replace: self.force };
        let session = transfer::open(cluster, self.at, request).await?;
        transfer::send(session, restic.archive(backup)?, || self.check_idle(&cluster.views())).await?;
        let request = StorageRequest::Label { name: self.name.clone(), labels: manifest.labels };
        transfer::finish((cluster.task_router)(self.at).storage(request).await?).await?;
        if let Some(marks) = marks {
            manifest.marks.remove(UNMARKED);
            manifest.marks.extend(marks);
            transfer::mark(cluster, self.at, &self.name, manifest.marks).await?;
        }

        if self.holder == Some(self.at) {
            if let Some(hold) = hold {
                hold.cancel().await;
            }
            return Ok(());
        }

        self.check_idle(&cluster.views())?;
        if let Some(hold) = &mut hold {
            hold.commit().await?;
        }
        cluster.apply(Command::PlaceVolume { name: self.name.clone(), node: self.at }).await?;
        if let Some(hold) = hold {
            hold.complete().await?;
        }
        Ok(())
    }

    /// The transfer can take long enough for a lost node to return, or for another operator to move the volume.
    fn check_idle(&self, views: &Views) -> Result<(), TransferError> {
        let tasks = users::live_tasks(views, &self.name);
        if views.volumes.get(&self.name) != self.holder.as_ref()
            || tasks.iter().any(|task| service_of(views, task).is_some())
        {
            let reason = "the volume was moved or a task has started to use it meanwhile: run the command again";
            return Err(std::io::Error::other(reason).into());
        }
        Ok(())
    }
}

pub(super) async fn copy_on(node: &BackupAccess, name: &VolumeName, at: NodeId) -> anyhow::Result<StoredCopy> {
    let request = InventoryRequest { names: [name.clone()].into(), ..InventoryRequest::default() };
    let inventory = inventories::of(&node.volumes, at, request).await;
    let inventory =
        inventory.with_context(|| format!("cannot use node {}", node_name(&node.cluster().views(), &at)))?;
    Ok(inventory.volumes.get(name).cloned().unwrap_or_default())
}
