//! `/swarm/init`, `/swarm/join`, `/swarm/leave`: into a shoal and out of it, as Docker's engine goes.
//!
//! Input: those requests. Output: what the daemon is to do, which answers once it is done.

use std::net::{IpAddr, SocketAddr};

use axum::Json;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use bollard::models::{NodeSpecAvailabilityEnum, SwarmSpec};
use serde::{Deserialize, Serialize};
use shoal_cluster::address::Pool;
use shoal_cluster::intent::model::node::Availability;
use shoal_cluster::intent::model::verbatim::Verbatim;
use shoal_cluster::name::Name;
use shoal_cluster::{NodeId, TrustCommand};
use tokio::sync::{mpsc, oneshot};

use super::{lock, nodes, settings};
use crate::api::http::body::Parsed;
use crate::api::http::error::{ApiError, shown};
use crate::api::http::params::Params;
use crate::api::{NodeHandle, Unlock};
use crate::driver::commands::ApplyError;
use crate::identity::Token;
use crate::identity::admission::DEFAULT_PORT;
use crate::sys::host;

/// Where Swarm's managers admit nodes.
const SWARM_PORT: u16 = 2377;

/// Whether a node is in a shoal, and where it is asked to change that.
#[derive(Clone, Debug)]
pub enum Standing {
    /// It waits to be told to found one or to join one.
    Waits(mpsc::Sender<Enter>),
    /// It is a manager that waits for the key which unlocks it.
    Locked(mpsc::Sender<Unlock>),
    /// It is a member, and can be asked to leave for good; the answer comes once it has left.
    Member(mpsc::Sender<oneshot::Sender<()>>),
}

/// A request to found a shoal, or to join one.
#[derive(Debug)]
pub struct Enter {
    /// The seeds and the token, to join.
    pub join: Option<(Vec<String>, Token)>,
    /// The node's name, if it is not the one that it was started with.
    pub name: Option<Name>,
    /// Where it is to listen.
    pub endpoints: Endpoints,
    /// Whether it takes tasks at first.
    pub availability: Availability,
    /// The pool of a new shoal, if it is not the one that the node was started with.
    pub pool: Option<Pool>,
    /// The settings of a new shoal.
    pub settings: Verbatim,
    /// Its root, the lifetime of its certificates, and its lock, as far as they are not the usual.
    pub trust: Vec<TrustCommand>,
    /// Takes the node's id once it acts, or why it does not.
    pub answer: oneshot::Sender<Result<NodeId, String>>,
}

/// The addresses that a node was given as it entered its shoal.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Endpoints {
    /// Where it admits nodes, if it is a manager, besides its own port.
    pub listen: Option<SocketAddr>,
    /// Where others reach it.
    pub advertise: Option<IpAddr>,
    /// Where others reach its tunnel.
    pub data_path: Option<IpAddr>,
}

/// The body of both `init` and `join`. `NodeName` is shoal's own.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct EnterBody {
    listen_addr: String,
    advertise_addr: String,
    data_path_addr: String,
    availability: Option<NodeSpecAvailabilityEnum>,
    node_name: Option<Name>,
    force_new_cluster: bool,
    auto_lock_managers: bool,
    default_addr_pool: Vec<String>,
    spec: SwarmSpec,
    remote_addrs: Vec<String>,
    join_token: String,
}

/// `POST /swarm/init`
pub(crate) async fn init(
    State(node): State<NodeHandle>,
    Parsed(mut body): Parsed<EnterBody>,
) -> Result<Json<String>, ApiError> {
    // It is typed to get a quorum back, and none was lost.
    if body.force_new_cluster && !node.waits() && !node.is_removed() {
        return node.check_manager().map(|()| Json(node.about.id.to_string()));
    }
    if body.auto_lock_managers {
        body.spec.encryption_config.get_or_insert_default().auto_lock_managers = Some(true);
    }
    Ok(Json(enter(&node, body, None).await?.to_string()))
}

/// `POST /swarm/join`
pub(crate) async fn join(
    State(node): State<NodeHandle>,
    Parsed(body): Parsed<EnterBody>,
) -> Result<StatusCode, ApiError> {
    if !node.waits() {
        return Err(ApiError::PartOfOne);
    }
    let token = body.join_token.parse::<Token>().map_err(|error| ApiError::BadRequest(error.to_string()))?;
    if body.remote_addrs.is_empty() {
        return Err(ApiError::BadRequest("RemoteAddrs is empty: name a manager of the shoal".to_owned()));
    }
    let seeds = body.remote_addrs.iter().flat_map(|remote| seeds(remote)).collect();
    enter(&node, body, Some((seeds, token))).await.map(|_| StatusCode::OK)
}

async fn enter(node: &NodeHandle, body: EnterBody, join: Option<(Vec<String>, Token)>) -> Result<NodeId, ApiError> {
    let Standing::Waits(daemon) = &node.standing else { return Err(ApiError::PartOfOne) };
    let trust = if join.is_none() { settings::changes(node, &body.spec, true)? } else { Vec::new() };
    let reachable = |field, text| match address(field, text)? {
        Some(address) if address.ip().is_unspecified() => Err(no_address(field, text)),
        address => Ok(address.map(|address| address.ip())),
    };
    let endpoints = Endpoints {
        listen: address("ListenAddr", &body.listen_addr)?,
        advertise: reachable("AdvertiseAddr", &body.advertise_addr)?,
        data_path: reachable("DataPathAddr", &body.data_path_addr)?,
    };
    let (availability, settings) = (nodes::accept_availability(body.availability), settings::accept(&body.spec)?);
    let pool = match &body.default_addr_pool[..] {
        [] => None,
        [pool] => Some(pool.parse().map_err(|why| ApiError::BadRequest(format!("DefaultAddrPool: {why}")))?),
        _ => return Err(ApiError::NotSupported("more than one --default-addr-pool (DefaultAddrPool)".to_owned())),
    };
    let (answer, entered) = oneshot::channel();
    // The daemon listens no more once it has entered for somebody else.
    let request = Enter { join, name: body.node_name, endpoints, availability, pool, settings, trust, answer };
    daemon.send(request).await.map_err(|_| ApiError::PartOfOne)?;
    entered.await.map_err(|_| ApiError::PartOfOne)?.map_err(ApiError::Unavailable)
}

/// `POST /swarm/leave`: hands this node's tasks over, and leaves the shoal for good. Answered once it has left.
pub(crate) async fn leave(State(node): State<NodeHandle>, params: Params) -> Result<impl IntoResponse, ApiError> {
    let Standing::Member(daemon) = &node.standing else {
        if node.is_locked() {
            params.flag("force").then_some(()).ok_or(ApiError::Locked)?;
            return lock::ask(&node, None).await.map(|()| [(header::CONNECTION, "close")]);
        }
        return Err(ApiError::Unavailable("This node is not part of a swarm".to_owned()));
    };
    let others_are_up = node.views().members.iter().any(|member| member.id != node.about.id && member.state.is_up());
    if !others_are_up && !node.is_removed() && node.check_manager().is_ok() && !params.flag("force") {
        return Err(ApiError::Conflict(
            "no other node of this shoal is up: its services, secrets and configs would go with this one. Start another \
             node, or use `--force` to suppress this message."
                .to_owned(),
        ));
    }
    let (answer, left) = oneshot::channel();
    daemon.send(answer).await.map_err(|_| ApplyError::Stopping)?;
    left.await.map_err(|_| ApplyError::Stopping)?;
    Ok([(header::CONNECTION, "close")])
}

/// Splits `HOST[:PORT]`; an IPv6 address may lack its brackets if there is no port.
fn split(text: &str) -> Option<(&str, u16)> {
    let text = text.trim_start_matches("tcp://");
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) if !host.contains(':') || host.ends_with(']') => (host, port.parse().ok()?),
        _ => (text, SWARM_PORT),
    };
    Some((host.trim_matches(['[', ']']), port))
}

/// Reads an address or the name of an interface, with or without a port; none if the text is empty.
fn address(field: &str, text: &str) -> Result<Option<SocketAddr>, ApiError> {
    let read = || {
        let (name, port) = split(text)?;
        let name = if name.is_empty() { "0.0.0.0" } else { name };
        Some(SocketAddr::new(name.parse().ok().or_else(|| host::address_of(name))?, port))
    };
    (!text.is_empty()).then(|| read().ok_or_else(|| no_address(field, text))).transpose()
}

fn no_address(field: &str, text: &str) -> ApiError {
    ApiError::BadRequest(format!(
        "invalid {field} {:?}: expected an address, or an interface that has one",
        shown(text)
    ))
}

/// Returns where to ask for admission. A manager that `shoal up` made does not listen at Swarm's port.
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
    fn addresses_are_read_as_scripts_write_them() {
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
