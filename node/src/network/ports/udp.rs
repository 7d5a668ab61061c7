//! Datagrams: those of one client go to one task, as long as it is healthy, and its answers back.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::time::{Instant, interval, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::datagrams::{Datagrams, Way};
use super::permits::{FULL, NOT_ALLOWED, Permit, PortPermits};
use super::wanted::Backends;
use crate::sys::random::random;

/// A client of which nothing was heard for so long, and to which nothing was said, is forgotten.
const SILENT_MAX: Duration = Duration::from_secs(60);
/// How often it is looked for such clients.
const LOOK_EVERY: Duration = Duration::from_secs(10);
/// Clients of one port at once; for another one that was silent for the longest time is forgotten.
const CLIENTS_MAX: usize = 1_024;
/// Bytes of the longest datagram.
const DATAGRAM_BYTES_MAX: usize = 65_535;
/// How long to wait when nothing can be received.
const PAUSE: Duration = Duration::from_millis(10);

/// A client, and the task that it talks to.
struct Flow {
    socket: Arc<UdpSocket>,
    task: SocketAddr,
    heard: Arc<Mutex<Instant>>,
    answers: AbortOnDropHandle<()>,
    _place: Permit,
}

/// Passes datagrams on until dropped. Only while some come does that take memory.
pub(super) async fn serve(socket: Datagrams, backends: watch::Receiver<Arc<Backends>>, places: PortPermits) {
    let (socket, mut look) = (Arc::new(socket), interval(LOOK_EVERY));
    let mut flows = Flows { flows: HashMap::new(), places, turn: usize::from(random::<1>()[0]) };
    loop {
        tokio::select! {
            _ = socket.readable() => {}
            _ = look.tick() => {
                flows.flows.retain(|_, flow| flow.heard.lock().elapsed() < SILENT_MAX);
                continue;
            }
        }
        let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
        loop {
            let (length, way) = match socket.try_receive(&mut buffer) {
                Ok(received) => received,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => {
                    tracing::debug!(%error, "cannot receive at a published port");
                    sleep(PAUSE).await;
                    break;
                }
            };
            let present = Arc::clone(&backends.borrow());
            if let Some(flow) = flows.of(way, &present, &socket).await {
                // What the task does not take is lost, as it may be on any way.
                let _ = flow.socket.send(&buffer[..length]).await;
            }
        }
    }
}

/// The clients of one port.
struct Flows {
    flows: HashMap<Way, Flow>,
    places: PortPermits,
    turn: usize,
}

impl Flows {
    /// Returns the way from a client to a healthy task, if it may have one.
    async fn of(&mut self, way: Way, backends: &Backends, socket: &Arc<Datagrams>) -> Option<&Flow> {
        let is_good = |flow: &Flow| backends.has(&flow.task) && !flow.answers.is_finished();
        if !self.flows.get(&way).is_some_and(is_good) {
            self.flows.remove(&way);
            let flow = self.begin(way, backends, socket).await?;
            self.flows.insert(way, flow);
        }
        let flow = self.flows.get(&way)?;
        *flow.heard.lock() = Instant::now();
        Some(flow)
    }

    async fn begin(&mut self, way: Way, backends: &Backends, socket: &Arc<Datagrams>) -> Option<Flow> {
        let client = way.client.ip();
        if !backends.allows(client) {
            self.places.tell(&backends.service, client, NOT_ALLOWED);
            return None;
        }
        let place = self.places.take().filter(|_| self.flows.len() < CLIENTS_MAX).or_else(|| {
            let oldest = self.flows.iter().min_by_key(|(_, flow)| *flow.heard.lock()).map(|(way, _)| *way);
            self.flows.remove(&oldest?);
            self.places.take()
        });
        let Some(place) = place else {
            self.places.tell(&backends.service, client, FULL);
            return None;
        };
        self.turn = backends.turn(client, self.turn.wrapping_add(1));
        let task = backends.offers(self.turn).next()?;
        let begun = Flow::begin(Arc::clone(socket), way, task, place).await;
        begun.inspect_err(|error| tracing::debug!(%error, %task, "cannot talk to a task")).ok()
    }
}

impl Flow {
    /// Begins to pass answers of a task back to a client.
    async fn begin(to: Arc<Datagrams>, way: Way, task: SocketAddr, place: Permit) -> io::Result<Self> {
        let any = if task.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { IpAddr::from(Ipv6Addr::UNSPECIFIED) };
        let socket = Arc::new(UdpSocket::bind((any, 0)).await?);
        socket.connect(task).await?;
        let heard = Arc::new(Mutex::new(Instant::now()));
        let answers = tokio::spawn(answer(Arc::clone(&socket), to, way, Arc::clone(&heard)));
        Ok(Self { socket, task, heard, answers: AbortOnDropHandle::new(answers), _place: place })
    }
}

/// Passes answers back until the task cannot be reached. Only while one comes does that take memory.
async fn answer(from: Arc<UdpSocket>, to: Arc<Datagrams>, way: Way, heard: Arc<Mutex<Instant>>) {
    while from.readable().await.is_ok() {
        let mut buffer = Vec::with_capacity(DATAGRAM_BYTES_MAX);
        loop {
            match from.try_recv_buf(&mut buffer) {
                Ok(_) => {
                    *heard.lock() = Instant::now();
                    let _ = to.answer(way, &buffer);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(_) => return,
            }
            buffer.clear();
        }
    }
}
