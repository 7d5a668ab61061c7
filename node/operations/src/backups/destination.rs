//! Checks whether a node can take a backup of a volume, and replaces the volume with it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use futures::future::join_all;
use shoal_api::units::size;
use shoal_cluster::intent::model::backups::{BackupMark, FORMAT_WITH_COVERAGE};
use shoal_cluster::intent::model::home::Home;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::{Command, NodeId, Views};
use shoal_engine::tasks::{StorageRequest, VolumeRequest};
use shoal_engine::volumes::exchange::ImportGroup;
use shoal_engine::volumes::host_directory::HostDirectory;
use shoal_engine::volumes::inventory::{Inventory, InventoryRequest, StoredCopy};
use shoal_engine::volumes::{IMPORTED, Marks, UNMARKED, users};
use shoal_sys::random::random;

use super::catalog::Backup;
use super::choice::Fork;
use super::history::{Chosen, Opened};
use super::progress::Progress;
use super::volume::Manifest;
use super::{BackupAccess, choose, lineage};
use crate::describe::names::{node_name, service_of};
use crate::volumes::hold::Hold;
use crate::volumes::homes;
use crate::volumes::inventories::{self, is_up};
use crate::volumes::transfer::{self, Staged};

pub(super) const OWN_MOUNT: &str = "is a mount point, which a restore cannot replace: restore it with --name, and copy \
                                    the files";
const DAMAGED: &str = "If the backup is damaged, choose another one with --snapshot or --from.";
/// A restore leaves a tenth of its size free for other writers, but no more than this.
const MARGIN_BYTES_MAX: u64 = 1 << 30;
/// How long, and how often, a restore looks for the report that the tasks have stopped.
const REPORT_MAX: Duration = Duration::from_secs(15);
const REPORT_INTERVAL: Duration = Duration::from_millis(50);

/// A volume that may be replaced by a backup.
pub(super) struct Destination {
    pub(super) name: VolumeName,
    pub(super) at: NodeId,
    /// The volume's node at the time of the check.
    holder: Option<NodeId>,
    /// The reason why the restore needs `--force`.
    pub(super) risk: Option<String>,
    force: bool,
    /// `None` if it does not show whether a backup fits. The node always watches its free space.
    free_bytes: Option<u64>,
    /// `None` for a volume.
    directory: Option<HostDirectory>,
}

/// A backup, and the volume that it replaces.
pub(super) struct Replacement {
    pub(super) destination: Destination,
    pub(super) chosen: Chosen,
    /// Whether this cluster will get schedules for the volume. Any other cluster may be a drill, which must not write
    /// to a repository.
    pub(super) gets_schedules: bool,
}

/// The place in one target from which the backups of a restored volume continue.
struct Continuation<'a> {
    opened: &'a Opened,
    /// A backup in the branch that the volume continues or leaves.
    backup: &'a Backup,
    new_branch: Option<String>,
}

impl Destination {
    /// Checks that the node `at` can take the volume.
    pub(super) async fn check(node: &BackupAccess, name: &VolumeName, at: NodeId, force: bool) -> anyhow::Result<Self> {
        let views = node.cluster().views();
        let place = node_name(&views, &at);
        let mut inventory = inventory_on(node, name, at).await?;
        let copy = inventory.volumes.remove(name).unwrap_or_default();
        ensure!(
            !copy.is_local,
            "node {place} has a local volume {name}, which is not the cluster's volume: use --node or --name"
        );
        ensure!(!copy.has_own_mount, "volume {name} on node {place} {OWN_MOUNT}");
        ensure!(!copy.is_in_use, "a standalone container on node {place} uses volume {name}: stop it first");

        let holder = views.volumes.get(name).copied();
        let mut risk = node.cluster().staleness().map(|why| format!("{why}, and volume {name} may have newer data"));
        if let Some(holder) = holder.filter(|holder| !views.removed.contains_key(holder)) {
            let place = format!("volume {name} is on node {}", node_name(&views, &holder));
            if is_up(&views, &holder) {
                let current = if holder == at { copy.clone() } else { copy_on(node, name, holder).await? };
                ensure!(
                    holder == at || current.containers == 0,
                    "{place}, where a standalone container refers to it: remove the container first"
                );
                risk = risk.or(current.has_contents.then(|| format!("{place} and may have newer data")));
            } else {
                risk = risk.or(Some(format!("{place}, which is not up and may have newer data")));
            }
        }
        risk = risk.or(copy.has_contents.then(|| format!("node {place} has a copy of volume {name}")));

        let risk = if force { None } else { risk };
        let free_bytes = if inventory.may_compress { None } else { inventory.free_bytes };
        Ok(Self { name: name.clone(), at, holder, risk, force, free_bytes, directory: None })
    }

    /// Checks that the node `at` can take the files of a home. Its directory there must be empty or missing.
    pub(super) async fn check_home(node: &BackupAccess, home: &Home, at: NodeId, force: bool) -> anyhow::Result<Self> {
        let views = node.cluster().views();
        let name = home.name();
        let holder = views.claims().node_of(&name);

        // No hold keeps a task away from a host path, so nothing may be waiting to start on it.
        for (other, (on, _)) in views.homes.iter().filter(|(_, (_, other))| other.overlaps(home)) {
            if (*on == at || (Some(*on) == holder && is_up(&views, on)))
                && let Some(user) = homes::user(&views, other).map(|service| &service.spec)
            {
                let is_stopped = user.replicas == 0 || user.mode.is_job();
                ensure!(is_stopped, "{} is in use: run `shoal service scale {}=0` first", home.path, user.name);
            }
        }

        // The node checks the directory when the import begins.
        let directory = HostDirectory { home: name.clone(), path: home.path.clone().into() };
        transfer::open(node.cluster(), at, VolumeRequest::ImportDirectory(directory.clone())).await?;

        let mut risk = None;
        if let Some(holder) = holder
            && !force
            && holder != at
            && views.member(&holder).is_some()
            && !views.removed.contains_key(&holder)
        {
            risk = Some(format!("node {} may have newer data in {}", node_name(&views, &holder), home.path));
        }
        Ok(Self { name, at, holder, risk, force, free_bytes: None, directory: Some(directory) })
    }

    /// Fails if the restore needs `--force`.
    pub(super) fn check_allowed(&self) -> anyhow::Result<()> {
        let Some(risk) = &self.risk else { return Ok(()) };
        bail!("{risk}: use --force to replace it, or --name to restore the backup as another volume")
    }

    /// Fails unless the node has room for a backup. `planned` has the bytes that each node gets from the same command.
    pub(super) fn check_space(
        &self,
        views: &Views,
        backup: &Backup,
        planned: &mut BTreeMap<NodeId, u64>,
    ) -> anyhow::Result<()> {
        let bytes = planned.get(&self.at).map_or(backup.bytes, |earlier| earlier.saturating_add(backup.bytes));
        let needed = bytes.saturating_add((bytes / 10).min(MARGIN_BYTES_MAX));
        if let Some(free) = self.free_bytes.filter(|free| *free < needed) {
            bail!(
                "node {} needs {} for the download of volume {}, but has only {}: free some space, or use --node",
                node_name(views, &self.at),
                size(needed),
                self.name,
                size(free)
            );
        }
        planned.insert(self.at, bytes);
        Ok(())
    }

    pub(super) fn replaces_data(&self) -> bool {
        self.holder.is_some()
    }

    /// Returns the request that imports this volume as one of `all`. `id` identifies the restore.
    fn import(&self, views: &Views, id: [u8; 16], all: &[Replacement]) -> VolumeRequest {
        if let Some(directory) = &self.directory {
            return VolumeRequest::ImportDirectory(directory.clone());
        }

        let others = all.iter().map(|volume| &volume.destination);
        let size = others.filter(|other| other.at == self.at && other.directory.is_none()).count();
        let name = self.name.clone();
        // A node of the previous release replaces one volume after the other.
        if size == 1 || views.upgrade.in_force < FORMAT_WITH_COVERAGE {
            VolumeRequest::Import { name, replace: self.force }
        } else {
            VolumeRequest::ImportTogether { name, replace: self.force, group: ImportGroup { id, size } }
        }
    }

    /// Begins to stop the volume's tasks. Dropping the hold starts them again.
    async fn hold(&self, node: &BackupAccess) -> anyhow::Result<Option<Hold>> {
        let views = node.cluster().views();
        let Some(holder) = self.holder.filter(|holder| is_up(&views, holder)) else { return Ok(None) };
        if self.directory.is_some() || (holder == self.at && users::services(&views, &self.name).is_empty()) {
            return Ok(None);
        }

        let names = [self.name.clone()].into();
        let request = if holder == self.at { StorageRequest::HoldInPlace(names) } else { StorageRequest::Hold(names) };
        Ok(Some(Hold::begin(node.cluster(), holder, request).await?))
    }

    /// The download can take long enough for a lost node to return, or for another operator to move the volume.
    ///
    /// This waits, because a node confirms a hold before its report of the stopped tasks arrives here.
    async fn check_idle(&self, node: &BackupAccess) -> anyhow::Result<()> {
        if self.directory.is_some() {
            return Ok(());
        }

        let is_idle = |views: &Views| {
            let tasks = users::live_tasks(views, &self.name);
            views.volumes.get(&self.name) == self.holder.as_ref()
                && tasks.iter().all(|task| service_of(views, task).is_none())
        };

        let deadline = Instant::now() + REPORT_MAX;
        while !is_idle(&node.cluster().views()) {
            ensure!(
                Instant::now() < deadline,
                "the volume was moved or a task has started to use it meanwhile: run the command again"
            );
            tokio::time::sleep(REPORT_INTERVAL).await;
        }
        Ok(())
    }

    /// Records the volume's location, and lets its tasks start.
    async fn release(&self, node: &BackupAccess, mut hold: Option<Hold>) -> anyhow::Result<()> {
        if self.holder == Some(self.at) && self.directory.is_none() {
            if let Some(hold) = hold {
                hold.cancel().await;
            }
            return Ok(());
        }

        self.check_idle(node).await?;
        if let Some(hold) = &mut hold {
            hold.commit().await?;
        }
        node.cluster().apply(Command::PlaceVolume { name: self.name.clone(), node: self.at }).await?;
        if let Some(hold) = hold {
            hold.complete().await?;
        }
        Ok(())
    }
}

/// Downloads the backups while the tasks run. It then stops the tasks once, and replaces the volumes of each
/// node in one step.
pub(super) async fn replace(node: &BackupAccess, volumes: &[Replacement], progress: &Progress) -> anyhow::Result<()> {
    let cluster = node.cluster();
    let mut downloads = Vec::new();
    let id = random();
    for volume in volumes {
        let request = volume.destination.import(&cluster.views(), id, volumes);
        downloads.push(volume.download(node, request, progress).await?);
    }

    let mut holds = Vec::new();
    for volume in volumes {
        holds.push(volume.destination.hold(node).await?);
    }
    for (Replacement { destination, .. }, hold) in volumes.iter().zip(&mut holds) {
        if let Some(hold) = hold {
            hold.stopped().await?;
        }
        // The tasks may have written their first data since the check.
        if !destination.force && destination.directory.is_none() {
            Destination::check(node, &destination.name, destination.at, false).await?.check_allowed()?;
        }
        destination.check_idle(node).await?;
    }

    // A task must not start with only some of its volumes replaced, so the client can no longer cancel.
    let _uninterrupted = progress.uninterrupted.lock().await;
    let (staged, manifests): (Vec<Staged>, Vec<Manifest>) = downloads.into_iter().unzip();
    let results = join_all(staged.into_iter().map(Staged::commit)).await;
    let errors: Vec<String> = results.into_iter().filter_map(Result::err).map(|error| error.to_string()).collect();
    ensure!(errors.is_empty(), "{}", errors.join("; "));

    let mut choices = Vec::new();
    for (volume, manifest) in volumes.iter().zip(manifests) {
        let Destination { name, at, directory, .. } = &volume.destination;
        let request = StorageRequest::Label { name: name.clone(), labels: manifest.labels };
        transfer::finish((cluster.task_router)(*at).storage(request).await?).await?;
        // A copy under another name has no history.
        if volume.chosen.history.volume.as_ref() == Some(name) {
            let (marks, continuations) = volume.continuations(manifest.marks);
            let request = match directory.clone() {
                Some(directory) => StorageRequest::MarkDirectory { directory, marks },
                None => StorageRequest::Mark { name: name.clone(), marks },
            };
            transfer::finish((cluster.task_router)(*at).storage(request).await?).await?;
            choices.extend(continuations.into_iter().map(|continuation| (volume, continuation)));
        }
    }

    for (volume, hold) in volumes.iter().zip(holds) {
        volume.destination.release(node, hold).await?;
    }
    for (volume, continuation) in choices {
        volume.record(node, continuation, progress).await;
    }
    Ok(())
}

impl Replacement {
    async fn download(
        &self,
        node: &BackupAccess,
        request: VolumeRequest,
        progress: &Progress,
    ) -> anyhow::Result<(Staged, Manifest)> {
        let Destination { name, at, .. } = &self.destination;
        let place = node_name(&node.cluster().views(), at);
        progress.step(format!("Restoring volume {name} on node {place} from {}", self.chosen.describe()));

        let restic = &self.chosen.source().restic;
        let backup = &self.chosen.found.backup;
        let manifest = restic.manifest(backup).await.map_err(|error| anyhow::anyhow!("{error:#}\n{DAMAGED}"))?;
        let session = transfer::open(node.cluster(), *at, request).await?;

        let staged = transfer::stage(session, restic.archive(backup)?).await.inspect_err(|_| restic.discard_cache());
        Ok((staged.map_err(|error| anyhow::anyhow!("{error}\n{DAMAGED}"))?, manifest))
    }

    /// Returns the marks of the restored volume, given those in the manifest.
    ///
    /// In a target that has newer or other data, the volume starts a branch, so that the retention keeps those
    /// backups.
    fn continuations(&self, saved: Marks) -> (Marks, Vec<Continuation<'_>>) {
        let Chosen { history, found } = &self.chosen;
        let restored = &found.backup;
        let mut marks = saved.clone();
        marks.remove(UNMARKED);
        marks.remove(IMPORTED);

        let mut continuations = Vec::new();
        for opened in &history.opened {
            let catalog = &opened.catalog;
            let target = opened.target.name.as_str();
            let open = catalog.open_tips();
            let included =
                catalog.tips().filter_map(|tip| Some((lineage::descent(restored, &saved, tip, target)?, tip)));
            let included = included.max_by_key(|(descent, tip)| (*descent, open.contains(tip))).map(|(_, tip)| tip);

            let same = catalog.with_token(found.token());
            let Some(backup) = same.or(included).or(open.first().copied()) else { continue };
            let continues = included == Some(backup) && catalog.tip_of(backup) == backup;
            let new_branch = (!continues).then(lineage::random_name);

            marks.insert(target.to_owned(), new_branch.clone().map_or_else(|| backup.mark().clone(), start_of));
            continuations.push(Continuation { opened, backup, new_branch });
        }

        if self.chosen.source().catalog.tip_of(restored) != restored {
            for (target, _) in &history.unread {
                marks.insert(target.name.to_string(), start_of(lineage::random_name()));
            }
        }
        (marks, continuations)
    }

    /// Stores in a target that the operator has chosen the restored data.
    async fn record(&self, node: &BackupAccess, continuation: Continuation<'_>, progress: &Progress) {
        let Continuation { opened, backup, new_branch } = continuation;
        let fork = new_branch.as_deref().map(|branch| Fork { branch, restored: &self.chosen.found.backup });
        if (opened.schedule.is_some() || self.gets_schedules)
            && let Err(error) = choose::record(node, opened, backup, fork).await
        {
            let arguments = format!("--target {} {}", opened.target.name, self.destination.name);
            progress.warn(format!("run `shoal backup choose {arguments}` after the next backup: {error:#}"));
        }
    }
}

/// Returns the mark of data whose next backup starts a branch with this name.
fn start_of(branch: String) -> BackupMark {
    BackupMark { branch, ..BackupMark::default() }
}

/// Keeps the node of a volume from completing or removing its backups until the result is dropped.
pub(super) async fn suspend_backups(node: &BackupAccess, name: &VolumeName) -> anyhow::Result<Option<Hold>> {
    let views = node.cluster().views();
    let holder = views.claims().node_of(name).filter(|holder| is_up(&views, holder));
    let Some(holder) = holder else { return Ok(None) };

    let mut hold = Hold::begin(node.cluster(), holder, StorageRequest::SuspendBackups([name.clone()].into())).await?;
    hold.stopped().await?;
    Ok(Some(hold))
}

pub(super) async fn copy_on(node: &BackupAccess, name: &VolumeName, at: NodeId) -> anyhow::Result<StoredCopy> {
    Ok(inventory_on(node, name, at).await?.volumes.remove(name).unwrap_or_default())
}

async fn inventory_on(node: &BackupAccess, name: &VolumeName, at: NodeId) -> anyhow::Result<Inventory> {
    let request = InventoryRequest { names: [name.clone()].into(), ..InventoryRequest::default() };
    let inventory = inventories::of(&node.volumes, at, request).await;
    inventory.with_context(|| format!("cannot use node {}", node_name(&node.cluster().views(), &at)))
}
