//! The data threads, which forward packets between the TUN and the peers.
//!
//! The first thread reads the TUN, runs QUIC and handles the first shard in both directions. Each additional shard has
//! one thread per direction. All threads exit when the sender of the routes is dropped.

mod backlog;
mod inbound;
mod outbound;
mod senders;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use quinn::Endpoint;
use shoal_cluster::plan::routes::Routes;
use shoal_sys::supervisor;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{sleep, timeout};

use self::inbound::Inbound;
use self::outbound::Outbound;
use self::senders::Senders;
use crate::OverlayError;
use crate::ingress::Ingress;
use crate::link::notifications::AddressChanges;
use crate::link::tun::Tun;
use crate::thread::{self, JoinOnDrop, Ready};
use crate::tunnel::endpoint::{self, Close, Configs};
use crate::tunnel::peers::silence::HostMonitor;
use crate::tunnel::peers::{Identity, Peers};
use crate::tunnel::socket::{ForQuic, QuicSocket, Socket};
use crate::tunnel::stats::Counters;

/// How long a stopping node waits for its peers to learn that the connections are closed.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(300);
/// The range of the time for which a suspended node still receives packets that its peers have already sent.
const LINGER_MIN: Duration = Duration::from_millis(5);
const LINGER_MAX: Duration = Duration::from_millis(100);

/// The resources that the data threads take over.
pub(crate) struct Resources {
    pub(crate) identity: Identity,
    pub(crate) configs: Configs,
    /// One socket per shard.
    pub(crate) sockets: Vec<Socket>,
    pub(crate) tun: Arc<Tun>,
    pub(crate) counters: Arc<Counters>,
    pub(crate) monitor: Arc<HostMonitor>,
    pub(crate) suspension: Arc<Suspension>,
    pub(crate) ingress: Arc<Ingress>,
}

/// Asks the data threads to stop without losing packets.
#[derive(Debug, Default)]
pub(crate) struct Suspension {
    requested: Notify,
    done: Notify,
}

impl Suspension {
    /// Requests the suspension, and waits until the process can exit.
    pub(crate) async fn request(&self) {
        self.requested.notify_one();
        // If the data thread is stuck, the peers' packets are lost, but the restart must continue.
        let _ = timeout(SHUTDOWN_TIMEOUT, self.done.notified()).await;
    }
}

/// The state of one forwarding thread. Everything except the socket is shared with the other threads.
#[derive(Clone)]
struct Shard {
    socket: Arc<Socket>,
    tun: Arc<Tun>,
    peers: Arc<Peers>,
    quic: ForQuic,
    counters: Arc<Counters>,
    ingress: Arc<Ingress>,
}

impl Shard {
    /// Reads the shard's socket until this thread's runtime stops.
    fn spawn(self) -> io::Result<()> {
        let socket = thread::watch(&self.socket.udp)?;
        supervisor::spawn("tunnel-inbound", Inbound::new(self).read_socket(socket));
        Ok(())
    }
}

/// Forwards packets until the sender of `routes` is dropped or a suspension is requested. Reads the TUN and accepts
/// peers only after the first routes arrive.
pub(crate) async fn run(parts: Resources, mut routes: watch::Receiver<Option<Arc<Routes>>>, ready: Ready) {
    let mut threads = Vec::new();
    let running = watch::Sender::new(());
    let suspension = Arc::clone(&parts.suspension);
    let (endpoint, peers, outbound) = match start(parts, &running, &mut threads) {
        Ok(started) => started,
        Err(error) => return ready.report(Err(error)),
    };
    ready.report(Ok(()));

    let mut outbound = Some(outbound);
    let mut loops = Vec::new();
    let is_suspended = loop {
        tokio::select! {
            changed = routes.changed() => if changed.is_err() { break false },
            () = suspension.requested.notified() => break true,
        }

        let wanted = routes.borrow_and_update().clone();
        if let Some(routes) = wanted {
            peers.set_routes(&routes);
            if let Some(outbound) = outbound.take() {
                loops.push(supervisor::spawn("tunnel-outbound", outbound));
                loops.push(supervisor::spawn("tunnel-accept", Arc::clone(&peers).accept()));
            }
        }
    };

    // From now on, outgoing packets stay in the TUN's queue. QUIC sends its queued datagrams before it closes.
    for task in loops {
        task.abort();
        let _ = task.await;
    }
    tokio::task::yield_now().await;

    peers.stop();
    if is_suspended {
        let linger = (peers.longest_round_trip() * 2).clamp(LINGER_MIN, LINGER_MAX);
        peers.announce_restart();
        tokio::task::yield_now().await;
        sleep(linger).await;
    }

    endpoint.close(Close::Shutdown.code(), Close::Shutdown.text().as_bytes());
    if is_suspended {
        // The remaining connections must send their close before the process exits.
        sleep(LINGER_MIN).await;
        suspension.done.notify_one();
    }

    // Peers that miss the close rely on their idle timeout.
    let _ = timeout(SHUTDOWN_TIMEOUT, endpoint.wait_idle()).await;
}

/// Starts this thread's loops and the other threads, which exit when `running` is dropped. The send loop is returned
/// instead of started.
fn start(
    Resources { identity, configs, sockets, tun, counters, monitor, ingress, .. }: Resources,
    running: &watch::Sender<()>,
    threads: &mut Vec<JoinOnDrop>,
) -> Result<(Endpoint, Arc<Peers>, impl Future<Output = ()> + use<>), OverlayError> {
    let sockets: Vec<_> = sockets.into_iter().map(Arc::new).collect();
    let senders = Senders::start(&sockets, &counters)?;
    let socket = Arc::clone(&sockets[0]);
    let (shared, quic) = QuicSocket::new(&socket, &counters);
    let endpoint = endpoint::endpoint(&configs, shared).map_err(OverlayError::Thread)?;

    let (connected, mut connections) = mpsc::unbounded_channel();
    let peers = Peers::new(identity, endpoint.clone(), configs, &socket, Arc::clone(&counters), monitor, connected);
    let first = Shard { socket, tun, peers: Arc::clone(&peers), quic, counters, ingress };

    for socket in sockets.into_iter().skip(1) {
        let shard = Shard { socket, ..first.clone() };
        let mut running = running.subscribe();
        threads.push(thread::start("shoal-overlay", move |ready| async move {
            ready.report(shard.spawn().map_err(OverlayError::Thread));
            while running.changed().await.is_ok() {}
        })?);
    }

    first.clone().spawn().map_err(OverlayError::Thread)?;
    let readable = thread::watch(&first.tun.0).map_err(OverlayError::Thread)?;
    let outbound = Outbound::new(first.clone(), senders).read_tun(readable);
    supervisor::spawn("tunnel-channels", Arc::clone(&peers).maintain_channels());
    let changes = AddressChanges::subscribe().map_err(OverlayError::Thread)?;
    supervisor::spawn("tunnel-roaming", Arc::clone(&peers).follow_own_address(changes));
    supervisor::spawn("tunnel-hosts", Arc::clone(&peers).watch_hosts());
    supervisor::spawn("tunnel-connections", async move {
        while let Some((peer, connection)) = connections.recv().await {
            tokio::spawn(Inbound::new(first.clone()).read_connection(peer, connection));
        }
    });
    Ok((endpoint, peers, outbound))
}
