//! Listens on published ports and proxies each client to a task of the service, on whichever node the task runs.
//!
//! The ports in the views are compared with the open ports, so it is safe to skip a view or to apply it twice. During
//! a restart, the daemon hands its listening sockets to its successor, and new clients wait in the socket's queue. A
//! separate process finishes the open connections. See `docs/internals/network.md#published-ports`.

mod choice;
pub(crate) mod datagrams;
mod finisher;
mod holder;
mod permits;
pub(crate) mod splice;
mod tcp;
#[cfg(test)]
mod tests;
mod udp;

use std::collections::{BTreeMap, BTreeSet};
use std::future::{pending, poll_fn};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use shoal_cluster::NodeId;
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::intent::model::service::network::{Outside, Protocol, PublishMode};
use shoal_sys::error_chain::chain;
use shoal_sys::supervisor;
use socket2::{Domain, Socket, Type};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use self::choice::Backends;
use self::datagrams::Datagrams;
use self::permits::Permits;
use self::tcp::Connections;
use super::backends::ServedPort;

pub use self::finisher::{FINISHER, finisher_main};
pub use super::labels::{check_labels, check_sessions};

/// The listen backlog. This is the kernel's default limit (`somaxconn`).
pub(crate) const BACKLOG: i32 = 4_096;
/// The maximum number of closed ports that are explained one by one, because a whole range may be closed.
const NAMED_MAX: usize = 16;
/// The node's DNS server uses this port at its overlay addresses, and shares it with a published port.
const DNS_PORT: u16 = 53;
/// A loopback address on which no DNS server listens unless it listens on all addresses.
const UNUSED_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 53, 53, 53);

/// A port, and the host address to which it is limited.
pub type Binding = (Outside, Option<IpAddr>);
/// The loop that owns the socket of a TCP port.
type AcceptLoop = Mutex<Pin<Box<dyn Future<Output = ()> + Send>>>;

/// The published ports of this node.
#[derive(Debug, Default)]
pub struct Ports {
    open: Mutex<BTreeMap<Outside, Open>>,
    /// The sockets inherited from the previous daemon. The first call to [`Self::follow`] reuses or closes them.
    inherited: Mutex<BTreeMap<Binding, Socket>>,
    /// The ports that could not be opened, each with its service and the error.
    closed: Mutex<BTreeMap<Outside, (String, io::ErrorKind)>>,
    permits: Permits,
    connections: Connections,
}

/// An open port. Dropping it closes the listener, but established connections continue.
#[derive(Debug)]
struct Open {
    address: SocketAddr,
    backends: watch::Sender<Arc<Backends>>,
    listener: AbortOnDropHandle<()>,
    accept_loop: Weak<AcceptLoop>,
}

impl Drop for Open {
    fn drop(&mut self) {
        // An aborted task closes its socket only later, but the port may be bound again at once, on another address.
        if let Some(accept_loop) = self.accept_loop.upgrade() {
            *accept_loop.lock() = Box::pin(pending::<()>());
        }
    }
}

impl Ports {
    /// Creates the port manager. Inherited sockets in `inherited` are reused for ports that are still published.
    pub fn new(inherited: Vec<OwnedFd>) -> Self {
        let sockets = inherited.into_iter().map(Socket::from).filter_map(|socket| Some((binding_of(&socket)?, socket)));
        Self { inherited: Mutex::new(sockets.collect()), ..Self::default() }
    }

    /// Returns the addresses on which this node listens for clients.
    pub fn listening(&self) -> Vec<SocketAddr> {
        self.open.lock().values().map(|open| open.address).collect()
    }

    /// Stops accepting clients and suspends the open connections. New clients wait in the socket's queue if another
    /// process holds the socket. The ports still count as open, so that the kernel keeps forwarding external clients.
    pub async fn finish(&self) {
        self.connections.exiting.cancel();
        for port in self.open.lock().values() {
            port.listener.abort();
        }
        self.connections.wait().await;
    }

    /// Passes the connections that [`Self::finish`] has suspended to a process that outlives this one.
    pub fn pass_on_connections(&self) {
        let suspended = std::mem::take(&mut *self.connections.suspended.lock());
        if !suspended.is_empty()
            && let Err(error) = finisher::start(&suspended)
        {
            tracing::warn!(%error, connections = suspended.len(), "cannot keep the proxied connections open");
        }
    }

    /// Opens and closes ports to match `wanted`. Returns the ports that are open or can be opened.
    ///
    /// Unless `may_open` is set, new ports are only checked. This lets the firewall rules come first, so that the
    /// proxy never gets the external clients that the kernel should forward.
    pub fn follow(&self, own: &NodeId, wanted: &BTreeMap<Outside, ServedPort>, may_open: bool) -> BTreeSet<Outside> {
        let mut open = self.open.lock();
        if self.connections.exiting.is_cancelled() {
            return open.keys().copied().collect();
        }

        let mut closed = self.closed.lock();
        open.retain(|outside, known| {
            wanted.get(outside).is_some_and(|port| port.forwarded.address == limit_of(known.address))
        });
        closed.retain(|outside, _| wanted.contains_key(outside));

        let mut available = BTreeSet::new();
        let mut logged = 0;
        for (&outside, port) in wanted {
            let backends = Backends::new(own, port);
            if let Some(known) = open.get(&outside) {
                known.backends.send_if_modified(|current| {
                    let differs = **current != backends;
                    if differs {
                        *current = Arc::new(backends);
                    }
                    differs
                });
                continue;
            }

            let service = backends.service.clone();
            let binding = (outside, port.forwarded.address);
            let opened = if open.len() + available.len() >= self.permits.ports_max {
                Err(io::ErrorKind::QuotaExceeded.into())
            } else if may_open || self.inherited.lock().contains_key(&binding) {
                self.open(binding, backends).map(Some)
            } else {
                bind(binding).map(|_| None)
            };
            match opened {
                Ok(None) => {
                    available.insert(outside);
                }
                Ok(Some(opened)) => {
                    closed.remove(&outside);
                    open.insert(outside, opened);
                }
                // No client can arrive at an address that this host lacks, so nothing is wrong yet.
                Err(_) if is_absent(binding) => {
                    closed.remove(&outside);
                }
                Err(error) => {
                    let is_new = closed.insert(outside, (service.clone(), error.kind())).is_none();
                    if is_new && logged < NAMED_MAX {
                        logged += 1;
                        let port = shown(outside);
                        tracing::warn!(%port, service, error = chain(&error), "cannot open a published port; retrying");
                    }
                }
            }
        }

        self.inherited.lock().clear();
        open.keys().copied().chain(available).collect()
    }

    fn open(&self, binding @ (outside, _): Binding, backends: Backends) -> io::Result<Open> {
        let inherited = self.inherited.lock().remove(&binding);
        let socket = inherited.map_or_else(|| bind(binding), Ok)?;
        let address = socket.local_addr()?.as_socket().ok_or(io::ErrorKind::InvalidData)?;

        let (sender, receiver) = watch::channel(Arc::new(backends));
        let permits = self.permits.of_port();
        let mut accept_loop = Weak::new();
        let listener = match outside.0 {
            Protocol::Udp => {
                supervisor::spawn("udp-port", udp::serve(Datagrams::new(socket.into())?, receiver, permits))
            }
            _ => {
                let listener = TcpListener::from_std(socket.into())?;
                let serve = tcp::serve(listener, receiver, permits, self.connections.clone());
                let serve = Arc::new(AcceptLoop::new(Box::pin(serve)));
                accept_loop = Arc::downgrade(&serve);
                supervisor::spawn("tcp-port", poll_fn(move |context| serve.lock().as_mut().poll(context)))
            }
        };
        Ok(Open { address, backends: sender, listener: AbortOnDropHandle::new(listener), accept_loop })
    }

    /// Returns the ports that should be open on this node but are not.
    pub fn closed(&self) -> BTreeSet<Outside> {
        self.closed.lock().keys().copied().collect()
    }

    /// Returns a message that names the process using a port, or `None` if no other process uses it.
    pub fn taken(&self, binding @ (outside, _): Binding) -> Option<String> {
        // Hold the lock, so that `follow` does not try to open the port during this test.
        let open = self.open.lock();
        let is_taken = !open.contains_key(&outside) && is_in_use(binding);
        drop(open);

        is_taken.then(|| format!("port {} is taken: {}", shown(outside), holder::of(outside)))
    }

    /// Returns a warning with advice for each port that could not be opened.
    pub fn warnings(&self) -> Vec<String> {
        let closed = self.closed.lock().clone();

        let mut warnings = Vec::new();
        let others = closed.len().saturating_sub(NAMED_MAX);
        for (outside, (service, kind)) in closed.into_iter().take(NAMED_MAX) {
            let reason = match kind {
                io::ErrorKind::AddrInUse => holder::of(outside),
                io::ErrorKind::QuotaExceeded => {
                    "the daemon's limit of open files allows no more ports: raise LimitNOFILE".to_owned()
                }
                kind => kind.to_string(),
            };
            warnings.push(format!("port {} of service {service} is not open on this node: {reason}", shown(outside)));
        }
        if others > 0 {
            warnings.push(format!("{others} more published ports are not open on this node"));
        }
        warnings
    }
}

/// Returns the host-mode ports that the daemon opens for a service. Tasks on the host network open their own ports.
pub fn on_host(service: &Service) -> impl Iterator<Item = Binding> {
    let ports = service.spec.endpoint.ports.iter().filter(|_| !service.spec.task.container.host_network);
    ports.filter(|port| port.mode == PublishMode::Host).filter_map(|port| Some((port.outside()?, port.address())))
}

/// Returns `true` if a socket on this host has the port at an address at which its clients would arrive.
pub fn is_in_use(binding: Binding) -> bool {
    bind(binding).is_err_and(|why| why.kind() == io::ErrorKind::AddrInUse) && !is_absent(binding)
}

/// Returns `true` if a port is limited to an address that this host does not have at the moment.
fn is_absent((_, address): Binding) -> bool {
    let Some(address) = address else { return false };
    UdpSocket::bind((address, 0)).is_err_and(|why| why.kind() == io::ErrorKind::AddrNotAvailable)
}

/// Listens on a TCP port on all addresses of the host. The error names the process that is using the port.
pub fn listen(number: u16) -> Result<std::net::TcpListener, String> {
    let port = (Protocol::Tcp, number);
    let explain =
        |error: io::Error| if error.kind() == io::ErrorKind::AddrInUse { holder::of(port) } else { error.to_string() };
    bind((port, None)).map(Into::into).map_err(explain)
}

/// Formats a port as Docker does, such as `8080/tcp`.
pub fn shown((protocol, number): Outside) -> String {
    let protocol = match protocol {
        Protocol::Tcp => "tcp",
        Protocol::Udp => "udp",
        Protocol::Sctp => "sctp",
    };
    format!("{number}/{protocol}")
}

/// Returns the address to which a socket is limited, or `None` if it is bound to all addresses.
fn limit_of(address: SocketAddr) -> Option<IpAddr> {
    Some(address.ip()).filter(|address| !address.is_unspecified())
}

/// Returns the port of a socket that [`bind`] may have created. The previous daemon also leaves its connections.
fn binding_of(socket: &Socket) -> Option<Binding> {
    let address = socket.local_addr().ok()?.as_socket()?;
    let protocol = if socket.r#type().ok()? == Type::DGRAM { Protocol::Udp } else { Protocol::Tcp };
    let is_port = match address.ip() {
        ip if ip.is_unspecified() || ip.is_loopback() => true,
        IpAddr::V4(_) => socket.freebind_v4().ok()?,
        IpAddr::V6(_) => socket.freebind_v6().ok()?,
    };
    is_port.then_some(((protocol, address.port()), limit_of(address)))
}

/// Binds a port on its address, or else on all addresses of the host, including IPv6 if the kernel has it.
fn bind(((protocol, port), limit): Binding) -> io::Result<Socket> {
    let kind = if protocol == Protocol::Udp { Type::DGRAM } else { Type::STREAM };
    let (socket, address): (Socket, SocketAddr) = if let Some(limit) = limit {
        let address = SocketAddr::new(limit, port);
        (Socket::new(Domain::for_address(address), kind, None)?, address)
    } else if let Ok(socket) = Socket::new(Domain::IPV6, kind, None) {
        socket.set_only_v6(false)?;
        (socket, (Ipv6Addr::UNSPECIFIED, port).into())
    } else {
        (Socket::new(Domain::IPV4, kind, None)?, (Ipv4Addr::UNSPECIFIED, port).into())
    };

    socket.set_nonblocking(true)?;
    if kind == Type::STREAM {
        socket.set_reuse_address(true)?;
    }

    match limit {
        None => share_dns_port(&socket, kind, port)?,
        Some(address) if address.is_loopback() => {}
        // Every node binds the address, even if it lacks it. The port then works from the moment at which a VPN
        // connects or a floating address arrives.
        Some(IpAddr::V4(_)) => socket.set_freebind_v4(true)?,
        Some(IpAddr::V6(_)) => socket.set_freebind_v6(true)?,
    }
    socket.bind(&address.into())?;
    if kind == Type::STREAM {
        socket.listen(BACKLOG)?;
    }
    Ok(socket)
}

/// Lets a socket for all addresses use port 53 next to the node's DNS server.
pub(crate) fn share_dns_port(socket: &Socket, kind: Type, port: u16) -> io::Result<()> {
    if port == DNS_PORT {
        // Share the port only with sockets for single addresses, which take precedence. Another socket for all
        // addresses would get half of the clients.
        Socket::new(Domain::IPV4, kind, None)?.bind(&SocketAddr::from((UNUSED_ADDRESS, port)).into())?;
        socket.set_reuse_port(true)?;
    }
    Ok(())
}
