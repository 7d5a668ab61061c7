//! Handles `POST /shoal/validate`, which checks a service spec before a deployment changes anything.

use axum::extract::State;
use axum::http::StatusCode;
use bollard::models::ServiceSpec;
use shoal_cluster::intent::model::service::ServiceSpec as StoredSpec;
use shoal_cluster::intent::model::service::host_access::FORMAT_WITH_HOST_ACCESS;
use shoal_cluster::intent::model::service::network::{FORMAT_WITH_PORT_ADDRESSES, Port};
use shoal_cluster::intent::model::service::writers::{MANY_WRITERS, WRITERS_LABEL};
use shoal_cluster::{CommandError, Views};
use shoal_engine::driver::commands::ApplyError;
use shoal_operations::describe::names::node_name;

use crate::http::body::Parsed;
use crate::http::error::ApiError;
use crate::networks::NetworkAccess;
use crate::swarm::spec::{check_effects, validate};
use crate::swarm::writers::check_overlap;
use crate::swarm::{ports, protection};

/// Assumes that the spec's networks, secrets and configs exist, because a stack creates them later.
pub async fn service(
    State(node): State<NetworkAccess>,
    Parsed(given): Parsed<ServiceSpec>,
) -> Result<StatusCode, ApiError> {
    let views = node.cluster.views();
    let spec = validate(&views, &given)?;
    let previous = views.services.named(spec.name.as_str()).map(|current| &current.spec);
    check_effects(&given, &spec, previous)?;
    check_overlap(&spec, previous)?;
    check_format(&views, &spec, previous)?;
    protection::check_update(&views, &spec)?;

    // The core would reject this service only when the deployment has changed other objects already.
    let accepted = previous.map_or_default(|previous| previous.volumes_with_second_writer());
    if let Some(volume) = spec.volumes_with_second_writer().into_iter().find(|volume| !accepted.contains(volume)) {
        return Err(ApiError::Conflict(format!(
            "all {} replicas would run on one node and write to volume {volume}, which corrupts a database: to give \
             each replica its own volume, declare it with `name: \"{volume}-{{{{.Task.Slot}}}}\"`. If they can share \
             it, add `{WRITERS_LABEL}={MANY_WRITERS}` to `deploy.labels`",
            spec.replicas
        )));
    }

    drop(views);
    ports::check(&node, &spec).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Rejects the settings that a node of the previous release would ignore, which the core rejects only at the write.
fn check_format(views: &Views, spec: &StoredSpec, previous: Option<&StoredSpec>) -> Result<(), ApiError> {
    let has_address = spec.endpoint.ports.iter().filter_map(Port::address).any(|address| !address.is_loopback());
    let needs = if has_address {
        FORMAT_WITH_PORT_ADDRESSES
    } else if spec.task.gains_host_access(previous.map(|previous| &previous.task)) {
        FORMAT_WITH_HOST_ACCESS
    } else {
        return Ok(());
    };

    let in_force = views.upgrade.in_force;
    if in_force >= needs {
        return Ok(());
    }
    let names = views.upgrade.behind(needs).into_iter().map(|id| node_name(views, &id));
    let behind = names.collect::<Vec<_>>().join(", ");
    Err(ApplyError::Refused(CommandError::FormatBehind { needs, in_force, behind }).into())
}
