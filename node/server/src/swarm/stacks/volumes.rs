//! Keeps the volumes of a deployment together. Each request has the specs of the stack's services that mount volumes.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use bollard::models::ServiceSpec as DockerSpec;
use shoal_api::status::Stored;
use shoal_cluster::Command;
use shoal_cluster::intent::model::service::ServiceSpec;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_engine::volumes::inventory::InventoryRequest;
use shoal_operations::volumes::VolumeAccess;
use shoal_operations::volumes::inventories::{self, Inventories};

use super::groups::{self, Decision, Group};
use super::storage;
use crate::http::body::Parsed;
use crate::http::error::ApiError;
use crate::http::params::Params;
use crate::http::trace;
use crate::lookup::node_name;
use crate::swarm::spec::accept_ahead;

/// How long a service may take to choose the node of its group. It may be pending, and must not stop the deployment.
const CHOICE_MAX: Duration = Duration::from_secs(10);
const CHOICE_INTERVAL: Duration = Duration::from_millis(50);

/// `POST /shoal/stacks/{name}/validate`: fails if a volume differs from the existing volume of that name, or if
/// services with common volumes cannot run on one node.
pub(crate) async fn validate(
    State(node): State<VolumeAccess>,
    Parsed(specs): Parsed<Vec<DockerSpec>>,
) -> Result<StatusCode, ApiError> {
    node.cluster.check_manager()?;
    let views = node.cluster.views();
    let mut errors: BTreeSet<String> = specs.iter().flat_map(|spec| storage::ignored_options(&views, spec)).collect();
    let specs = accept_all(&node, specs).await?;
    errors.extend(specs.iter().flat_map(|spec| storage::hidden_data(&views, spec)));
    if !errors.is_empty() {
        return Err(ApiError::Conflict(Vec::from_iter(errors).join("\n")));
    }

    let mut groups = groups::of(&specs);
    groups.retain(|group| group.changes(&views));

    let inventories = take_inventories(&node, &groups).await;
    let views = node.cluster.views();
    let refusals: Vec<String> = groups.iter().filter_map(|group| group.refusal(&views, &inventories)).collect();
    if refusals.is_empty() { Ok(StatusCode::NO_CONTENT) } else { Err(ApiError::Conflict(refusals.join("\n"))) }
}

/// `POST /shoal/stacks/{name}/volumes?service=NAME`: assigns the new volumes of a service that is about to be written
/// to the node of its group. The response is `null` if nothing had to be assigned.
pub(crate) async fn place(
    State(node): State<VolumeAccess>,
    params: Params,
    Parsed(specs): Parsed<Vec<DockerSpec>>,
) -> Result<Json<Option<Stored>>, ApiError> {
    node.cluster.check_manager()?;
    let name = params.text("service").ok_or_else(|| ApiError::BadRequest("`service` is required".to_owned()))?;
    let specs = accept_all(&node, specs).await?;
    let mut groups = groups::of(&specs);
    groups.retain(|group| group.service(name).is_some() && group.changes(&node.cluster.views()));
    let Some((group, next)) = groups.first().and_then(|group| Some((group, group.service(name)?))) else {
        return Ok(Json(None));
    };

    let inventories = take_inventories(&node, &groups).await;
    // No task starts in a preview, so no service would ever choose.
    let may_wait = !node.cluster.is_preview();
    let mut decision = group.decide(&node.cluster.views(), &inventories, next, may_wait);
    if decision == Decision::Wait {
        let began = Instant::now();
        while !group.has_node(&node.cluster.views()) && began.elapsed() < CHOICE_MAX {
            tokio::time::sleep(CHOICE_INTERVAL).await;
        }
        let inventories = take_inventories(&node, &groups).await;
        decision = group.decide(&node.cluster.views(), &inventories, next, false);
    }
    let Decision::Place { volumes, node: to } = decision else { return Ok(Json(None)) };

    let views = node.cluster.views();
    let mut warnings = Vec::new();
    for name in &volumes {
        if let Some(holder) = views.volumes.get(name).filter(|holder| **holder != to) {
            let (from, to) = (node_name(&views, holder), node_name(&views, &to));
            warnings.push(Some(format!("volume {name} has no data yet, and is now placed on {to} instead of {from}")));
        }
    }

    let applied = node.cluster.apply(Command::PlaceVolumes { names: volumes.into_iter().collect(), node: to }).await?;
    Ok(Json(Some(warnings.into_iter().fold(Stored::from(applied), Stored::and))))
}

/// Converts the specs on another thread, because a stack can have hundreds.
async fn accept_all(node: &VolumeAccess, specs: Vec<DockerSpec>) -> Result<Vec<ServiceSpec>, ApiError> {
    let views = node.cluster.views();
    let accepted =
        trace::spawn_blocking(move || specs.iter().map(|spec| accept_ahead(&views, spec)).collect::<Result<_, _>>());
    Ok(accepted.await.map_err(|error| ApiError::internal(&error))??)
}

async fn take_inventories(node: &VolumeAccess, groups: &[Group<'_>]) -> Inventories {
    let views = node.cluster.views();
    let names: BTreeSet<VolumeName> = groups.iter().flat_map(|group| group.uncertain_volumes(&views)).collect();
    if names.is_empty() {
        return Inventories::new();
    }
    inventories::of_all(node, &InventoryRequest { names, ..Default::default() }).await
}
