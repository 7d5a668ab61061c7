//! The data threads, which forward packets between the TUN and the peers.
//!
//! Each shard has a thread with a socket and a QUIC endpoint, which handles its peers in both directions. The first
//! thread also reads the TUN and maintains the tunnels. Each additional shard has a second thread that sends over data
//! channels. All threads exit when the sender of the routes is dropped. See `docs/internals/network.md#threads`.

mod backlog;
mod handoff;
mod inbound;
mod outbound;
mod senders;

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use quinn::Endpoint;
use shoal_cluster::plan::routes::Routes;
use shoal_sys::supervisor;
use tokio::io::unix::AsyncFd;
use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use self::handoff::Handoff;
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

/// The state of one forwarding thread. Everything except the socket and the runtime is shared with the other threads.
#[derive(Clone)]
struct Shard {
    socket: Arc<Socket>,
    runtime: Handle,
    tun: Arc<Tun>,
    peers: Arc<Peers>,
    /// The receive queues of all shards' endpoints.
    quic: Arc<[ForQuic]>,
    counters: Arc<Counters>,
    ingress: Arc<Ingress>,
}

impl Shard {
    /// Reads the shard's socket until its runtime stops.
    fn spawn_inbound(&self) -> io::Result<()> {
        let _runtime = self.runtime.enter();
        let socket = thread::watch(&self.socket.udp)?;
        supervisor::spawn("tunnel-inbound", Inbound::new(self.clone()).read_socket(socket));
        Ok(())
    }

    /// Starts the send loop of an additional shard, which ends when the returned queue is dropped and empty.
    fn spawn_outbound(&self) -> (Handoff, JoinHandle<()>) {
        let _runtime = self.runtime.enter();
        let (handoff, turns) = Handoff::new();
        let outbound = Outbound::new(self.clone(), None, Vec::new());
        (handoff, supervisor::spawn("tunnel-outbound", outbound.read_handoff(turns)))
    }
}

/// The result of [`start`].
struct Started {
    endpoints: Vec<Endpoint>,
    runtimes: Vec<Handle>,
    peers: Arc<Peers>,
    /// The send loop of the first shard, which is not running yet, and the TUN that it reads.
    outbound: (Outbound, AsyncFd<OwnedFd>),
    other_send_loops: Vec<JoinHandle<()>>,
}

/// Forwards packets until the sender of `routes` is dropped or a suspension is requested. Reads the TUN and accepts
/// peers only after the first routes arrive.
pub(crate) async fn run(parts: Resources, mut routes: watch::Receiver<Option<Arc<Routes>>>, ready: Ready) {
    let mut threads = Vec::new();
    let running = watch::Sender::new(());
    let suspension = Arc::clone(&parts.suspension);
    let Started { endpoints, runtimes, peers, outbound, other_send_loops } = match start(parts, &running, &mut threads)
    {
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
            if let Some((outbound, tun)) = outbound.take() {
                loops.push(supervisor::spawn("tunnel-outbound", outbound.read_tun(tun)));
                loops.push(supervisor::spawn("tunnel-accept", Arc::clone(&peers).accept()));
            }
        }
    };

    // From now on, outgoing packets stay in the TUN's queue. QUIC sends its queued datagrams before it closes.
    for task in loops {
        task.abort();
        let _ = task.await;
    }
    // The other send loops end with the first, once they have passed their queues to QUIC.
    drop(outbound);
    join_all(other_send_loops).await;
    yield_to_all(&runtimes).await;

    peers.stop();
    if is_suspended {
        let linger = (peers.longest_round_trip() * 2).clamp(LINGER_MIN, LINGER_MAX);
        peers.announce_restart();
        yield_to_all(&runtimes).await;
        sleep(linger).await;
    }

    for endpoint in &endpoints {
        endpoint.close(Close::Shutdown.code(), Close::Shutdown.text().as_bytes());
    }
    if is_suspended {
        // The remaining connections must send their close before the process exits.
        yield_to_all(&runtimes).await;
        sleep(LINGER_MIN).await;
        suspension.done.notify_one();
    }

    // Peers that miss the close rely on their idle timeout.
    let _ = timeout(SHUTDOWN_TIMEOUT, join_all(endpoints.iter().map(Endpoint::wait_idle))).await;
}

/// Waits until each thread has run its ready tasks. On a busy host, no fixed delay would guarantee that.
async fn yield_to_all(runtimes: &[Handle]) {
    join_all(runtimes.iter().map(|runtime| runtime.spawn(tokio::task::yield_now()))).await;
}

/// Starts this thread's loops and the other threads, which exit when `running` is dropped.
fn start(
    Resources { identity, configs, sockets, tun, counters, monitor, ingress, .. }: Resources,
    running: &watch::Sender<()>,
    threads: &mut Vec<JoinOnDrop>,
) -> Result<Started, OverlayError> {
    let sockets: Vec<_> = sockets.into_iter().map(Arc::new).collect();
    let senders = Senders::start(&sockets, &counters)?;

    let mut runtimes = vec![Handle::current()];
    while runtimes.len() < sockets.len() {
        let (thread, runtime) = start_thread(running.subscribe())?;
        threads.push(thread);
        runtimes.push(runtime);
    }

    let mut endpoints = Vec::new();
    let mut quic = Vec::new();
    for (socket, runtime) in sockets.iter().zip(&runtimes) {
        let _runtime = runtime.enter();
        let (adapter, received) = QuicSocket::new(socket, &counters);
        let endpoint = endpoint::endpoint(&configs, adapter, socket.shard, sockets.len());
        endpoints.push(endpoint.map_err(OverlayError::Thread)?);
        quic.push(received);
    }

    let (connected, mut connections) = mpsc::unbounded_channel();
    let peers =
        Peers::new(identity, endpoints.clone(), configs, &sockets[0], Arc::clone(&counters), monitor, connected);
    let first = Shard {
        socket: Arc::clone(&sockets[0]),
        runtime: Handle::current(),
        tun,
        peers: Arc::clone(&peers),
        quic: quic.into(),
        counters,
        ingress,
    };
    let shards: Vec<_> = sockets
        .into_iter()
        .zip(runtimes.clone())
        .map(|(socket, runtime)| Shard { socket, runtime, ..first.clone() })
        .collect();

    for shard in &shards {
        shard.spawn_inbound().map_err(OverlayError::Thread)?;
    }
    let (handoffs, other_send_loops) = shards[1..].iter().map(Shard::spawn_outbound).unzip();
    let readable = thread::watch(&first.tun.0).map_err(OverlayError::Thread)?;
    let outbound = (Outbound::new(first, Some(senders), handoffs), readable);

    supervisor::spawn("tunnel-channels", Arc::clone(&peers).maintain_channels());
    let changes = AddressChanges::subscribe().map_err(OverlayError::Thread)?;
    supervisor::spawn("tunnel-roaming", Arc::clone(&peers).follow_own_address(changes));
    supervisor::spawn("tunnel-hosts", Arc::clone(&peers).watch_hosts());
    supervisor::spawn("tunnel-connections", async move {
        while let Some((peer, connection)) = connections.recv().await {
            let shard = &shards[shards[0].peers.shard_of(&peer)];
            shard.runtime.spawn(Inbound::new(shard.clone()).read_connection(peer, connection));
        }
    });
    Ok(Started { endpoints, runtimes, peers, outbound, other_send_loops })
}

/// Starts a thread that runs the tasks of the returned runtime, until the sender of `running` is dropped.
fn start_thread(mut running: watch::Receiver<()>) -> Result<(JoinOnDrop, Handle), OverlayError> {
    let (started, mut runtime) = oneshot::channel();
    let thread = thread::start("shoal-overlay", move |ready| async move {
        // The receiver exists until this thread is ready.
        let _ = started.send(Handle::current());
        ready.report(Ok(()));
        while running.changed().await.is_ok() {}
    })?;

    let runtime = runtime.try_recv().map_err(|error| OverlayError::Thread(io::Error::other(error)))?;
    Ok((thread, runtime))
}
