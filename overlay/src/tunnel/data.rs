//! The data threads: packets from the TUN to peers and from peers to the TUN.
//!
//! The first thread reads the TUN, runs QUIC, and carries the first stripe both ways. Where there are processors for
//! more stripes, each has a thread for either way. All end when the sender of routes is dropped.

mod inbound;
mod outbound;
mod senders;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quinn::Endpoint;
use shoal_cluster::plan::routes::Routes;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use self::inbound::Inbound;
use self::outbound::Outbound;
use self::senders::Senders;
use crate::OverlayError;
use crate::ingress::raw_sockets::Clients;
use crate::ingress::{Ingress, Published};
use crate::link::tun::Tun;
use crate::thread::{self, JoinOnDrop, Ready};
use crate::tunnel::endpoint::{self, Close, Configs};
use crate::tunnel::peers::{Identity, Peers};
use crate::tunnel::socket::{ForQuic, QuicSocket, Socket};
use crate::tunnel::stats::Counters;

/// How long a stopping node waits for its peers to hear of it.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(300);

/// What the data threads are made of.
pub(crate) struct Parts {
    pub(crate) identity: Identity,
    pub(crate) configs: Configs,
    /// One for each stripe.
    pub(crate) sockets: Vec<Socket>,
    pub(crate) tun: Tun,
    pub(crate) counters: Arc<Counters>,
}

/// Where packets may go.
#[derive(Clone, Debug, Default)]
pub(crate) struct Ways {
    /// Between tasks; nothing is carried before these are known.
    pub(crate) routes: Option<Arc<Routes>>,
    /// From outside.
    pub(crate) published: Arc<Published>,
}

/// What one thread carries packets with. Only the socket is its own.
#[derive(Clone)]
struct Shard {
    socket: Arc<Socket>,
    tun: Arc<Tun>,
    peers: Arc<Peers>,
    quic: ForQuic,
    counters: Arc<Counters>,
    clients: Arc<Clients>,
    ingress: Arc<Mutex<Ingress>>,
}

impl Shard {
    /// Reads its socket for as long as the runtime of this thread lives.
    fn spawn(self) -> io::Result<()> {
        let socket = thread::watch(&self.socket.udp)?;
        tokio::spawn(Inbound::new(self).read_socket(socket));
        Ok(())
    }
}

/// Carries packets until `ways` has no sender any more; lets peers in once it has its first routes.
pub(crate) async fn run(parts: Parts, mut ways: watch::Receiver<Ways>, ready: Ready) {
    let mut threads = Vec::new();
    let running = watch::Sender::new(());
    let (endpoint, peers) = match start(parts, &running, &mut threads) {
        Ok(started) => started,
        Err(error) => return ready.report(Err(error)),
    };
    ready.report(Ok(()));
    let mut accepting = None;
    while ways.changed().await.is_ok() {
        let wanted = ways.borrow_and_update().clone();
        if let Some(routes) = wanted.routes {
            peers.set_routes(&routes);
            peers.set_published(wanted.published);
            accepting.get_or_insert_with(|| tokio::spawn(Arc::clone(&peers).accept()));
        }
    }
    peers.stop();
    endpoint.close(Close::Shutdown.code(), Close::Shutdown.text().as_bytes());
    // Peers that do not answer notice by their idle timeout.
    let _ = timeout(SHUTDOWN_TIMEOUT, endpoint.wait_idle()).await;
}

/// Starts the loops of this thread, and the other threads, which end with `running`.
fn start(
    Parts { identity, configs, sockets, tun, counters }: Parts,
    running: &watch::Sender<()>,
    threads: &mut Vec<JoinOnDrop>,
) -> Result<(Endpoint, Arc<Peers>), OverlayError> {
    let sockets: Vec<_> = sockets.into_iter().map(Arc::new).collect();
    let senders = Senders::start(&sockets, &counters)?;
    let (socket, tun) = (Arc::clone(&sockets[0]), Arc::new(tun));
    let (shared, quic) = QuicSocket::new(&socket);
    let endpoint = endpoint::endpoint(configs, shared).map_err(OverlayError::Thread)?;
    let (clients, ingress) = (Arc::new(Clients::open()), Arc::new(Mutex::new(Ingress::new(identity.node))));
    let (connected, mut connections) = mpsc::unbounded_channel();
    let peers = Peers::new(identity, endpoint.clone(), &socket, Arc::clone(&counters), connected);
    let first = Shard { socket, tun, peers: Arc::clone(&peers), quic, counters, clients, ingress };
    for socket in sockets.into_iter().skip(1) {
        let (shard, mut running) = (Shard { socket, ..first.clone() }, running.subscribe());
        threads.push(thread::start("shoal-overlay", move |ready| async move {
            ready.report(shard.spawn().map_err(OverlayError::Thread));
            while running.changed().await.is_ok() {}
        })?);
    }
    first.clone().spawn().map_err(OverlayError::Thread)?;
    let readable = thread::watch(&first.tun.0).map_err(OverlayError::Thread)?;
    tokio::spawn(Outbound::new(first.clone(), senders).read_tun(readable));
    tokio::spawn(Arc::clone(&peers).maintain_channels());
    tokio::spawn(async move {
        while let Some((peer, connection)) = connections.recv().await {
            tokio::spawn(Inbound::new(first.clone()).read_connection(peer, connection));
        }
    });
    Ok((endpoint, peers))
}
