//! Restores a volume or the cluster's state on an operator's request. Nothing else starts a restore.

use anyhow::{Context, anyhow, ensure};
use shoal_api::backups::{Restore, RestoreEvent, Selection, subject};
use shoal_api::plan_table;
use shoal_cluster::intent::model::backups::BackupMark;
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::{NodeId, Views};
use shoal_engine::volumes::{Marks, users};
use tokio::sync::mpsc;
use tracing::Instrument;

use super::catalog::Backup;
use super::inspect::Opened;
use super::progress::{Progress, describe};
use super::setup::{check_ready, check_supported, volume_of};
use super::state::recovery;
use super::volume::Destination;
use super::{BackupAccess, choose, lineage};
use crate::cluster::{as_user, current_user};
use crate::describe::names::node_name;
use crate::volumes::inventories::is_up;

const CHOOSE: &str = "List the backups with `shoal backup snapshots`, and name one with --snapshot.";

const DAMAGED: &str = "If the backup is damaged, choose an earlier one with --snapshot.";

/// A restore that has passed its checks.
struct Checked {
    node: BackupAccess,
    request: Restore,
    source: Opened,
    backup: Backup,
    /// `None` for the cluster's state.
    destination: Option<Destination>,
}

/// Checks a request, and runs it in the background. Dropping the receiver cancels the restore.
pub async fn start(
    node: BackupAccess,
    request: Restore,
    at: Option<NodeId>,
) -> anyhow::Result<mpsc::UnboundedReceiver<RestoreEvent>> {
    let checked = Checked::new(node, request, at).await?;
    let (events, receiver) = mpsc::unbounded_channel();

    let restore = async move {
        let progress = Progress(events);
        tokio::select! {
            result = checked.run(&progress) => {
                progress.send(match result {
                    Ok(services) => RestoreEvent::Done(services),
                    Err(error) => RestoreEvent::Failed(format!("{error:#}")),
                });
            }
            () = progress.0.closed() => tracing::info!("cancelled a restore, because its client has disconnected"),
        }
    };
    tokio::spawn(as_user(current_user().unwrap_or_default(), Box::pin(restore)).in_current_span());
    Ok(receiver)
}

impl Checked {
    async fn new(node: BackupAccess, request: Restore, at: Option<NodeId>) -> anyhow::Result<Self> {
        let cluster = node.cluster();
        check_ready(cluster)?;

        let views = cluster.views();
        let mut destination = None;
        if let Some(source) = volume_of(&request.selection)? {
            let is_whole = request.services.is_empty() && request.stacks.is_empty();
            ensure!(is_whole, "services and stacks can be selected only in a backup of the cluster state");

            let name = VolumeName::new(request.name.as_deref().unwrap_or(source.as_str()))?;
            check_supported(&views, &name)?;
            let at = at.unwrap_or_else(|| choose_node(&views, &name, cluster.about.id));
            destination = Some(Destination::check(&node, &name, at, request.force).await?);
        } else {
            ensure!(at.is_none() && request.name.is_none(), "a node and a name can be given only for a volume");
        }

        let source = Opened::of(&node, &request.selection).await?;
        let subject = subject(request.selection.volume.as_deref());
        let backup = match &request.snapshot {
            Some(prefix) => source.catalog.find(prefix)?,
            None => source
                .catalog
                .newest_for(&node.cluster_id())
                .map_err(|error| anyhow!("cannot tell which backup of {subject} is the newest: {error}\n{CHOOSE}"))?
                .with_context(|| format!("{} has no complete backup of {subject}", source.target.location()))?,
        };
        Ok(Self { backup: backup.clone(), destination, node, request, source })
    }

    /// Returns the services that should start.
    async fn run(&self, progress: &Progress) -> anyhow::Result<Vec<String>> {
        let Some(destination) = &self.destination else {
            return recovery::run(&self.node, &self.source, &self.backup, &self.request, progress).await;
        };

        let Destination { name, at, .. } = destination;
        let node = node_name(&self.node.cluster().views(), at);
        if self.request.is_dry_run {
            self.show_plan(destination, &node, progress);
            return Ok(Vec::new());
        }

        progress.begin(&format!("volume {name} on node {node}"), &self.backup);
        let restored = self.restore_volume(destination, progress).await;
        restored
            .inspect_err(|_| self.source.restic.discard_cache())
            .map_err(|error| anyhow!("{error:#}\n{DAMAGED}"))?;
        progress.step(format!("Restored volume {name}"));

        let views = self.node.cluster().views();
        let mut starting = Vec::new();
        for service in users::services(&views, name) {
            let user = &service.spec.name;
            if let Some((other, _)) = companions(&views, service, name).iter().find(|(_, holder)| holder != at) {
                progress.warn(format!("service {user} also needs volume {other}: restore it on node {node} too"));
            } else if !is_suitable(&views, service, at) {
                progress.warn(format!("service {user} cannot run on node {node}: check its constraints"));
            } else if !service.spec.mode.is_job() {
                starting.push(user.to_string());
            }
        }
        Ok(starting)
    }

    fn show_plan(&self, destination: &Destination, node: &str, progress: &Progress) {
        let action = if destination.replaces_data() { "update" } else { "create" };
        let note = format!("on node {node}, from {}", describe(&self.backup));
        progress.step(plan_table::line(action, "volume", destination.name.as_str(), &note));

        for service in users::services(&self.node.cluster().views(), &destination.name) {
            progress.step(plan_table::line(
                "update",
                "service",
                service.spec.name.as_str(),
                "stops during the restore",
            ));
        }
    }

    /// Restores a volume. The operator has thereby chosen between the branches of its backups.
    async fn restore_volume(&self, destination: &Destination, progress: &Progress) -> anyhow::Result<()> {
        let Opened { target, restic, catalog, schedule } = &self.source;
        let backup = &self.backup;
        if self.request.selection.volume.as_deref() != Some(destination.name.as_str()) {
            return destination.restore(&self.node, restic, backup, None).await;
        }

        // Older data continues in a new branch in every target, so that the retention keeps the newer backups.
        let successor = (catalog.tip_of(backup) != backup).then(lineage::random_name);
        let mut marks = Marks::from([(target.name.to_string(), backup.mark().clone())]);
        let mut others = Vec::new();
        if let Some(branch) = &successor {
            let views = self.node.cluster().views();
            let schedules = views.backups.schedules.iter().map(|schedule| &schedule.spec);
            let specs = schedules.filter(|spec| spec.volume.as_ref() == Some(&destination.name));
            others.extend(specs.map(|spec| spec.target.to_string()).filter(|name| name != target.name.as_str()));

            let names = others.iter().cloned().chain([target.name.to_string()]);
            marks.extend(names.map(|name| (name, BackupMark { branch: branch.clone(), ..BackupMark::default() })));
        }
        destination.restore(&self.node, restic, backup, Some(marks)).await?;

        // A cluster without a schedule may be a drill, which must not write to the repository.
        let mut results = Vec::new();
        if schedule.is_some() {
            results.push(choose::record(&self.node, restic, catalog, backup, successor.as_deref(), *schedule).await);
        }
        for name in &others {
            results.push(self.follow_in(name, successor.as_deref()).await);
        }

        let name = &destination.name;
        for error in results.into_iter().filter_map(Result::err) {
            progress.warn(format!("run `shoal backup choose {name}` after the next backup: {error:#}"));
        }
        if !others.is_empty() {
            let others = others.join(", ");
            progress
                .warn(format!("the newest backup in {others} has the replaced data: run `shoal backup run {name}`"));
        }
        Ok(())
    }

    /// Records in another target that the volume continues in a new branch.
    async fn follow_in(&self, target: &str, successor: Option<&str>) -> anyhow::Result<()> {
        let selection = Selection { target: Some(target.to_owned()), ..self.request.selection.clone() };
        let Opened { restic, catalog, schedule, .. } = Opened::of(&self.node, &selection).await?;
        let Some(newest) = catalog.newest(None)? else { return Ok(()) };
        choose::record(&self.node, &restic, &catalog, newest, successor, schedule).await
    }
}

/// Prefers the volume's own node, then the node of a volume that is mounted with it, and then a node that suits its
/// services.
fn choose_node(views: &Views, name: &VolumeName, own: NodeId) -> NodeId {
    let services = users::services(views, name);
    let neighbours = services.iter().flat_map(|service| companions(views, service, name)).map(|(_, node)| node);
    let mut tied = views.volumes.get(name).copied().into_iter().chain(neighbours);
    if let Some(node) = tied.find(|node| is_up(views, node)) {
        return node;
    }

    let active = views.inputs.nodes.iter().filter(|node| node.active && is_up(views, &node.id)).map(|node| node.id);
    let suitable = active.filter(|node| services.iter().all(|service| is_suitable(views, service, node)));
    suitable.min_by_key(|node| *node != own).unwrap_or(own)
}

/// Returns the other volumes of the first slot that mounts a volume, each with its node.
fn companions(views: &Views, service: &Service, name: &VolumeName) -> Vec<(VolumeName, NodeId)> {
    let container = &service.spec.task.container;
    let mut slots = 1..=service.spec.replicas.max(1);
    let slot = slots.find(|slot| container.volumes_of_slot(*slot).any(|mounted| mounted == *name));

    let others = slot.into_iter().flat_map(|slot| container.volumes_of_slot(slot)).filter(|other| other != name);
    others.filter_map(|other| views.volumes.get(&other).map(|node| (other, *node))).collect()
}

fn is_suitable(views: &Views, service: &Service, node: &NodeId) -> bool {
    let spec = service.in_force(views.verdict(&service.id).is_back());
    views.inputs.nodes.iter().find(|input| input.id == *node && input.active).is_some_and(|input| {
        input.runs(&spec.placement.platforms) && spec.placement.constraints.iter().all(|one| input.meets(one))
    })
}
