//! Restores volumes or the cluster's state on an operator's request. Nothing else starts a restore.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, anyhow, bail, ensure};
use shoal_api::backups::{Restore, RestoreEvent, subject};
use shoal_api::plan_table;
use shoal_cluster::intent::model::service::anonymous::owner;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::intent::model::service::{Service, ServiceSpec};
use shoal_cluster::plan::placement::NodeInput;
use shoal_cluster::{NodeId, Views};
use shoal_engine::volumes::users;
use tokio::sync::mpsc;
use tracing::Instrument;

use super::destination::{self, Destination, Replacement};
use super::groups::Groups;
use super::history::{self, Chosen, History};
use super::progress::Progress;
use super::setup::check_ready;
use super::state::recovery;
use super::target::{NO_TARGET, Target};
use super::{BackupAccess, coverage};
use crate::cluster::{as_user, current_user};
use crate::describe::names::node_name;
use crate::volumes::hold::Hold;
use crate::volumes::inventories::is_up;
use crate::volumes::{anonymous, homes};

const CHOOSE: &str = "List the backups with `shoal backup snapshots`, and name one with --snapshot.";
/// The maximum number of volumes in one restore.
const VOLUMES_MAX: usize = 32;

/// A restore that has passed its checks.
enum Checked {
    State(Box<Chosen>),
    /// The holds suspend the backups of the volumes.
    Volumes {
        volumes: Vec<Replacement>,
        suspended: Vec<Hold>,
    },
}

/// Checks a request, and runs it in the background. Dropping the receiver cancels the restore.
pub async fn start(
    node: BackupAccess,
    request: Restore,
    at: Option<NodeId>,
) -> anyhow::Result<mpsc::UnboundedReceiver<RestoreEvent>> {
    check_ready(node.cluster())?;
    let (events, receiver) = mpsc::unbounded_channel();
    let progress = Progress::new(events);

    let checked = match &request.selection.volume {
        Some(names) => Box::pin(check_volumes(&node, &request, names, at, &progress)).await?,
        None => {
            ensure!(at.is_none() && request.name.is_none(), "a node and a name can be given only for a volume");
            Checked::State(Box::new(choose(&node, &request, None, None, &progress).await?))
        }
    };

    let restore = async move {
        tokio::select! {
            result = run(&node, &request, checked, &progress) => {
                progress.send(match result {
                    Ok(services) => RestoreEvent::Done(services),
                    Err(error) => RestoreEvent::Failed(format!("{error:#}")),
                });
            }
            () = progress.cancelled() => tracing::info!("cancelled a restore, because its client has disconnected"),
        }
    };
    tokio::spawn(as_user(current_user().unwrap_or_default(), Box::pin(restore)).in_current_span());
    Ok(receiver)
}

async fn check_volumes(
    node: &BackupAccess,
    request: &Restore,
    names: &str,
    at: Option<NodeId>,
    progress: &Progress,
) -> anyhow::Result<Checked> {
    let is_whole = request.services.is_empty() && request.stacks.is_empty();
    ensure!(is_whole, "services and stacks can be selected only in a backup of the cluster state");
    let sources = names.split(',').map(VolumeName::new).collect::<Result<Vec<_>, _>>()?;
    let distinct: BTreeSet<&VolumeName> = sources.iter().collect();
    ensure!(distinct.len() == sources.len(), "a volume is named twice");
    ensure!(sources.len() <= VOLUMES_MAX, "one command can restore at most {VOLUMES_MAX} volumes");
    ensure!(request.name.is_none() || sources.len() == 1, "--name can be given only for a single volume");

    let views = node.cluster().views();
    let mut destinations = Vec::new();
    for source in &sources {
        let name = VolumeName::new(request.name.as_deref().unwrap_or(source.as_str()))?;
        coverage::check_supported(&views, &name)?;
        if request.name.is_none()
            && let Some(advice) = advice_for_successor(&views, source)
        {
            bail!(advice);
        }
        let at = at.unwrap_or_else(|| choose_node(&views, &name, node.cluster().about.id));
        let destination = match views.homes.get(&name) {
            Some((_, home)) => Destination::check_home(node, home, at, request.force).await?,
            None => Destination::check(node, &name, at, request.force).await?,
        };
        if !request.is_dry_run {
            destination.check_allowed()?;
        }
        destinations.push(destination);
    }

    // This comes before the listing, so that the list stays true until the restore has ended.
    let mut suspended = Vec::new();
    if !request.is_dry_run {
        for source in distinct {
            suspended.extend(destination::suspend_backups(node, source).await?);
        }
    }

    let mut backups: Vec<(VolumeName, Chosen)> = Vec::new();
    for source in sources {
        // The ID of a snapshot names a backup of the first volume, and the other volumes get the same instant.
        let first = backups.first().filter(|_| request.snapshot.is_some()).map(|(_, first)| first.found.token());
        let chosen = choose(node, request, Some(&source), first, progress).await?;
        backups.push((source, chosen));
    }
    history::align(&mut backups, request.selection.target.as_deref(), &Groups::of(&views), progress);

    let mut volumes = Vec::new();
    let mut planned = BTreeMap::new();
    for (destination, (_, chosen)) in destinations.into_iter().zip(backups) {
        destination.check_space(&views, &chosen.found.backup, &mut planned)?;
        let gets_schedules = coverage::covers(&views, &destination.name);
        volumes.push(Replacement { destination, chosen, gets_schedules });
    }
    Ok(Checked::Volumes { volumes, suspended })
}

/// Says how to restore an anonymous volume whose service was created again, and so mounts a volume with another name.
pub(super) fn advice_for_successor(views: &Views, name: &VolumeName) -> Option<String> {
    let successor = anonymous::successor(views, name)?;
    Some(format!(
        "the service of anonymous volume {name} was created again, and mounts {successor} instead: run `shoal backup \
         restore --force --name {successor} {name}`"
    ))
}

/// Reads all targets, and finds the backup of the capture `token`, or else the backup that the operator has asked for.
async fn choose(
    node: &BackupAccess,
    request: &Restore,
    volume: Option<&VolumeName>,
    token: Option<&str>,
    progress: &Progress,
) -> anyhow::Result<Chosen> {
    let named = request.selection.target.as_deref();
    let views = node.cluster().views();
    ensure!(!views.backups.targets.is_empty(), NO_TARGET);
    if named.is_some() {
        Target::select(node.cluster(), &views, named, None)?;
    }

    let mut history = History::read(node, Target::all(node.cluster(), &views)?, volume.cloned()).await;
    history.check_read(named)?;
    history.warn_about_unread(progress, |target| {
        views.backups.schedules.iter().any(|one| one.spec.volume.as_ref() == volume && one.spec.target == target.name)
    });

    let subject = subject(volume.map(VolumeName::as_str));
    if let Some(token) = token {
        let found = history.find_capture(token, named);
        let found = found.with_context(|| format!("{subject} has no backup of that instant: restore it separately"))?;
        return Ok(Chosen { history, found });
    }
    if let Some(prefix) = &request.snapshot {
        return Ok(Chosen { found: history.find(prefix, named)?, history });
    }

    let own = node.cluster_id();
    let found = history.newest(named, &own, &own).await;
    let found =
        found.map_err(|error| anyhow!("cannot tell which backup of {subject} is the newest: {error:#}\n{CHOOSE}"))?;
    let found = found.with_context(|| format!("{subject} has no complete backup: run `shoal backup target ls`"))?;

    if named.is_some()
        && let Ok(Some(newest)) = history.newest(None, &own, &own).await
        && newest.token() != found.token()
    {
        progress.warn(format!("{subject} has the newer {}: leave out --from to restore it", history.describe(&newest)));
    }
    Ok(Chosen { history, found })
}

/// Returns the services that should start.
async fn run(
    node: &BackupAccess,
    request: &Restore,
    checked: Checked,
    progress: &Progress,
) -> anyhow::Result<Vec<String>> {
    let (volumes, _suspended) = match checked {
        Checked::State(chosen) => return recovery::run(node, *chosen, request, progress).await,
        Checked::Volumes { volumes, suspended } => (volumes, suspended),
    };
    let volumes = volumes.as_slice();

    let views = node.cluster().views();
    let starting = check_services(&views, volumes, progress);
    if request.is_dry_run {
        show_plan(&views, volumes, progress);
        return Ok(Vec::new());
    }

    destination::replace(node, volumes, progress).await?;
    for volume in volumes {
        progress.step(format!("Restored volume {}", volume.destination.name));
    }
    Ok(starting)
}

/// Warns about the services that would not start or would get mixed data. Returns the services that should start.
fn check_services(views: &Views, volumes: &[Replacement], progress: &Progress) -> Vec<String> {
    let groups = Groups::of(views);
    let place_of = |name: &VolumeName| {
        volumes.iter().find(|volume| volume.destination.name == *name).map(|volume| volume.destination.at)
    };

    let mut starting = BTreeSet::new();
    for Destination { name, at, .. } in volumes.iter().map(|volume| &volume.destination) {
        for other in groups.partners(name).into_iter().filter(|other| place_of(other).is_none()) {
            progress.warn(format!(
                "volume {other} keeps its data, although it is backed up together with {name}: if they must agree, as \
                 in a database, name both in one command"
            ));
        }

        if let Some((service, _)) = owner(name)
            && views.services.named(service.as_str()).is_none()
        {
            progress.warn(format!(
                "a new service {service} would not mount volume {name}: restore the service with `shoal backup restore \
                 --cluster --service {service}`"
            ));
        }

        let node = node_name(views, at);
        for service in users::services(views, name) {
            let user = &service.spec.name;
            let mut others = companions(views, service, name).into_iter();
            if let Some((other, _)) = others.find(|(other, holder)| place_of(other).unwrap_or(*holder) != *at) {
                progress.warn(match views.homes.get(&other) {
                    Some((_, home)) => format!(
                        "service {user} also needs the host path {}: copy its files to node {node}, and run `shoal \
                         volume place --force {other} {node}`",
                        home.path
                    ),
                    None => format!("service {user} also needs volume {other}: restore it on node {node} too"),
                });
            } else if !is_suitable(views, service, at) {
                progress.warn(format!("service {user} cannot run on node {node}: check its constraints"));
            } else if !service.spec.mode.is_job() {
                starting.insert(user.to_string());
            }
        }
    }
    starting.into_iter().collect()
}

fn show_plan(views: &Views, volumes: &[Replacement], progress: &Progress) {
    let mut services = BTreeSet::new();
    for Replacement { destination, chosen, .. } in volumes {
        let action = if destination.replaces_data() { "update" } else { "create" };
        let note = format!("on node {}, from {}", node_name(views, &destination.at), chosen.describe());
        progress.step(plan_table::line(action, "volume", destination.name.as_str(), &note));
        if let Some(risk) = &destination.risk {
            progress.warn(format!("{risk}, so the restore needs --force"));
        }
        services.extend(users::services(views, &destination.name).into_iter().map(|service| &service.spec.name));
    }

    for service in services {
        progress.step(plan_table::line("update", "service", service.as_str(), "restarts after the download"));
    }
}

/// Prefers the volume's own node, then the node of a volume that is mounted with it, and then a node that suits its
/// services.
fn choose_node(views: &Views, name: &VolumeName, own: NodeId) -> NodeId {
    let mut services = users::services(views, name);
    services.extend(homes::user(views, name));
    let neighbours = services.iter().flat_map(|service| companions(views, service, name)).map(|(_, node)| node);
    let mut tied = views.claims().node_of(name).into_iter().chain(neighbours);
    if let Some(node) = tied.find(|node| is_up(views, node)) {
        return node;
    }

    let active = views.inputs.nodes.iter().filter(|node| node.active && is_up(views, &node.id)).map(|node| node.id);
    let suitable = active.filter(|node| services.iter().all(|service| is_suitable(views, service, node)));
    suitable.min_by_key(|node| *node != own).unwrap_or(own)
}

/// Returns the other volumes and the homes of the first slot that mounts a volume, each with its node.
fn companions(views: &Views, service: &Service, name: &VolumeName) -> Vec<(VolumeName, NodeId)> {
    let task = &service.spec.task;
    let mut slots = 1..=service.spec.replicas.max(1);
    let named = slots.find(|slot| task.container.volumes_of_slot(*slot).any(|mounted| mounted == *name));
    let Some(slot) = named.or(service.anonymous_slot(name)) else { return Vec::new() };

    let mut others = views.claims().of_slot(service, task, slot);
    others.retain(|(other, _)| other != name);
    others
}

fn is_suitable(views: &Views, service: &Service, node: &NodeId) -> bool {
    let spec = &service.spec;
    views.inputs.nodes.iter().any(|input| input.id == *node && can_run(input, spec))
}

pub(super) fn can_run(node: &NodeInput, spec: &ServiceSpec) -> bool {
    node.active && node.runs(&spec.placement.platforms) && spec.placement.constraints.iter().all(|one| node.meets(one))
}
