//! Routes requests to their handlers, checks the API version and adds the common response headers.

mod catch_up;
pub(crate) mod preview;
mod starting;

use axum::body::Body;
use axum::extract::{FromRef, Request};
use axum::http::{HeaderValue, Method, Uri, header};
use axum::middleware::{from_fn, map_response};
use axum::response::{IntoResponse, Response};
use axum::routing::{delete, get, post, put};
use axum::{Json, Router};
use shoal_api::API_VERSION;
use shoal_cluster::CommandError;
use shoal_cluster::intent::model::object::DataKind;
use shoal_engine::driver::commands::ApplyError;
use shoal_images::ImageStore;
use shoal_operations::access::Permissions;
use shoal_operations::cluster::ClusterAccess;
use tower::ServiceExt;

use crate::access::{Caller, check_route, missing_object};
use crate::engine::standalone::{control, create};
use crate::engine::system;
use crate::engine::{
    ContainerAccess, archive, attach, commit, containers, disk, endpoints, events, exec, logs, volumes,
};
use crate::http::body::drain;
use crate::http::discovery::is_discovery;
use crate::http::error::ApiError;
use crate::http::params::Params;
use crate::http::version::{ApiVersion, split_version, version_text};
use crate::http::{trace, unsupported};
use crate::images::{self, distribution};
use crate::monitoring::{alerts, audit, canary, dashboard, firewall, metrics, problems, requests, resources};
use crate::networks;
use crate::shoal::{
    backups, ca, certificates, doctor, failover, grants, node_backup, plan, port_forward, status, tokens, validate, why,
};
use crate::state::ApiState;
use crate::swarm::{
    conflicts, data, data_versions, lock, membership, nodes, ports, rollouts, schedules, services, settings, stacks,
    tasks,
};

/// Builds the router for all requests. Every path is accepted with or without a version prefix such as `/v1.44`.
pub(super) fn router(state: ApiState) -> Router {
    let paths = paths(state.clone());
    Router::new()
        .fallback(move |request: Request| dispatch(state, paths, request))
        .layer(from_fn(stacks::assign))
        .layer(map_response(add_headers))
        .layer(from_fn(trace::request))
}

async fn dispatch(state: ApiState, paths: Router, mut request: Request) -> Response {
    state.view_refresh.catch_up().await;
    let admitted = admit(&state.cluster, request.method(), request.uri());
    let ((version, uri), caller) = match (admitted, Caller::of(&state.cluster, &request)) {
        (Ok(admitted), Ok(caller)) => (admitted, caller),
        (Err(error), _) | (_, Err(error)) => {
            drain(request.into_body()).await;
            return error.into_response();
        }
    };

    if let Some(member) = &state.monitoring.member
        && is_discovery(request.method(), uri.path(), request.headers())
    {
        member.task_users.record_api_read();
    }

    let params = Params::of(&uri);
    starting::wait(&state, uri.path(), &params).await;
    catch_up::wait(&state, uri.path(), &params).await;
    let warning = staleness(&state.cluster, uri.path());
    request.extensions_mut().insert(version);
    *request.uri_mut() = with_name_encoded(request.method(), uri);

    let containers = ContainerAccess::from_ref(&state);
    let handle = |request| handle_as(caller.permissions, &containers.images, paths, request);
    let mut response = audit::record(&state.monitoring.audit, &containers, caller.name, request, handle).await;
    if let Some(warning) = warning {
        response.headers_mut().insert(shoal_api::status::WARNING_HEADER, warning);
    }
    response
}

/// Passes a request to its handler if the permissions include its route.
async fn handle_as(permissions: Permissions, images: &ImageStore, paths: Router, request: Request) -> Response {
    if let Err(error) = check_route(permissions.role(), &request) {
        let error = missing_object(images, &request).unwrap_or(error);
        drain(request.into_body()).await;
        return error.into_response();
    }
    permissions.enforce(paths.oneshot(request)).await.unwrap_or_else(|never| match never {})
}

/// Checks that this node can handle a request in its membership state. Splits the version from the URI.
fn admit(cluster: &ClusterAccess, method: &Method, uri: &Uri) -> Result<(ApiVersion, Uri), ApiError> {
    let (version, uri) = split_version(uri)?;
    crate::shoal::state::check_complete(cluster, method, uri.path())?;
    if is_cluster_path(uri.path()) && cluster.is_removed() {
        return Err(ApplyError::from(CommandError::Removed).into());
    }
    if cluster.is_waiting() && requires_membership(uri.path()) {
        return Err(ApiError::not_member(cluster));
    }
    Ok((version, uri))
}

/// Returns a warning if a response about services or their data may be out of date.
fn staleness(cluster: &ClusterAccess, path: &str) -> Option<HeaderValue> {
    if !matches!(path.split('/').nth(1), Some("services" | "tasks" | "secrets" | "configs")) {
        return None;
    }
    cluster.staleness()?.try_into().ok()
}

/// Returns `true` if a path refers to cluster state instead of this machine. A removed node rejects these paths,
/// because its copy of the state is out of date.
fn is_cluster_path(path: &str) -> bool {
    const PREFIXES: [&str; 6] = ["nodes", "services", "tasks", "secrets", "configs", "shoal"];
    const EXCEPTIONS: [&str; 4] = ["/shoal/audit", "/shoal/blobs", "/shoal/status", "/swarm/leave"];

    let has_prefix = path.split('/').nth(1).is_some_and(|first| PREFIXES.contains(&first));
    path == "/swarm" || has_prefix && !EXCEPTIONS.contains(&path)
}

/// Returns `true` if only a cluster member can handle the request.
fn requires_membership(path: &str) -> bool {
    is_cluster_path(path) || matches!(path, "/shoal/status" | "/swarm/update" | "/swarm/unlockkey")
}

pub(super) fn paths(state: ApiState) -> Router {
    cluster_routes()
        .merge(backup_routes())
        .merge(local_routes())
        .merge(archive::routes().with_state(FromRef::from_ref(&state)))
        .merge(images::routes().with_state(FromRef::from_ref(&state)))
        .merge(networks::routes().with_state(FromRef::from_ref(&state)))
        .merge(volumes::routes().with_state(FromRef::from_ref(&state)))
        .nest("/secrets", data::routes(DataKind::Secret).with_state(state.cluster.clone()))
        .nest("/configs", data::routes(DataKind::Config).with_state(state.cluster.clone()))
        .fallback(not_found)
        .method_not_allowed_fallback(not_allowed)
        .with_state(state)
}

fn cluster_routes() -> Router<ApiState> {
    Router::new()
        .route("/swarm", get(settings::inspect))
        .route("/swarm/init", post(membership::init))
        .route("/swarm/join", post(membership::join))
        .route("/swarm/update", post(settings::update))
        .route("/swarm/unlockkey", get(lock::key))
        .route("/swarm/unlock", post(lock::unlock))
        .route("/swarm/leave", post(membership::leave))
        .route("/nodes", get(nodes::list))
        .route("/nodes/{id}", get(nodes::inspect).merge(delete(nodes::remove)))
        .route("/nodes/{id}/update", post(nodes::update))
        .route("/services", get(services::list))
        .route("/services/create", post(services::create))
        .route("/services/{id}", get(services::inspect).merge(delete(services::remove)))
        .route("/services/{id}/update", post(services::update))
        .route("/services/{id}/logs", get(logs::service))
        .route("/tasks", get(tasks::list))
        .route("/tasks/{id}", get(tasks::inspect))
        .route("/tasks/{id}/logs", get(logs::task))
        .route("/shoal/tasks/{id}/debug", post(exec::create_debug))
        .route("/shoal/status", get(status::status))
        .route("/shoal/join", get(tokens::show).merge(post(tokens::change)))
        .route("/shoal/backup", post(node_backup::create))
        .route("/shoal/ca", get(ca::show).merge(post(ca::rotate)))
        .route("/shoal/ca/request", post(ca::request))
        .route("/shoal/certificates", get(certificates::list))
        .route("/shoal/certificates/{host}", get(certificates::explain))
        .route("/shoal/certificates/{host}/renew", post(certificates::renew))
        .route("/shoal/acme", get(certificates::settings).merge(post(certificates::configure)))
        .route("/shoal/acme/zones", get(certificates::zones::list).merge(post(certificates::zones::add)))
        .route("/shoal/acme/zones/{name}", delete(certificates::zones::remove))
        .route("/shoal/acme/root", get(certificates::zones::root).merge(post(certificates::zones::create_root)))
        .route(
            "/shoal/secrets/{id}",
            post(|node, id, sent, spec| data::replace(DataKind::Secret, node, id, sent, spec)),
        )
        .route("/shoal/secrets/{id}/compare", post(data::compare_secret))
        .route(
            "/shoal/configs/{id}",
            post(|node, id, sent, spec| data::replace(DataKind::Config, node, id, sent, spec)),
        )
        .route("/shoal/secrets/{id}/history", get(|node, id| data_versions::history(DataKind::Secret, node, id)))
        .route(
            "/shoal/secrets/{id}/destroy",
            post(|node, id, params| data_versions::destroy(DataKind::Secret, node, id, params)),
        )
        .route("/shoal/configs/{id}/history", get(|node, id| data_versions::history(DataKind::Config, node, id)))
        .route(
            "/shoal/configs/{id}/destroy",
            post(|node, id, params| data_versions::destroy(DataKind::Config, node, id, params)),
        )
        .route("/shoal/host-path", get(crate::shoal::host_path::inspect))
        .route("/shoal/stacks/{id}/deploy", post(stacks::history::start))
        .route("/shoal/stacks/{id}/history", get(stacks::history::show).post(stacks::history::record))
        .route("/shoal/stacks/{id}/outdated", get(stacks::outdated))
        .route("/shoal/stacks/{id}/rollback", get(stacks::plan_rollback).post(stacks::roll_back))
        .route("/shoal/stacks/{id}/validate", post(stacks::volumes::validate))
        .route("/shoal/stacks/{id}/volumes", post(stacks::volumes::place))
        .route("/shoal/upgrade", post(status::hold_format))
        .route("/shoal/volumes", get(volumes::cluster::list))
        .route("/shoal/volumes/{name}", post(volumes::place::place).merge(delete(volumes::remove::remove_copy)))
        .route("/shoal/volumes/{name}/archive", get(volumes::archive::export).merge(put(volumes::archive::import)))
        .route("/shoal/volumes/{name}/move", post(volumes::relocate::relocate))
        .route("/shoal/volumes/{name}/relocation", get(volumes::relocate::check).merge(post(volumes::relocate::stream)))
        .route("/shoal/nodes/{id}/drain", get(nodes::drain_status))
        .route("/shoal/nodes/{id}/data", get(nodes::data))
        .route("/shoal/state/salvage", post(crate::shoal::state::salvage))
        .route("/shoal/failover/now", post(failover::take_over))
        .route("/shoal/failover/delay", get(failover::delay).merge(post(failover::set_delay)))
        .route("/shoal/usage", get(status::usage))
        .route("/shoal/doctor", get(doctor::examine))
        .route("/shoal/doctor/firewall", get(firewall::ports).post(firewall::fix))
        .route("/shoal/conflicts", get(conflicts::list))
        .route("/shoal/plan", get(plan::plan))
        .route("/shoal/ports", get(ports::conditions))
        .route("/shoal/progress", post(crate::shoal::progress::show))
        .route("/shoal/services/{id}/history", get(rollouts::history))
        .route("/shoal/services/{id}/run", post(schedules::run))
        .route("/shoal/services/{id}/canary", get(canary::show))
        .route("/shoal/services/{id}/promote", post(canary::promote))
        .route("/shoal/services/{id}/port-forward", post(port_forward::connect))
        .route("/shoal/preview", post(preview::handlers::connect))
        .route("/shoal/preview/{*request}", post(preview::handlers::one_request))
        .route("/shoal/validate", post(validate::service))
        .route("/shoal/why", get(why::why))
        .route("/shoal/problems", get(problems::list))
        .route("/shoal/resources", get(resources::list))
        .route("/shoal/containers", get(resources::containers))
        .route("/shoal/requests", get(requests::list))
        .route("/shoal/access", get(grants::list).post(grants::add))
        .route("/shoal/access/{name}", delete(grants::remove))
        .route("/shoal/audit", get(audit::list))
        .route("/shoal/alerts", get(alerts::list).merge(post(alerts::add)))
        .route("/shoal/alerts/{name}", delete(alerts::remove))
        .route("/shoal/alerts/{name}/test", post(alerts::test))
        .route("/shoal/dashboard", post(dashboard::create_link).merge(delete(dashboard::sign_out_all)))
        .route("/shoal/dashboard/port-forward", get(dashboard::connect))
}

fn backup_routes() -> Router<ApiState> {
    Router::new()
        .route("/shoal/backups", get(backups::list))
        .route("/shoal/backups/targets", post(backups::add_target))
        .route("/shoal/backups/targets/{name}", delete(backups::remove_target))
        .route("/shoal/backups/schedules", post(backups::add_schedule).merge(delete(backups::remove_schedules)))
        .route("/shoal/backups/run", post(backups::run))
        .route("/shoal/backups/snapshots", get(backups::snapshots))
        .route("/shoal/backups/restore", post(backups::restore))
        .route("/shoal/backups/restore-part", post(backups::restore))
        .route("/shoal/backups/restore-plan", post(backups::plan_restore))
        .route("/shoal/backups/verify", post(backups::verify))
        .route("/shoal/backups/choose", post(backups::choose))
}

fn local_routes() -> Router<ApiState> {
    Router::new()
        .route("/_ping", get(system::ping))
        .route("/version", get(system::version))
        .route("/info", get(system::info))
        .route("/metrics", get(metrics::show))
        .route("/events", get(events::events))
        .route("/images/json", get(disk::list_images))
        .route("/system/df", get(disk::usage))
        .route("/distribution/{*rest}", get(distribution::inspect))
        .route("/commit", post(commit::commit))
        .route("/containers/json", get(containers::list))
        .route("/containers/create", post(create::create))
        .route("/containers/prune", post(containers::prune))
        .route("/containers/{id}", delete(containers::remove))
        .route("/containers/{id}/json", get(containers::inspect))
        .route("/containers/{id}/stats", get(containers::stats))
        .route("/containers/{id}/top", get(containers::top))
        .route("/containers/{id}/start", post(control::start))
        .route("/containers/{id}/restart", post(control::restart))
        .route("/containers/{id}/pause", post(control::pause))
        .route("/containers/{id}/unpause", post(control::unpause))
        .route("/containers/{id}/rename", post(control::rename))
        .route("/containers/{id}/update", post(control::update))
        .route("/containers/{id}/kill", post(containers::kill))
        .route("/containers/{id}/stop", post(containers::stop))
        .route("/containers/{id}/wait", post(containers::wait))
        .route("/containers/{id}/logs", get(logs::container))
        .route("/containers/{id}/attach", post(attach::attach))
        .route("/containers/{id}/attach/ws", get(attach::websocket::attach))
        .route("/containers/{id}/resize", post(attach::resize))
        .route("/containers/{id}/exec", post(exec::create))
        .route("/exec/{id}/start", post(exec::start))
        .route("/exec/{id}/resize", post(exec::resize))
        .route("/exec/{id}/json", get(exec::inspect))
        .route("/networks/{id}/connect", post(endpoints::connect))
        .route("/networks/{id}/disconnect", post(endpoints::disconnect))
        .route("/plugins", get(async || Json(Vec::<bollard::models::Plugin>::new())))
}

async fn not_found(method: Method, uri: Uri, body: Body) -> ApiError {
    drain(body).await;
    unsupported::refusal(&method, uri.path(), ApiError::NoSuchPath)
}

async fn not_allowed(method: Method, uri: Uri, body: Body) -> ApiError {
    drain(body).await;
    unsupported::refusal(&method, uri.path(), ApiError::MethodNotAllowed)
}

/// Adds the headers that Docker Engine sends with every response.
async fn add_headers(mut response: Response) -> Response {
    let headers = response.headers_mut();
    if let Ok(version) = HeaderValue::from_str(&version_text(API_VERSION)) {
        headers.insert("api-version", version);
    }
    headers.insert("ostype", HeaderValue::from_static("linux"));
    headers.insert("docker-experimental", HeaderValue::from_static("false"));
    headers.insert(header::SERVER, HeaderValue::from_static(concat!("shoal/", env!("CARGO_PKG_VERSION"))));
    response
}

/// Encodes the slashes in a container's name. Clients send names as `inspect` shows them: `/web`, or `/web/db` for a
/// link.
fn with_name_encoded(method: &Method, uri: Uri) -> Uri {
    let Some(rest) = uri.path().strip_prefix("/containers/") else { return uri };
    let path = match rest.strip_prefix('/') {
        _ if method == Method::DELETE => rest.replace('/', "%2F"),
        Some(rest) => format!("%2F{rest}"),
        None => return uri,
    };
    format!("/containers/{path}?{}", uri.query().unwrap_or_default()).parse().unwrap_or(uri)
}
