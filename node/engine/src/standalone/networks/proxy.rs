//! Serves the clients of a container's published ports that DNAT does not cover.
//!
//! These are clients on loopback, other containers and tasks, and IPv6 clients of a container without IPv6.

use std::cell::RefCell;
use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use shoal_sys::supervisor::supervised;
use socket2::{SockRef, Socket};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::ports::Published;
use crate::network::ports::datagrams::{Datagrams, FlowKey};
use crate::network::ports::splice::Splice;

/// The limits for the TCP connections and the UDP flows of one container.
const CONNECTIONS_MAX: usize = 8_192;
const FLOWS_MAX: usize = 4_096;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// A UDP flow ends when it has had no datagrams for this long.
const FLOW_TIMEOUT: Duration = Duration::from_secs(90);
/// The pause after `accept` has failed, for example because the daemon is out of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

thread_local! {
    static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; 1 << 16]);
}

/// The listeners of one container.
pub(super) struct Proxy {
    target: watch::Sender<Option<IpAddr>>,
    listeners: JoinSet<()>,
}

/// The destination of one listener's clients.
#[derive(Clone)]
struct Backend {
    address: watch::Receiver<Option<IpAddr>>,
    port: u16,
    permits: Arc<Semaphore>,
}

/// The datagrams between one client and the container.
struct Flow {
    socket: Arc<UdpSocket>,
    last_used: Arc<Mutex<Instant>>,
    permit: OwnedSemaphorePermit,
    _replies: AbortOnDropHandle<()>,
}

impl Proxy {
    pub(super) fn start(sockets: Vec<(Published, Socket)>, target: Option<IpAddr>) -> io::Result<Self> {
        let target = watch::Sender::new(target);
        let connections = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        let flows = Arc::new(Semaphore::new(FLOWS_MAX));

        let mut listeners = JoinSet::new();
        for (Published { port, .. }, socket) in sockets {
            let permits = Arc::clone(if port.is_udp() { &flows } else { &connections });
            let backend = Backend { address: target.subscribe(), port: port.number, permits };
            if port.is_udp() {
                let listener = serve_udp(Arc::new(Datagrams::new(socket.into())?), backend);
                listeners.spawn(supervised("container-udp-port", listener));
            } else {
                let listener = serve_tcp(TcpListener::from_std(socket.into())?, backend);
                listeners.spawn(supervised("container-tcp-port", listener));
            }
        }
        Ok(Self { target, listeners })
    }

    /// Sets the container's address. A change ends the open connections.
    pub(super) fn set_target(&self, target: Option<IpAddr>) {
        self.target.send_if_modified(|current| std::mem::replace(current, target) != target);
    }

    /// Frees the ports. Open connections still deliver the data that the container has sent.
    pub(super) async fn close(mut self) {
        self.listeners.shutdown().await;
    }
}

impl Backend {
    fn current(&mut self) -> io::Result<SocketAddr> {
        let address = self.address.borrow_and_update().ok_or(io::ErrorKind::HostUnreachable)?;
        Ok(SocketAddr::new(address, self.port))
    }
}

async fn serve_tcp(listener: TcpListener, backend: Backend) {
    loop {
        match listener.accept().await {
            Ok((client, _)) => drop(tokio::spawn(forward(client, backend.clone()))),
            Err(_) => sleep(ACCEPT_PAUSE).await,
        }
    }
}

async fn forward(client: TcpStream, mut backend: Backend) -> io::Result<()> {
    let _permit = Arc::clone(&backend.permits).try_acquire_owned().map_err(io::Error::other)?;
    let container = timeout(CONNECT_TIMEOUT, TcpStream::connect(backend.current()?)).await??;

    let is_gone = async {
        // The channel is closed when the container has exited.
        let _ = backend.address.changed().await;
    };
    Splice::new(client, container)?.run(is_gone).await
}

async fn serve_udp(listener: Arc<Datagrams>, mut backend: Backend) {
    let mut flows: HashMap<FlowKey, Flow> = HashMap::new();
    let mut sweeps = tokio::time::interval(FLOW_TIMEOUT / 3);

    loop {
        tokio::select! {
            biased;
            Ok(()) = backend.address.changed() => flows.clear(),
            _ = sweeps.tick(), if !flows.is_empty() => {
                flows.retain(|_, flow| flow.last_used.lock().elapsed() < FLOW_TIMEOUT);
            }
            Ok(()) = listener.readable() => {
                // A datagram that cannot be forwarded is dropped.
                let _ = BUFFER.with_borrow_mut(|buffer| relay(&listener, &mut backend, &mut flows, buffer));
                tokio::task::consume_budget().await;
            }
            else => return,
        }
    }
}

/// Forwards one datagram. At the limit, a new flow replaces the flow that has been idle longest.
fn relay(
    listener: &Arc<Datagrams>,
    backend: &mut Backend,
    flows: &mut HashMap<FlowKey, Flow>,
    buffer: &mut [u8],
) -> io::Result<()> {
    let (length, key) = listener.try_receive(buffer)?;
    if !flows.contains_key(&key) {
        let permit = Arc::clone(&backend.permits).try_acquire_owned().ok().or_else(|| {
            let idlest = *flows.iter().min_by_key(|(_, flow)| *flow.last_used.lock())?.0;
            flows.remove(&idlest).map(|flow| flow.permit)
        });
        let permit = permit.ok_or(io::ErrorKind::QuotaExceeded)?;
        flows.insert(key, Flow::open(listener, key, backend.current()?, permit)?);
    }

    let flow = &flows[&key];
    *flow.last_used.lock() = Instant::now();
    // Tokio would refuse to send until it has polled a new socket.
    SockRef::from(&*flow.socket).send(&buffer[..length]).map(drop)
}

impl Flow {
    fn open(listener: &Arc<Datagrams>, key: FlowKey, to: SocketAddr, permit: OwnedSemaphorePermit) -> io::Result<Self> {
        let socket = std::net::UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        socket.connect(to)?;
        socket.set_nonblocking(true)?;
        let socket = Arc::new(UdpSocket::from_std(socket)?);
        let last_used = Arc::new(Mutex::new(Instant::now()));

        // The task must not keep the port open.
        let listener = Arc::downgrade(listener);
        let container = Arc::clone(&socket);
        let used = Arc::clone(&last_used);
        let replies = tokio::spawn(async move {
            while container.readable().await.is_ok() {
                let _ = BUFFER.with_borrow_mut(|buffer| {
                    let length = container.try_recv(buffer)?;
                    *used.lock() = Instant::now();
                    listener.upgrade().map_or(Ok(()), |listener| listener.reply(key, &buffer[..length]))
                });
                tokio::task::consume_budget().await;
            }
        });
        Ok(Self { socket, last_used, permit, _replies: AbortOnDropHandle::new(replies) })
    }
}
