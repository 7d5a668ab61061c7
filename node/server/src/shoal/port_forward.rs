//! Handles `POST /shoal/services/{id}/port-forward`, which connects the client to a TCP port of one of the tasks.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use hyper::upgrade::OnUpgrade;
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::{NodeId, Views};
use shoal_operations::cluster::ClusterAccess;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::engine::exec::take_upgrade;
use crate::http::connections::split_upgraded;
use crate::http::error::ApiError;
use crate::http::params::{Params, Segment};
use crate::http::trace;
use crate::lookup;
use crate::networks::host_network;

/// Number of tasks that are tried for one connection.
const TASKS_MAX: usize = 3;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Idle time before keepalive probes, and their interval. They end connections to tasks whose node has failed.
const KEEPALIVE: Duration = Duration::from_secs(5);
const BUFFER_BYTES: usize = 64 << 10;

pub async fn connect(
    State(cluster): State<ClusterAccess>,
    Segment(id): Segment,
    params: Params,
    mut request: Request,
) -> Result<Response, ApiError> {
    cluster.check_manager()?;
    let port = u16::try_from(params.number("port")?).ok().filter(|port| *port != 0);
    let port = port.ok_or_else(|| ApiError::BadRequest("port must be a number from 1 to 65535".to_owned()))?;
    let upgrade = require_upgrade(&mut request)?;

    let views = cluster.views();
    let service = lookup::service(&views, &id)?;
    let mut first_error = None;
    for address in addresses(&views, cluster.about.id, service) {
        match dial(SocketAddr::new(address, port)).await {
            Ok(task) => return Ok(forward(upgrade, task)),
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }

    let name = &service.spec.name;
    Err(ApiError::Conflict(match first_error {
        None => format!("service {name} has no running task: run `shoal service ps {name}` to see why"),
        Some(error) => format!(
            "cannot connect to port {port} of service {name}: {error}; check that the service listens on this port, \
             and not only on 127.0.0.1"
        ),
    }))
}

pub(crate) fn require_upgrade(request: &mut Request) -> Result<OnUpgrade, ApiError> {
    take_upgrade(request).ok_or_else(|| ApiError::BadRequest("this request needs the header `Upgrade: tcp`".to_owned()))
}

/// Returns the response after which the client is connected to `stream`.
pub(crate) fn forward(upgrade: OnUpgrade, stream: TcpStream) -> Response {
    trace::spawn(relay(upgrade, stream));
    (StatusCode::SWITCHING_PROTOCOLS, [(header::CONNECTION, "Upgrade"), (header::UPGRADE, "tcp")]).into_response()
}

/// Lists the addresses to try. The order is stable, so that consecutive connections reach the same task.
fn addresses(views: &Views, own: NodeId, service: &Service) -> Vec<IpAddr> {
    let of_service = views.tasks_of(&service.id).iter();
    let mut tasks: Vec<_> =
        of_service.filter(|task| task.reachable && task.report.state == TaskState::Running).collect();
    tasks.sort_by_key(|task| (!task.desired, task.node != own, task.report.slot));

    let mut addresses = Vec::new();
    for task in tasks.into_iter().take(TASKS_MAX) {
        // A node can report any address for its tasks, so only addresses in its own block are used.
        let Some(block) = views.blocks.get(&task.node) else { continue };
        if !host_network::is_used_by(service) {
            addresses.extend(task.report.addresses.iter().filter(|address| block.contains(*address)));
        } else if task.node == own {
            addresses.push(Ipv4Addr::LOCALHOST.into());
        } else {
            addresses.extend(block.node().iter());
        }
    }
    addresses
}

pub(crate) async fn dial(address: SocketAddr) -> io::Result<TcpStream> {
    let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await??;
    stream.set_nodelay(true)?;
    SockRef::from(&stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE))?;
    Ok(stream)
}

async fn relay(upgrade: OnUpgrade, mut task: TcpStream) {
    let Ok(upgraded) = upgrade.await else { return };
    let (reader, writer) = split_upgraded(upgraded).await;
    let mut client = tokio::io::join(reader, writer);

    if let Err(error) =
        tokio::io::copy_bidirectional_with_sizes(&mut client, &mut task, BUFFER_BYTES, BUFFER_BYTES).await
    {
        tracing::debug!(%error, "a forwarded connection was interrupted");
    }
}
