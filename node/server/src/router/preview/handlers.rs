//! Handles `/shoal/preview`, which shows what requests would do, and changes nothing.

use std::time::Duration;

use axum::body::to_bytes;
use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::{Json, Router};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioTimer;
use serde::Deserialize;
use shoal_api::preview::{CanaryWait, Preview, ServiceChange, TaskEffect};
use shoal_cluster::Views;
use shoal_cluster::intent::model::service::Service;
use shoal_operations::cluster::ClusterAccess;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tower::ServiceExt;

use crate::http::body::JSON_BYTES_MAX;
use crate::http::error::ApiError;
use crate::http::params::Params;
use crate::http::trace;
use crate::router::preview::PreviewApi;
use crate::shoal::port_forward::require_upgrade;
use crate::state::ApiState;
use crate::swarm::changes;
use crate::swarm::services::Rollback;
use crate::swarm::spec::{answer, show};

/// The longest pause between two requests on a preview's connection.
const IDLE_MAX: Duration = Duration::from_mins(1);
/// The longest life of a copy. Each service of a deployment may have to wait for a registry.
const LIFETIME_MAX: Duration = Duration::from_mins(30);

static CONNECTIONS: Semaphore = Semaphore::const_new(4);
/// Single requests have their own limit, so that slow deployments cannot hold up the dialog for a rollback.
static SINGLE_REQUESTS: Semaphore = Semaphore::const_new(2);

/// `POST /shoal/preview`: upgrades the connection to one whose HTTP requests all go to the same new copy.
pub(crate) async fn connect(State(node): State<ApiState>, mut request: Request) -> Result<Response, ApiError> {
    let upgrade = require_upgrade(&mut request)?;
    let (head, _) = request.into_parts();
    let api = PreviewApi::open(node, &head.extensions, &CONNECTIONS).await?;

    trace::spawn(timeout(LIFETIME_MAX, serve(upgrade, api.router())));
    Ok((StatusCode::SWITCHING_PROTOCOLS, [(header::CONNECTION, "Upgrade"), (header::UPGRADE, "tcp")]).into_response())
}

async fn serve(upgrade: OnUpgrade, router: Router) -> hyper::Result<()> {
    let service = service_fn(move |request: Request<Incoming>| router.clone().oneshot(request));
    let mut server = http1::Builder::new();
    server.timer(TokioTimer::new()).header_read_timeout(IDLE_MAX);
    server.serve_connection(upgrade.await?, service).await
}

/// The part of a write's response that a preview passes on.
#[derive(Deserialize)]
struct Warnings {
    #[serde(alias = "Warnings", default)]
    warnings: Option<Vec<String>>,
}

/// `POST /shoal/preview/{path}`: sends `POST /{path}` to a new copy, and describes the result.
pub(crate) async fn one_request(State(node): State<ApiState>, request: Request) -> Result<Response, ApiError> {
    let (mut head, body) = request.into_parts();
    let real = head.uri.path_and_query().and_then(|path| path.as_str().strip_prefix("/shoal/preview"));
    head.uri = real.and_then(|path| path.parse().ok()).ok_or(ApiError::NoSuchPath)?;
    let params = Params::of(&head.uri);

    let api = PreviewApi::open(node, &head.extensions, &SINGLE_REQUESTS).await?;
    let before = api.cluster.views();
    let response = api.handle(Request::from_parts(head, body)).await;
    if !response.status().is_success() {
        return Ok(response);
    }

    let body = to_bytes(response.into_body(), JSON_BYTES_MAX).await.map_err(|error| ApiError::internal(&error))?;
    let stored: Option<Warnings> = if body.is_empty() {
        None
    } else {
        serde_json::from_slice(&body).map_err(|error| ApiError::internal(&error))?
    };
    let warnings = stored.and_then(|stored| stored.warnings).unwrap_or_default();

    let service = service_change(&api.cluster, &before, &params)?;
    Ok(Json(Preview { warnings, service }).into_response())
}

fn service_change(cluster: &ClusterAccess, before: &Views, params: &Params) -> Result<Option<ServiceChange>, ApiError> {
    let after = cluster.views();
    let pairs = before.services.iter().filter_map(|old| Some((old, after.service(&old.id)?)));
    let written: Vec<(&Service, &Service)> = pairs.filter(|(old, new)| old.version != new.version).collect();
    let [(old, new)] = written[..] else { return Ok(None) };

    let restored = Rollback::requested(params)?.and_then(|rollback| before.rollback_target(old, rollback.to));
    Ok(Some(ServiceChange {
        before: answer(cluster, &show(&old.spec))?.0,
        after: answer(cluster, &show(&new.spec))?.0,
        changes: changes::between(&old.spec, &new.spec, &after.encrypted, true),
        restored_version: restored.map(|kept| kept.version),
        tasks: task_effect(old, new),
        canary: canary_wait(&after, new),
    }))
}

fn task_effect(old: &Service, new: &Service) -> TaskEffect {
    // A scheduled job uses a new spec only for its next run.
    if old.revision == new.revision || new.scheduled.is_some() {
        TaskEffect::Kept
    } else if new.spec.mode.is_job() {
        TaskEffect::JobRunsAgain
    } else {
        TaskEffect::Replaced
    }
}

fn canary_wait(views: &Views, service: &Service) -> Option<CanaryWait> {
    let canary = views.rollouts.get(&service.id)?.canary?;
    if !canary.is_undecided(views.outcome(&service.id)) {
        return None;
    }

    // One task keeps the old version, unless there is no other.
    let slots =
        if service.spec.mode.is_global() { views.rollouts.get(&service.id)?.slots } else { service.spec.replicas };
    let tasks = canary.policy.tasks.min(slots.saturating_sub(1)).max(1);
    Some(CanaryWait { tasks, hold_ms: canary.policy.hold_ms })
}
