//! Handles `/swarm/init`, `/swarm/join` and `/swarm/leave` with the same behaviour as Docker Engine.
//!
//! Each handler validates the request, passes it to the daemon, and responds when the daemon has finished.

use std::net::SocketAddr;

use axum::Json;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use bollard::models::{NodeSpecAvailabilityEnum, SwarmSpec};
use serde::Deserialize;
use shoal_api::status::Left;
use shoal_cluster::NodeId;
use shoal_cluster::name::Name;
use shoal_engine::driver::commands::ApplyError;
use shoal_engine::images::copies;
use shoal_engine::images::retention::Need;
use shoal_mesh::identity::Token;
use shoal_mesh::identity::admission::DEFAULT_PORT;
use shoal_operations::cluster::ClusterAccess;
use shoal_operations::describe::managers;
use shoal_operations::drain;
use shoal_operations::membership::{Endpoints, JoinRequest, MembershipState};
use shoal_operations::monitoring::MonitoringAccess;
use shoal_sys::host;
use tokio::sync::oneshot;

use super::settings::addresses::AddressOptions;
use super::{lock, nodes, settings};
use crate::http::body::Parsed;
use crate::http::error::{ApiError, abbreviate};
use crate::http::params::Params;

/// The port on which Swarm managers admit nodes.
const SWARM_PORT: u16 = 2377;

/// The request body of both `init` and `join`. `NodeName` is a shoal extension.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct JoinBody {
    listen_addr: String,
    advertise_addr: String,
    data_path_addr: String,
    availability: Option<NodeSpecAvailabilityEnum>,
    node_name: Option<Name>,
    force_new_cluster: bool,
    auto_lock_managers: bool,
    data_path_port: u32,
    default_addr_pool: Vec<String>,
    subnet_size: u32,
    spec: SwarmSpec,
    remote_addrs: Vec<String>,
    join_token: String,
}

/// `POST /swarm/init`
pub(crate) async fn init(
    State(cluster): State<ClusterAccess>,
    Parsed(mut body): Parsed<JoinBody>,
) -> Result<Json<String>, ApiError> {
    // Swarm users pass this flag to recover a lost quorum. shoal has no quorum, so there is nothing to do.
    if body.force_new_cluster && !cluster.is_waiting() && !cluster.is_removed() {
        tracing::warn!("--force-new-cluster has no effect: any manager accepts commands without a quorum");
        cluster.check_manager()?;
        return Ok(Json(cluster.about.id.to_string()));
    }
    if body.auto_lock_managers {
        body.spec.encryption_config.get_or_insert_default().auto_lock_managers = Some(true);
    }
    Ok(Json(enter(&cluster, body, None).await?.to_string()))
}

/// `POST /swarm/join`
pub(crate) async fn join(
    State(cluster): State<ClusterAccess>,
    Parsed(body): Parsed<JoinBody>,
) -> Result<StatusCode, ApiError> {
    if !cluster.is_waiting() {
        return Err(ApiError::AlreadyInCluster);
    }

    let token = body.join_token.parse::<Token>().map_err(|error| ApiError::BadRequest(error.to_string()))?;
    if body.remote_addrs.is_empty() {
        return Err(ApiError::BadRequest("RemoteAddrs is empty: specify the address of a manager".to_owned()));
    }

    let seeds = body.remote_addrs.iter().flat_map(|remote| seeds(remote)).collect();
    enter(&cluster, body, Some((seeds, token))).await.map(|_| StatusCode::OK)
}

async fn enter(
    cluster: &ClusterAccess,
    body: JoinBody,
    join: Option<(Vec<String>, Token)>,
) -> Result<NodeId, ApiError> {
    let MembershipState::Waits(daemon) = &cluster.membership else { return Err(ApiError::AlreadyInCluster) };
    let trust = if join.is_none() { settings::changes(cluster, &body.spec, true)? } else { Vec::new() };
    let reachable = |field, text| match address(field, text)? {
        Some(address) if address.ip().is_unspecified() => Err(no_address(field, text)),
        address => Ok(address.map(|address| address.ip())),
    };

    let endpoints = Endpoints {
        listen: address("ListenAddr", &body.listen_addr)?,
        advertise: reachable("AdvertiseAddr", &body.advertise_addr)?,
        data_path: reachable("DataPathAddr", &body.data_path_addr)?,
    };

    let availability = nodes::accept_availability(body.availability);
    let mut settings = settings::accept(&body.spec)?;
    let addresses = AddressOptions {
        data_path_port: body.data_path_port,
        default_addr_pool: body.default_addr_pool,
        subnet_size: body.subnet_size,
    };
    let pool = addresses.accept(&mut settings)?;
    for warning in settings::without_effect(&settings) {
        tracing::warn!("{warning}");
    }

    let (answer, entered) = oneshot::channel();
    // The daemon closes the channel once another request has made it a member.
    let request = JoinRequest { join, name: body.node_name, endpoints, availability, pool, settings, trust, answer };
    daemon.send(request).await.map_err(|_| ApiError::AlreadyInCluster)?;
    entered.await.map_err(|_| ApiError::AlreadyInCluster)?.map_err(ApiError::Unavailable)
}

/// `POST /swarm/leave`: hands over this node's tasks and images, leaves the cluster permanently, and then responds.
pub(crate) async fn leave(State(node): State<MonitoringAccess>, params: Params) -> Result<impl IntoResponse, ApiError> {
    let cluster = node.cluster.clone();
    let MembershipState::Member(daemon) = &cluster.membership else {
        if cluster.is_locked() {
            if !params.flag("force") {
                return Err(ApiError::Locked);
            }
            return lock::ask(&cluster, None).await.map(|()| ([(header::CONNECTION, "close")], Json(Left::default())));
        }
        return Err(ApiError::Unavailable("This node is not part of a swarm".to_owned()));
    };

    let is_forced = params.flag("force");
    let refuse = |risk| ApiError::Unavailable(format!("{risk}, or use `--force` to suppress this message."));
    if !is_forced && let Some(risk) = managers::leave_risk(&cluster.views(), &cluster.about.id) {
        return Err(refuse(risk));
    }
    if !is_forced {
        let stopped = drain::stopped_by_leave(cluster.views(), cluster.about.id).await;
        let stopped = stopped.map_err(|error| ApiError::internal(&error))?;
        if !stopped.is_empty() {
            return Err(ApiError::Unavailable(format!(
                "leaving can stop {}, because the other nodes have no majority without this node. Start or remove the \
                 missing nodes first, or use `--force` to suppress this message.",
                stopped.join(", ")
            )));
        }
    }

    let queries = &node.monitoring.member.as_ref().ok_or_else(|| ApiError::not_member(&cluster))?.queries;
    let _leaving = queries.leaving.write().await;
    if !is_forced {
        managers::confirm_leave(&cluster.views(), queries).await.map_err(refuse)?;
    }

    // The views no longer list the images of a node that has left.
    let own = cluster.about.id;
    let held = copies::held_by(&cluster.views(), &own);

    let (answer, left) = oneshot::channel();
    daemon.send(answer).await.map_err(|_| ApplyError::Stopping)?;
    left.await.map_err(|_| ApplyError::Stopping)?;

    // The services of a cluster end with its last node.
    let views = cluster.views();
    let has_others = views.members.iter().any(|member| member.id != own && !views.removed.contains_key(&member.id));
    let lost = if has_others { copies::lost_with(&views, &own, &held, Need::Stored) } else { Vec::new() };
    let mut warnings = Vec::from_iter(nodes::describe_lost_images(&lost));
    if has_others && !managers::has_manager(&views) {
        warnings.push("the remaining nodes have no manager, so nobody can change their cluster again".to_owned());
    }
    for warning in &warnings {
        tracing::warn!("this node has left the cluster, but {warning}");
    }
    Ok(([(header::CONNECTION, "close")], Json(Left { warnings })))
}

/// Splits `HOST[:PORT]`. An IPv6 address without a port does not need brackets.
fn split(text: &str) -> Option<(&str, u16)> {
    let text = text.trim_start_matches("tcp://");
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) if !host.contains(':') || host.ends_with(']') => (host, port.parse().ok()?),
        _ => (text, SWARM_PORT),
    };
    Some((host.trim_matches(['[', ']']), port))
}

/// Parses an address or interface name with an optional port. Returns `None` if the text is empty.
fn address(field: &str, text: &str) -> Result<Option<SocketAddr>, ApiError> {
    let read = || {
        let (name, port) = split(text)?;
        let name = if name.is_empty() { "0.0.0.0" } else { name };
        Some(SocketAddr::new(name.parse().ok().or_else(|| host::address_of(name))?, port))
    };

    if text.is_empty() {
        return Ok(None);
    }
    read().map(Some).ok_or_else(|| no_address(field, text))
}

fn no_address(field: &str, text: &str) -> ApiError {
    ApiError::BadRequest(format!(
        "invalid {field} {:?}: expected an address, or the name of an interface that has an address",
        abbreviate(text)
    ))
}

/// Returns the addresses to try for admission. For Swarm's port, shoal's default port is tried first, because a
/// manager started with `shoal up` does not listen on Swarm's port.
fn seeds(remote: &str) -> Vec<String> {
    let Some((host, port)) = split(remote) else { return vec![remote.to_owned()] };
    let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
    let own = (port == SWARM_PORT).then_some(DEFAULT_PORT);
    own.into_iter().chain([port]).map(|port| format!("{host}:{port}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_addresses_and_interface_names() {
        let read = |text| address("ListenAddr", text).ok().flatten().map(|address| address.to_string());
        for (text, meant) in
            [("lo", "127.0.0.1:2377"), ("lo:5", "127.0.0.1:5"), (":5", "0.0.0.0:5"), ("::1", "[::1]:2377")]
        {
            assert_eq!(read(text).as_deref(), Some(meant));
        }
        assert_eq!(["nothing0", "lo:x", ""].map(read), [None, None, None]);
        assert_eq!(seeds("first"), ["first:7946", "first:2377"]);
        assert_eq!(seeds("[::1]:5000"), ["[::1]:5000"]);
    }
}
