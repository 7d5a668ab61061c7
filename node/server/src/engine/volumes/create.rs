//! Handles `POST /volumes/create`, and decides whether the volume is local or belongs to the cluster.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use bollard::models::VolumeCreateRequest;
use shoal_api::labels::Place;
use shoal_api::volumes::ShownVolume;
use shoal_cluster::intent::model::service::container::{VolumeName, VolumeOptions};
use shoal_cluster::{Command, Views};
use shoal_engine::volumes::About;
use shoal_engine::volumes::driver::Driver;
use shoal_engine::volumes::local::{ANONYMOUS_LABEL, Placement, Wanted, anonymous_name};
use shoal_operations::volumes::{VolumeAccess, anonymous, homes};

use super::{DRIVER, blocking, emit, find, parse, plugin, share, show};
use crate::http::body::Parsed;
use crate::http::error::ApiError;
use crate::swarm::spec;

/// The label that Compose sets on the volumes of a project.
const PROJECT_LABEL: &str = "com.docker.compose.project";

/// `POST /volumes/create`
pub(super) async fn create(
    State(node): State<VolumeAccess>,
    Parsed(request): Parsed<VolumeCreateRequest>,
) -> Result<(StatusCode, Json<ShownVolume>), ApiError> {
    if request.cluster_volume_spec.is_some() {
        return Err(ApiError::not_supported(
            "cluster volumes (ClusterVolumeSpec)",
            "use a volume plugin or an NFS share",
        ));
    }

    let mut labels: BTreeMap<String, String> = request.labels.unwrap_or_default().into_iter().collect();
    let name = match request.name.filter(|name| !name.is_empty()) {
        Some(name) => parse(&name)?,
        None => {
            labels.insert(ANONYMOUS_LABEL.to_owned(), String::new());
            anonymous_name()
        }
    };
    About::new(labels.clone()).encode()?;
    shoal_api::labels::check(Place::Volume, name.as_str(), &labels, [])?;
    check_name(&node.cluster.views(), &name)?;

    let is_plugin = spec::names_plugin(request.driver.as_deref());
    let options = request.driver_opts;
    let has_driver = is_plugin || options.as_ref().is_some_and(|options| !options.is_empty());
    let created = if labels.contains_key(PROJECT_LABEL) || must_be_local(&node, &name, has_driver)? {
        let driver = Driver::parse(&name, &request.driver.unwrap_or_default(), options.into_iter().flatten().collect());
        create_local(&node, Wanted { name, driver: driver.map_err(ApiError::BadRequest)?, labels, owner: None }).await?
    } else if is_plugin {
        plugin::create(&node, &name, spec::accept_driver(request.driver, options)?, &labels).await?
    } else {
        plugin::reject(&node, &name)?;
        if let Some(options) = spec::share_options(options)? {
            create_share(&node, &name, options).await?;
        }
        create_directory(&node, name, labels).await?
    };
    Ok((StatusCode::CREATED, Json(created)))
}

/// Rejects the names of homes and anonymous volumes. An empty volume with such a name would take a slot off its data.
fn check_name(views: &Views, name: &VolumeName) -> Result<(), ApiError> {
    homes::reject(views, name)?;
    match anonymous::user(views, name) {
        Some((service, _)) => Err(ApiError::Conflict(format!(
            "{name} is an anonymous volume of service {}, which creates it: choose another name, or fill the volume \
             with `shoal volume import`",
            service.spec.name
        ))),
        None => Ok(()),
    }
}

/// Returns `true` if this node cannot record a volume in the cluster.
fn must_be_local(node: &VolumeAccess, name: &VolumeName, has_driver: bool) -> Result<bool, ApiError> {
    if has_driver && node.cluster.is_locked() {
        return Err(ApiError::Locked);
    }

    let has_options = node.volumes.find(name).is_some_and(|volume| volume.about.options.is_some());
    let is_separate = has_options || super::is_namesake(node, name);
    Ok(is_separate || node.cluster.is_removed() || (has_driver && node.cluster.check_manager().is_err()))
}

async fn create_local(node: &VolumeAccess, wanted: Wanted) -> Result<ShownVolume, ApiError> {
    let provided = node.volumes.provide(&wanted, Placement::new(node.cluster.about.id, node.cluster.views())).await?;
    if provided.is_new {
        emit(node, "create", &wanted.name, provided.driver.name());
    }

    // A share that only a service declares has no record of its own.
    let found = find(node, &wanted.name).await?;
    Ok(found.unwrap_or_else(|| show(&node.cluster.views(), &node.cluster, &share(node, &wanted.name))))
}

/// Creates a directory on this node. A member of a cluster also claims the volume, unless it is a share.
async fn create_directory(
    node: &VolumeAccess,
    name: VolumeName,
    labels: BTreeMap<String, String>,
) -> Result<ShownVolume, ApiError> {
    let views = node.cluster.views();
    node.volumes.check_present(&name, node.cluster.about.id, &views)?;

    let is_claimed = !node.cluster.is_waiting() && !views.shares.contains_key(&name);
    if is_claimed && views.volumes.get(&name) != Some(&node.cluster.about.id) {
        node.cluster.apply(Command::ClaimVolume(name.clone())).await?;
    }

    let is_new = node.volumes.find(&name).is_none();
    let created = blocking(node, move |node| node.volumes.ensure(&name, &labels)).await?;
    if is_new && !is_claimed {
        emit(node, "create", &created.name, DRIVER);
    }
    Ok(show(&node.cluster.views(), &node.cluster, &created))
}

async fn create_share(node: &VolumeAccess, name: &VolumeName, options: VolumeOptions) -> Result<(), ApiError> {
    let views = node.cluster.views();
    options.check(name).map_err(|error| ApiError::BadRequest(error.to_string()))?;

    let is_taken = views.volumes.contains_key(name) || node.volumes.has_contents(name) || node.volumes.is_local(name);
    match views.shares.get(name) {
        Some(current) if *current == options => Ok(()),
        None if !is_taken => {
            node.cluster.apply(Command::WriteShare { name: name.clone(), options: Some(options) }).await?;
            Ok(())
        }
        _ => Err(ApiError::Conflict(format!("volume {name} exists with other options: remove it first"))),
    }
}
