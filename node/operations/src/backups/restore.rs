//! Restores a volume or the cluster's state on an operator's request. Nothing else starts a restore.

use anyhow::{Context, ensure};
use shoal_api::backups::{Restore, RestoreEvent, subject};
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::{NodeId, Views};
use shoal_engine::volumes::users;
use tokio::sync::mpsc;
use tracing::Instrument;

use super::BackupAccess;
use super::catalog::Backup;
use super::progress::Progress;
use super::setup::{check_ready, check_supported, volume_of};
use super::state::recovery;
use super::target::Target;
use super::volume::Destination;
use crate::cluster::{as_user, current_user};
use crate::describe::names::node_name;
use crate::volumes::inventories::is_up;

/// A restore that has passed its checks.
struct Checked {
    node: BackupAccess,
    request: Restore,
    target: Target,
    backup: Backup,
    /// A backup that the operator may have meant, because the newest one can be of an empty replacement.
    alternative: Option<Backup>,
    /// The name under which the volume was backed up, and its destination.
    volume: Option<(VolumeName, Destination)>,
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
        let source = volume_of(&request.selection)?;
        let target = Target::select(cluster, &views, request.selection.target.as_deref(), source.as_ref())?;
        let mut destination = None;
        if let Some(source) = &source {
            let name = VolumeName::new(request.name.as_deref().unwrap_or(source.as_str()))?;
            check_supported(&views, &name)?;
            let at = at.unwrap_or_else(|| choose_node(&views, &name, cluster.about.id));
            destination = Some(Destination::check(&node, &name, at, request.force).await?);
        } else {
            ensure!(at.is_none() && request.name.is_none(), "a node and a name can be given only for a volume");
        }

        let subject = subject(request.selection.volume.as_deref());
        let catalog = target.repository(source.as_ref()).catalog().await;
        let catalog = catalog.with_context(|| format!("cannot list the backups of {subject}"))?;
        let backup = match &request.snapshot {
            Some(prefix) => catalog.find(prefix)?,
            None => catalog
                .newest(&node.cluster_id())
                .with_context(|| format!("{} has no complete backup of {subject}", target.location()))?,
        };
        let alternative =
            if request.snapshot.is_some() { None } else { catalog.newest_unrelated(&backup.origin).cloned() };
        Ok(Self { backup: backup.clone(), alternative, volume: source.zip(destination), node, request, target })
    }

    /// Returns the services that should start.
    async fn run(&self, progress: &Progress) -> anyhow::Result<Vec<String>> {
        if let Some(other) = &self.alternative {
            let is_same_cluster = other.origin.cluster == self.backup.origin.cluster;
            let source = if is_same_cluster { "an earlier volume with this name" } else { "another cluster" };
            progress.warn(format!(
                "the repository also has backups from {source}: to restore the last of them, use --snapshot {}",
                other.short_id()
            ));
        }

        let Some((source, destination)) = &self.volume else {
            progress.begin(&subject(None), &self.backup);
            return recovery::run(&self.node, &self.target, &self.backup, &self.request, progress).await;
        };

        let Destination { name, at, .. } = destination;
        let node = node_name(&self.node.cluster().views(), at);
        progress.begin(&format!("volume {name} on node {node}"), &self.backup);
        destination.restore(&self.node, &self.target.repository(Some(source)), &self.backup).await?;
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
