//! Published ports: this node listens at each, and passes on what comes to a task of the service, wherever that runs.
//!
//! Input: the present views. Output: open ports, and why others are not. A port is compared with what is open, so that
//! a view may be skipped or come twice. A daemon that ends for a restart leaves its sockets to the next one, in which
//! clients wait. See `docs/design/0046-published-ports.md`.

mod datagrams;
mod holder;
mod permits;
mod tcp;
#[cfg(test)]
mod tests;
mod udp;
mod wanted;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::Arc;

use parking_lot::Mutex;
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::intent::model::service::network::{Outside, Port, Protocol, PublishMode};
use shoal_cluster::{NodeId, Views};
use socket2::{Domain, Socket, Type};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use self::datagrams::Datagrams;
use self::permits::Permits;
use self::wanted::{Backends, wanted};
use crate::sys::error_chain::chain;

pub use self::wanted::{check_labels, has_sessions, listens_on_ipv6, prefers_local, tasks_of};

/// How many connections the kernel keeps for us to accept: as many as its own limit allows by default.
const BACKLOG: i32 = 4_096;
/// Here the node answers names, at its address in the overlay.
const NAMES: u16 = 53;

/// The published ports of this node.
#[derive(Debug, Default)]
pub struct Ports {
    open: Mutex<BTreeMap<Outside, Open>>,
    /// The sockets of the last daemon, for the ports that are opened first.
    kept: Mutex<Vec<Socket>>,
    /// Those that cannot be opened, with the service and what the system said.
    closed: Mutex<BTreeMap<Outside, (String, io::ErrorKind)>>,
    places: Permits,
    /// The connections. Closed once no more are to be taken.
    connections: TaskTracker,
}

/// An open port. Dropped, it is closed; connections that are under way go on.
#[derive(Debug)]
struct Open {
    address: SocketAddr,
    backends: watch::Sender<Arc<Backends>>,
    _listens: AbortOnDropHandle<()>,
}

impl Ports {
    /// Returns ports that are opened with these sockets of the last daemon, as far as they are still published.
    pub fn new(kept: Vec<OwnedFd>) -> Self {
        Self { kept: Mutex::new(kept.into_iter().map(Socket::from).collect()), ..Self::default() }
    }

    /// Returns the addresses at which this node listens for clients.
    pub fn listening(&self) -> Vec<SocketAddr> {
        self.open.lock().values().map(|open| open.address).collect()
    }

    /// Takes no more clients, and returns when those that are connected have ended. Others wait in the sockets, if
    /// somebody has them.
    pub async fn finish(&self) {
        self.connections.close();
        self.open.lock().clear();
        self.connections.wait().await;
    }

    /// Opens and closes ports until those are open that the views want of this node. Returns `true` if all are.
    pub fn follow(&self, own: &NodeId, views: &Views) -> bool {
        let is_out = views.removed.contains_key(own) || self.connections.is_closed();
        let wanted = if is_out { BTreeMap::new() } else { wanted(views) };
        let (mut open, mut closed) = (self.open.lock(), self.closed.lock());
        open.retain(|outside, _| wanted.contains_key(outside));
        closed.retain(|outside, _| wanted.contains_key(outside));
        for (outside, backends) in wanted {
            if let Some(known) = open.get(&outside) {
                known.backends.send_if_modified(|present| {
                    let differs = **present != backends;
                    if differs {
                        *present = Arc::new(backends);
                    }
                    differs
                });
                continue;
            }
            let service = backends.service.clone();
            let opened = match open.len() < self.places.ports_max {
                true => self.open(outside, backends),
                false => Err(io::ErrorKind::QuotaExceeded.into()),
            };
            match opened {
                Ok(opened) => {
                    closed.remove(&outside);
                    open.insert(outside, opened);
                }
                Err(error) => {
                    if closed.insert(outside, (service.clone(), error.kind())).is_none() {
                        let port = shown(outside);
                        tracing::warn!(%port, service, error = chain(&error), "a published port is not open here yet");
                    }
                }
            }
        }
        self.kept.lock().clear();
        closed.is_empty()
    }

    /// Returns the open ports to which anybody may come.
    pub fn open_to_all(&self) -> Vec<Outside> {
        let open = self.open.lock();
        let to_all = open.iter().filter(|(_, port)| port.backends.borrow().is_for_all());
        to_all.map(|(outside, _)| *outside).collect()
    }

    fn open(&self, outside: Outside, backends: Backends) -> io::Result<Open> {
        let kept = self.kept.lock().extract_if(.., |socket| is_for(socket, outside)).next();
        let socket = kept.map_or_else(|| bind(outside), Ok)?;
        let address = socket.local_addr()?.as_socket().ok_or(io::ErrorKind::InvalidData)?;
        let (sender, receiver) = watch::channel(Arc::new(backends));
        let places = self.places.of_port();
        let listens = match outside.0 {
            Protocol::Udp => tokio::spawn(udp::serve(Datagrams::new(socket.into())?, receiver, places)),
            _ => tokio::spawn(tcp::serve(
                TcpListener::from_std(socket.into())?,
                receiver,
                places,
                self.connections.clone(),
            )),
        };
        Ok(Open { address, backends: sender, _listens: AbortOnDropHandle::new(listens) })
    }

    /// Returns the ports that are to be open here and are not.
    pub fn closed(&self) -> BTreeSet<Outside> {
        self.closed.lock().keys().copied().collect()
    }

    /// Says who has a port, if a process of the host does.
    pub fn taken(&self, outside: Outside) -> Option<String> {
        // Locked, so that it is not opened while it is tried.
        let open = self.open.lock();
        let is_taken =
            !open.contains_key(&outside) && bind(outside).is_err_and(|why| why.kind() == io::ErrorKind::AddrInUse);
        drop(open);
        is_taken.then(|| format!("port {} is taken: {}", shown(outside), holder::of(outside)))
    }

    /// Returns what is wrong with the ports of this node, each with what to type.
    pub fn warnings(&self) -> Vec<String> {
        let closed = self.closed.lock().clone();
        let warning = |(outside, (service, kind)): (Outside, (String, io::ErrorKind))| {
            let why = match kind {
                io::ErrorKind::AddrInUse if outside.1 == NAMES => "shoal answers names there".to_owned(),
                io::ErrorKind::AddrInUse => holder::of(outside),
                io::ErrorKind::QuotaExceeded => "as many are open as its limit of open files allows".to_owned(),
                kind => format!("the system says: {kind}"),
            };
            format!("port {} of service {service} is not open on this node: {why}", shown(outside))
        };
        closed.into_iter().map(warning).collect()
    }
}

/// Returns the ports that a service publishes only where its tasks run.
pub fn on_host(service: &Service) -> impl Iterator<Item = Outside> {
    service.spec.endpoint.ports.iter().filter(|port| port.mode == PublishMode::Host).filter_map(Port::outside)
}

/// Returns a port as Docker writes it, such as `8080/tcp`.
pub fn shown((protocol, number): Outside) -> String {
    let protocol = match protocol {
        Protocol::Tcp => "tcp",
        Protocol::Udp => "udp",
        Protocol::Sctp => "sctp",
    };
    format!("{number}/{protocol}")
}

/// Returns `true` if a socket is bound to a port.
fn is_for(socket: &Socket, (protocol, port): Outside) -> bool {
    let address = socket.local_addr().ok().and_then(|address| address.as_socket());
    let is_udp = socket.r#type().is_ok_and(|kind| kind == Type::DGRAM);
    is_udp == (protocol == Protocol::Udp) && address.is_some_and(|address| address.port() == port)
}

/// Binds a port on all addresses of the host, those of IPv6 included if the kernel speaks it.
fn bind((protocol, port): Outside) -> io::Result<Socket> {
    if port == NAMES {
        return Err(io::ErrorKind::AddrInUse.into());
    }
    let kind = if protocol == Protocol::Udp { Type::DGRAM } else { Type::STREAM };
    let (socket, address): (Socket, SocketAddr) = match Socket::new(Domain::IPV6, kind, None) {
        Ok(socket) => {
            socket.set_only_v6(false)?;
            (socket, (Ipv6Addr::UNSPECIFIED, port).into())
        }
        Err(_) => (Socket::new(Domain::IPV4, kind, None)?, (Ipv4Addr::UNSPECIFIED, port).into()),
    };
    socket.set_nonblocking(true)?;
    if kind == Type::STREAM {
        socket.set_reuse_address(true)?;
    }
    socket.bind(&address.into())?;
    if kind == Type::STREAM {
        socket.listen(BACKLOG)?;
    }
    Ok(socket)
}
