//! Handles `POST /shoal/validate`, which checks a service spec before a deployment changes anything.

use axum::extract::State;
use axum::http::StatusCode;
use bollard::models::ServiceSpec;
use shoal_cluster::intent::model::service::writers::{MANY_WRITERS, WRITERS_LABEL};

use crate::http::body::Parsed;
use crate::http::error::ApiError;
use crate::networks::NetworkAccess;
use crate::swarm::ports;
use crate::swarm::spec::{check_effects, validate};
use crate::swarm::writers::check_overlap;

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
