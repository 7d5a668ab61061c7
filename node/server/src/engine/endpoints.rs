//! Connects standalone containers to networks, and disconnects them.

use axum::extract::State;
use bollard::models::{NetworkConnectRequest, NetworkDisconnectRequest};

use super::ContainerAccess;
use super::containers::{Target, target};
use crate::http::body::Parsed;
use crate::http::error::ApiError;
use crate::http::params::Segment;
use crate::networks::to_completion;

/// `POST /networks/{id or name}/connect`
pub(crate) async fn connect(
    State(node): State<ContainerAccess>,
    Segment(network): Segment,
    Parsed(request): Parsed<NetworkConnectRequest>,
) -> Result<(), ApiError> {
    let id = container_id(&node, &request.container)?;
    let settings = request.endpoint_config.unwrap_or_default();
    Ok(to_completion(async move { node.standalone.networks.connect(&id, &network, settings).await }).await?)
}

/// `POST /networks/{id or name}/disconnect`. `Force` makes no difference, because no endpoint outlives its container.
pub(crate) async fn disconnect(
    State(node): State<ContainerAccess>,
    Segment(network): Segment,
    Parsed(request): Parsed<NetworkDisconnectRequest>,
) -> Result<(), ApiError> {
    let id = container_id(&node, &request.container)?;
    Ok(to_completion(async move { node.standalone.networks.disconnect(&id, &network).await }).await?)
}

fn container_id(node: &ContainerAccess, text: &str) -> Result<String, ApiError> {
    match target(node, text)? {
        Target::Standalone(container) => Ok(container.id.clone()),
        Target::Task(_) => Err(ApiError::UseInstead(
            "the container is a task: change its networks with `docker service update --network-add` or \
             `--network-rm`",
        )),
    }
}
