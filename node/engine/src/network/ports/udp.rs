//! Proxies UDP. Each client stays with one task while that task is healthy, and receives the task's replies.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::choice::Backends;
use super::datagrams::{Datagrams, FlowKey};
use super::permits::{FULL, NOT_ALLOWED, Permit, PortPermits};

/// A flow is removed after this long without traffic in either direction.
const IDLE_TIMEOUT: Duration = Duration::from_mins(1);
/// The interval at which idle flows are removed.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(10);
/// The maximum number of clients per port. A new client evicts the flow that has been idle longest.
const CLIENTS_MAX: usize = 1_024;
const DATAGRAM_BYTES_MAX: usize = 65_535;
/// The delay after a receive error.
const ERROR_DELAY: Duration = Duration::from_millis(10);

/// The association between a client and its task.
struct Flow {
    socket: Arc<UdpSocket>,
    task: SocketAddr,
    last_active: Arc<Mutex<Instant>>,
    replies: AbortOnDropHandle<()>,
    _permit: Permit,
}

/// Forwards datagrams until the future is dropped. The receive buffer is allocated only while datagrams arrive.
pub(super) async fn serve(socket: Datagrams, backends: watch::Receiver<Arc<Backends>>, permits: PortPermits) {
    let socket = Arc::new(socket);
    let mut expiry = interval(EXPIRY_INTERVAL);
    expiry.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut flows = Flows { flows: HashMap::new(), permits };

    loop {
        tokio::select! {
            _ = socket.readable() => {}
            _ = expiry.tick(), if !flows.flows.is_empty() => {
                flows.flows.retain(|_, flow| flow.last_active.lock().elapsed() < IDLE_TIMEOUT);
                continue;
            }
        }

        let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
        loop {
            let (length, key) = match socket.try_receive(&mut buffer) {
                Ok(received) => received,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => {
                    tracing::debug!(%error, "cannot receive on a published port");
                    sleep(ERROR_DELAY).await;
                    break;
                }
            };

            let current = Arc::clone(&backends.borrow());
            if let Some(flow) = flows.get_or_open(key, &current, &socket).await {
                // UDP is unreliable, so a datagram that cannot be sent is dropped.
                let _ = flow.socket.send(&buffer[..length]).await;
            }
        }
    }
}

/// The clients of one port.
struct Flows {
    flows: HashMap<FlowKey, Flow>,
    permits: PortPermits,
}

impl Flows {
    /// Returns the client's flow to a healthy task, creating it if needed. Returns `None` if the client is rejected.
    async fn get_or_open(&mut self, key: FlowKey, backends: &Backends, socket: &Arc<Datagrams>) -> Option<&Flow> {
        let is_allowed = backends.allows(key.client.ip());
        let is_good = |flow: &Flow| is_allowed && backends.has(&flow.task) && !flow.replies.is_finished();
        if !self.flows.get(&key).is_some_and(is_good) {
            self.flows.remove(&key);
            let flow = self.open(key, backends, socket).await?;
            self.flows.insert(key, flow);
        }

        let flow = self.flows.get(&key)?;
        *flow.last_active.lock() = Instant::now();
        Some(flow)
    }

    async fn open(&mut self, key: FlowKey, backends: &Backends, socket: &Arc<Datagrams>) -> Option<Flow> {
        let client = key.client.ip();
        if !backends.allows(client) {
            self.permits.log_rejection(&backends.service, client, NOT_ALLOWED);
            return None;
        }

        let permit = self.permits.take().filter(|_| self.flows.len() < CLIENTS_MAX).or_else(|| {
            let oldest = self.flows.iter().min_by_key(|(_, flow)| *flow.last_active.lock()).map(|(key, _)| *key);
            self.flows.remove(&oldest?);
            self.permits.take()
        });
        let Some(permit) = permit else {
            self.permits.log_rejection(&backends.service, client, FULL);
            return None;
        };

        let task = backends.task_for(key.client)?;
        let opened = Flow::open(Arc::clone(socket), key, task, permit).await;
        opened.inspect_err(|error| tracing::debug!(%error, %task, "cannot open a UDP socket to a task")).ok()
    }
}

impl Flow {
    /// Opens a socket to a task and starts forwarding its replies to the client.
    async fn open(to: Arc<Datagrams>, key: FlowKey, task: SocketAddr, permit: Permit) -> io::Result<Self> {
        let any = if task.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { IpAddr::from(Ipv6Addr::UNSPECIFIED) };
        let socket = Arc::new(UdpSocket::bind((any, 0)).await?);
        socket.connect(task).await?;

        let last_active = Arc::new(Mutex::new(Instant::now()));
        let replies = tokio::spawn(forward_replies(Arc::clone(&socket), to, key, Arc::clone(&last_active)));
        Ok(Self { socket, task, last_active, replies: AbortOnDropHandle::new(replies), _permit: permit })
    }
}

/// Forwards replies until the task is unreachable. The buffer is allocated only while replies arrive.
async fn forward_replies(from: Arc<UdpSocket>, to: Arc<Datagrams>, key: FlowKey, last_active: Arc<Mutex<Instant>>) {
    while from.readable().await.is_ok() {
        let mut buffer = Vec::with_capacity(DATAGRAM_BYTES_MAX);
        loop {
            match from.try_recv_buf(&mut buffer) {
                Ok(_) => {
                    *last_active.lock() = Instant::now();
                    let _ = to.reply(key, &buffer);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(_) => return,
            }
            buffer.clear();
        }
    }
}
