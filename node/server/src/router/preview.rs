//! Routes requests to the real handlers, but with a copy of the cluster's state.
//!
//! See `docs/internals/operations.md#previews`.

pub(super) mod handlers;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{FromRef, Request, State};
use axum::http::{Extensions, Method, StatusCode, Uri};
use axum::middleware::{from_fn, map_response};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use shoal_operations::cluster::ClusterAccess;
use shoal_operations::cluster::preview::StateCopy;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;

use super::{add_headers, handle_as, paths};
use crate::access::{Caller, routes};
use crate::engine::ContainerAccess;
use crate::http::body::drain;
use crate::http::credential::Credential;
use crate::http::error::{ApiError, abbreviate};
use crate::http::params::Segment;
use crate::http::peer::Peer;
use crate::monitoring::audit;
use crate::state::ApiState;
use crate::swarm::stacks;

/// How long a preview waits for one of the other previews to end.
const WAIT_MAX: Duration = Duration::from_mins(2);

/// One client's copy of the state, with the routes that work on it.
pub(crate) struct PreviewApi {
    pub(crate) cluster: ClusterAccess,
    copy: Arc<StateCopy>,
    node: ApiState,
    paths: Router,
    /// The extensions that identify the client of the request that has opened the preview.
    client: Extensions,
    _permit: SemaphorePermit<'static>,
}

impl PreviewApi {
    /// Waits for one of the `permits`, because each copy needs as much memory as the node's own state.
    pub(crate) async fn open(
        node: ApiState,
        opening: &Extensions,
        permits: &'static Semaphore,
    ) -> Result<Arc<Self>, ApiError> {
        node.cluster.check_manager()?;
        let Ok(Ok(permit)) = timeout(WAIT_MAX, permits.acquire()).await else {
            let advice = "this node is checking too many other changes: try again, or use another manager";
            return Err(ApiError::Busy(advice.to_owned()));
        };

        let mut client = Extensions::new();
        if let Some(credential) = opening.get::<Credential>() {
            client.insert(credential.clone());
        }
        if let Some(peer) = opening.get::<Peer>() {
            client.insert(*peer);
        }

        let cluster = node.cluster.open_preview().await?;
        let copy = cluster.preview.clone().expect("a preview has a copy");
        let paths = paths(ApiState { cluster: cluster.clone(), ..node.clone() });
        Ok(Arc::new(Self { cluster, copy, node, paths, client, _permit: permit }))
    }

    /// Returns the router for a connection that stays with this copy.
    pub(crate) fn router(self: Arc<Self>) -> Router {
        Router::new()
            .route("/shoal/stacks/{id}/converge", post(converge))
            .fallback(async |State(api): State<Arc<Self>>, request: Request| api.handle(request).await)
            .layer(from_fn(stacks::assign))
            .layer(map_response(add_headers))
            .with_state(self)
    }

    /// Handles a request with the permissions that the client has on the node itself.
    pub(crate) async fn handle(&self, mut request: Request) -> Response {
        *request.extensions_mut() = self.client.clone();
        let caller = match check_route(&request).and_then(|()| Caller::of(&self.node.cluster, &request)) {
            Ok(caller) => caller,
            Err(error) => {
                drain(request.into_body()).await;
                return error.into_response();
            }
        };

        let method = request.method().clone();
        let uri = request.uri().clone();
        let response = handle_as(caller.permissions, &self.node.images, self.paths.clone(), request).await;

        // A preview is no change, but it must not be a way to probe permissions or secrets without a trace.
        if response.status() == StatusCode::FORBIDDEN {
            self.audit(caller.name.clone(), method, uri, response.status()).await;
        }
        for secret in self.copy.take_tested_secrets() {
            let uri = format!("/shoal/secrets/{secret}/compare").parse().expect("a name is a valid segment");
            self.audit(caller.name.clone(), Method::POST, uri, StatusCode::OK).await;
        }
        response
    }

    async fn audit(&self, caller: Option<String>, method: Method, uri: Uri, status: StatusCode) {
        let mut request = Request::new(Body::empty());
        *request.method_mut() = method;
        *request.uri_mut() = uri;
        *request.extensions_mut() = self.client.clone();

        let containers = ContainerAccess::from_ref(&self.node);
        let respond = |_| std::future::ready(status.into_response());
        audit::record(&self.node.monitoring.audit, &containers, caller, request, respond).await;
    }
}

fn check_route(request: &Request) -> Result<(), ApiError> {
    let method = request.method();
    let path = request.uri().path();
    if !routes::has_preview(method, path) {
        return Err(ApiError::BadRequest(format!("{method} {} has no preview", abbreviate(path))));
    }
    Ok(())
}

/// `POST /shoal/stacks/{name}/converge`: assumes that the stack's updates succeed. Only a copy has this route.
async fn converge(State(api): State<Arc<PreviewApi>>, Segment(name): Segment) -> Result<StatusCode, ApiError> {
    let stack = stacks::stack_name(&name)?;
    api.copy.change(move |core| core.complete_rollouts(&stack)).await?;
    Ok(StatusCode::NO_CONTENT)
}
