//! Handles `/volumes`: this node's named volumes, the node that holds each volume, and network shares.

pub(crate) mod archive;
pub(crate) mod cluster;
mod create;
mod home;
pub(crate) mod place;
mod plugin;
pub(crate) mod relocate;
pub(crate) mod remove;

use std::collections::{BTreeMap, BTreeSet};

use axum::extract::State;
use axum::routing::{get, post};
use axum::{Json, Router};
use shoal_api::timestamp::rfc3339;
use shoal_api::volumes::{ShownVolume, VolumeList};
use shoal_cluster::Views;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::view::TaskView;
use shoal_containers::{Mount, MountSource};
use shoal_engine::events::Kind;
use shoal_engine::volumes::driver::BUILT_IN as DRIVER;
use shoal_engine::volumes::{About, Volume, VolumeError, Volumes};
use shoal_operations::access::Permissions;
use shoal_operations::cluster::ClusterAccess;
use shoal_operations::describe::waits;
use shoal_operations::volumes::{VolumeAccess, anonymous, homes};

use super::containers;
use crate::http::body::Parsed;
use crate::http::error::{ApiError, abbreviate};
use crate::http::filters::{Filters, in_map};
use crate::http::params::{Params, Segment};
use crate::http::trace;
use crate::lookup;
use crate::swarm::spec;

const FILTERS: &[&str] = &["name", "label", "driver", "dangling"];

pub(crate) fn routes() -> Router<VolumeAccess> {
    Router::new()
        .route("/volumes", get(list))
        .route("/volumes/create", post(create::create))
        .route("/volumes/prune", post(remove::prune))
        .route("/volumes/{name}", get(inspect).put(update).delete(remove::remove))
}

/// `GET /volumes`
pub(crate) async fn list(State(node): State<VolumeAccess>, params: Params) -> Result<Json<VolumeList>, ApiError> {
    let filters = Filters::read(&params, FILTERS)?;
    let dangling = filters.flag("dangling")?;
    let volumes = listed(&node).await?;
    let views = node.cluster.views();
    let used = if dangling.is_some() { used(&node).await? } else { BTreeSet::new() };
    let is_needed =
        |name: &VolumeName| used.contains(name) || anonymous::kept_for(&views, name, node.cluster.about.id).is_some();

    let mut all: BTreeMap<VolumeName, ShownVolume> =
        volumes.iter().map(|volume| (volume.name.clone(), show(&views, &node.cluster, volume))).collect();
    all.extend(plugin::list(&node));
    let names = all.keys().map(ToString::to_string).collect();
    let named = filters.matching("name", names).await?;

    let chosen = all.into_iter().filter(|(name, volume)| {
        named(name.as_str())
            && filters.any("driver", |driver| driver == volume.driver)
            && filters.labels("label", in_map(&volume.labels))
            && dangling.is_none_or(|dangling| dangling != is_needed(name))
    });

    let volumes = chosen.map(|(_, volume)| for_caller(volume)).collect();
    Ok(Json(VolumeList { volumes, warnings: Vec::new() }))
}

/// Only administrators see the options of a volume, which can include a password.
fn for_caller(mut volume: ShownVolume) -> ShownVolume {
    if !Permissions::current().is_admin() {
        volume.options.clear();
    }
    volume
}

/// `GET /volumes/{name}`
async fn inspect(State(node): State<VolumeAccess>, Segment(name): Segment) -> Result<Json<ShownVolume>, ApiError> {
    // `docker inspect` tries any argument as a volume name, and continues with other types only after a 404.
    let missing = |error: ApiError| ApiError::NotFound(error.to_string());
    let name = parse(&name).map_err(missing)?;
    find(&node, &name)
        .await?
        .or_else(|| home::find(&node.cluster.views(), &name))
        .map(for_caller)
        .map(Json)
        .ok_or_else(|| missing(not_here(&node.cluster.views(), &node.cluster, &name)))
}

/// `PUT /volumes/{name}`. As in Docker, this applies only to CSI volumes, so it rejects every volume that shoal has.
async fn update(
    State(node): State<VolumeAccess>,
    Segment(name): Segment,
    Parsed(_): Parsed<serde_json::Value>,
) -> Result<(), ApiError> {
    if node.cluster.is_waiting() {
        return Err(ApiError::NotInCluster);
    }
    node.cluster.check_manager()?;

    let name = parse(&name).map_err(|_| ApiError::not_found("volume", &name))?;
    homes::reject(&node.cluster.views(), &name)?;
    if find(&node, &name).await?.is_none() && !node.cluster.views().volumes.contains_key(&name) {
        return Err(ApiError::not_found("volume", name.as_str()));
    }
    Err(ApiError::BadRequest(format!(
        "volume {name} cannot be updated, because it is not a CSI volume: to change its node, use `shoal volume move` \
         or `shoal volume place`"
    )))
}

/// Returns a volume of this node, a share or the volume of a plugin.
async fn find(node: &VolumeAccess, name: &VolumeName) -> Result<Option<ShownVolume>, ApiError> {
    if let Some(volume) = plugin::find(node, name) {
        return Ok(Some(plugin::inspect(node, name, volume).await));
    }

    let found = blocking(node, {
        let name = name.clone();
        move |node| Ok(node.volumes.find(&name))
    });
    let found = found.await?.or_else(|| node.cluster.views().shares.contains_key(name).then(|| share(node, name)));
    Ok(found.map(|volume| show(&node.cluster.views(), &node.cluster, &volume)))
}

/// Returns `true` if this node has a local volume, and the cluster has a different volume with the same name.
fn is_namesake(node: &VolumeAccess, name: &VolumeName) -> bool {
    let views = node.cluster.views();
    let is_elsewhere = views.volumes.get(name).is_some_and(|holder| *holder != node.cluster.about.id);
    (is_elsewhere || views.shares.contains_key(name)) && node.volumes.is_local(name)
}

/// Reports a change of a volume that is not assigned to this node. The events of other volumes come from the views.
fn emit(node: &VolumeAccess, action: &str, name: &VolumeName, driver: &str) {
    node.events.local(Kind::Volume, action, name.as_str(), [("driver".to_owned(), driver.to_owned())].into());
}

/// Presents a share as a local volume, even if this node has never mounted it.
fn share(node: &VolumeAccess, name: &VolumeName) -> Volume {
    Volume { name: name.clone(), data: node.volumes.path(name.as_str()), about: About::default() }
}

/// Returns this node's volumes and all shares, sorted by name.
async fn listed(node: &VolumeAccess) -> Result<Vec<Volume>, ApiError> {
    let mut all = local(node).await?;
    all.extend(node.cluster.views().shares.keys().map(|name| share(node, name)));
    all.sort_by(|one, other| one.name.cmp(&other.name));
    all.dedup_by(|one, other| one.name == other.name);
    Ok(all)
}

fn parse(name: &str) -> Result<VolumeName, ApiError> {
    VolumeName::new(name).map_err(|error| ApiError::BadRequest(error.to_string()))
}

/// Returns the volumes in use: all named volumes that a service or a standalone container mounts, and the volumes of
/// this node's live tasks, which may run an older spec.
async fn used(node: &VolumeAccess) -> Result<BTreeSet<VolumeName>, ApiError> {
    let views = node.cluster.views();
    let mut used: BTreeSet<VolumeName> = views.specs_in_use().flat_map(|spec| spec.volumes()).collect();
    used.retain(|name| !is_namesake(node, name));
    used.extend(node.volumes.references.volumes());

    let lives = |task: &&TaskView| task.node == node.cluster.about.id && !task.report.state.is_final();
    let live: Vec<&TaskView> = views.tasks.iter().filter(lives).collect();
    for task in live {
        match containers::details(&node.cluster, task).await {
            Ok(details) => used.extend(details.spec.mounts.iter().filter_map(volume_of)),
            // The container does not exist yet or has been removed.
            Err(ApiError::NotFound(_)) => {}
            Err(error) => return Err(error),
        }
    }

    Ok(used)
}

/// Returns the named volume that a mount uses.
fn volume_of(mount: &Mount) -> Option<VolumeName> {
    match &mount.source {
        MountSource::Volume { directory, .. } => Volumes::name_at(directory),
        MountSource::Bind(_) | MountSource::BindSlave(_) | MountSource::Tmpfs { .. } => None,
    }
}

async fn local(node: &VolumeAccess) -> Result<Vec<Volume>, ApiError> {
    blocking(node, |node| Ok(node.volumes.list())).await
}

async fn blocking<T: Send + 'static>(
    node: &VolumeAccess,
    work: impl FnOnce(&VolumeAccess) -> Result<T, VolumeError> + Send + 'static,
) -> Result<T, ApiError> {
    let node = node.clone();
    let done = trace::spawn_blocking(move || work(&node)).await;
    Ok(done.map_err(|error| ApiError::internal(&error))??)
}

impl From<VolumeError> for ApiError {
    fn from(error: VolumeError) -> Self {
        match error {
            VolumeError::Io { .. } => Self::internal(&error),
            VolumeError::TooLarge => Self::BadRequest(error.to_string()),
            VolumeError::TooMany | VolumeError::Missing { .. } | VolumeError::Conflict(_) => {
                Self::Conflict(error.to_string())
            }
            VolumeError::Plugin(error) => plugin::failed(error),
        }
    }
}

fn not_here(views: &Views, cluster: &ClusterAccess, name: &VolumeName) -> ApiError {
    match views.volumes.get(name).filter(|holder| **holder != cluster.about.id) {
        Some(holder) => {
            let state = waits::state_of(views, holder).map_or_default(|state| format!(", which {state}"));
            let holder = lookup::node_name(views, holder);
            ApiError::Conflict(format!(
                "volume {name} lives on node {holder}{state}: run the command on that node, or move the volume with \
                 `shoal volume move {name} NODE` on a manager"
            ))
        }
        None => ApiError::NotFound(format!("get {}: no such volume", abbreviate(name.as_str()))),
    }
}

fn show(views: &Views, cluster: &ClusterAccess, volume: &Volume) -> ShownVolume {
    let is_local = volume.about.is_local;
    let holder = views.volumes.get(&volume.name).filter(|holder| !is_local || **holder == cluster.about.id);
    let share = views.shares.get(&volume.name).filter(|_| !is_local);
    let options = share.or(volume.about.options.as_ref());
    let status = match holder {
        _ if share.is_some() => Some("any".to_owned()),
        Some(holder) if *holder == cluster.about.id => None,
        Some(holder) => Some(lookup::node_name(views, holder)),
        None => Some("none".to_owned()),
    };

    ShownVolume {
        name: volume.name.to_string(),
        driver: DRIVER.to_owned(),
        mountpoint: volume.data.display().to_string(),
        created_at: rfc3339(volume.about.created_ms),
        labels: volume.about.labels.clone().into_iter().collect(),
        scope: DRIVER.to_owned(),
        options: options.map_or_default(spec::show_share),
        status: status.map(|status| ("Node".to_owned(), status)).into_iter().collect(),
    }
}
