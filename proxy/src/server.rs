//! Accepts connections, and holds the state that all of them share.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

use crate::clients::Clients;
use crate::credentials::Credentials;
use crate::limits::Limits;
use crate::log::{Files, Log};
use crate::metrics::ServiceMetrics;
use crate::outliers::FailingTask;
use crate::routing::{Routing, Settings};
use crate::table::Table;
use crate::tls::{self, Keys};
use crate::traffic::{self, Series, Traffic};
use crate::workers::{Rotation, Workers};
use crate::{backend, connection};

/// The pause after a failure to accept, which usually means that the process has no file descriptors left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// The protocol of a listening socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Scheme {
    Http,
    Https,
}

/// A running proxy with its own threads. Dropping it closes all its connections.
pub struct Proxy {
    shared: Arc<Shared>,
    workers: Workers,
    /// Limits the number of client connections.
    permits: Arc<Semaphore>,
    acceptors: Mutex<BTreeMap<Scheme, JoinHandle<()>>>,
}

pub(crate) struct Shared {
    pub(crate) limits: Limits,
    pub(crate) routing: RwLock<Routing>,
    traffic: Mutex<Traffic>,
    pub(crate) keys: Arc<Keys>,
    pub(crate) acceptor: TlsAcceptor,
    pub(crate) clients: Clients,
    pub(crate) log: Arc<Log>,
    /// Held while a password is hashed.
    pub(crate) password_thread: Arc<tokio::sync::Mutex<()>>,
    pub(crate) next_node: Rotation,
    /// Cancelled when the proxy stops accepting clients for good.
    pub(crate) retired: CancellationToken,
}

impl Proxy {
    /// Starts a proxy that has no routes and does not listen yet. It works even if its logs could not be opened.
    pub fn start(threads: usize, limits: Limits, logs: io::Result<Files>) -> io::Result<Self> {
        let keys = Arc::new(Keys::new().map_err(io::Error::other)?);
        let config = tls::server_config(Arc::clone(&keys)).map_err(io::Error::other)?;
        let shared = Arc::new(Shared {
            limits,
            routing: RwLock::default(),
            traffic: Mutex::default(),
            keys,
            acceptor: Arc::new(config).into(),
            clients: Clients::default(),
            log: Log::start(logs)?,
            password_thread: Arc::default(),
            next_node: Rotation::default(),
            retired: CancellationToken::new(),
        });

        let workers = Workers::start(threads)?;
        workers.handles[0].spawn(close_idle(Arc::clone(&shared)));
        workers.handles[0].spawn(age_traffic(Arc::clone(&shared)));
        Ok(Self { shared, workers, permits: Arc::new(Semaphore::new(limits.connections)), acceptors: Mutex::default() })
    }

    /// Replaces the routes. Open requests continue, unless their task is unreachable.
    pub fn set_table(&self, table: Table) {
        self.shared.log.set_logs_unrouted(table.options.values().any(|options| options.logs_access));
        let settings = Settings { workers: self.workers.handles.len(), ejection: self.shared.limits.ejection };
        let next = self.shared.routing.read().next(table, &mut self.shared.traffic.lock(), settings);
        let _previous = std::mem::replace(&mut *self.shared.routing.write(), next);
    }

    /// Replaces the certificates. Returns a message for each certificate that cannot be used.
    pub fn set_credentials(&self, credentials: &Credentials) -> Vec<String> {
        self.shared.keys.load(credentials)
    }

    /// Replaces the listening sockets.
    pub fn listen(&self, listeners: BTreeMap<Scheme, std::net::TcpListener>) -> io::Result<()> {
        let _runtime = self.workers.handles[0].enter();
        let mut acceptors = self.acceptors.lock();
        for acceptor in std::mem::take(&mut *acceptors).into_values() {
            acceptor.abort();
        }

        for (scheme, listener) in listeners {
            listener.set_nonblocking(true)?;
            let acceptor = Acceptor {
                listener: TcpListener::from_std(listener)?,
                scheme,
                shared: Arc::clone(&self.shared),
                permits: Arc::clone(&self.permits),
                workers: self.workers.handles.clone(),
            };
            acceptors.insert(scheme, tokio::spawn(acceptor.run()));
        }
        Ok(())
    }

    /// Closes the listening sockets, and asks clients to reconnect. Open requests and WebSockets continue.
    pub async fn retire(&self) {
        self.shared.retired.cancel();
        let acceptors = std::mem::take(&mut *self.acceptors.lock());
        for acceptor in acceptors.into_values() {
            acceptor.abort();
            // The result only says that the task was cancelled.
            let _ = acceptor.await;
        }
    }

    pub(crate) fn log(&self) -> &Log {
        &self.shared.log
    }

    pub fn is_retired(&self) -> bool {
        self.shared.retired.is_cancelled()
    }

    /// Waits until a retired proxy has no connections left.
    pub async fn finished(&self) {
        let _all = self.permits.acquire_many(self.shared.limits.connections as u32).await;
    }

    /// Returns the number of open client connections.
    pub fn connections(&self) -> usize {
        self.shared.clients.connections()
    }

    /// Returns the requests of each service that has a route.
    pub fn metrics(&self) -> BTreeMap<String, ServiceMetrics> {
        let routing = self.shared.routing.read();
        routing.counters.iter().map(|(service, counters)| (service.clone(), counters.read())).collect()
    }

    /// Returns the requests by route and revision.
    pub fn traffic(&self) -> Vec<Series> {
        self.shared.traffic.lock().read()
    }

    /// Returns the tasks that fail their requests, once for each route on which they do.
    pub fn failing_tasks(&self) -> Vec<FailingTask> {
        self.shared.routing.read().failing_tasks(Instant::now())
    }
}

struct Acceptor {
    listener: TcpListener,
    scheme: Scheme,
    shared: Arc<Shared>,
    permits: Arc<Semaphore>,
    workers: Vec<Handle>,
}

impl Acceptor {
    async fn run(self) {
        for worker in self.workers.iter().cycle() {
            let Ok(permit) = Arc::clone(&self.permits).acquire_owned().await else { return };
            match self.listener.accept().await.and_then(|(stream, _)| stream.into_std()) {
                Ok(stream) => {
                    drop(worker.spawn(connection::serve(Arc::clone(&self.shared), stream, self.scheme, permit)))
                }
                Err(error) => {
                    self.shared.log.failure(&format!("cannot accept a connection: {error}"));
                    sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }
}

async fn close_idle(shared: Arc<Shared>) {
    loop {
        sleep(backend::IDLE_MAX / 3).await;
        for backend in shared.routing.read().backends() {
            backend.close_idle(Instant::now());
        }
    }
}

async fn age_traffic(shared: Arc<Shared>) {
    loop {
        sleep(traffic::TICK).await;
        shared.traffic.lock().tick();
    }
}
