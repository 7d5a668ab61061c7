//! Limits the number of concurrent clients on published ports, so that the daemon never runs out of file descriptors.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The maximum number of concurrent clients, however high the file descriptor limit is.
const CLIENTS_MAX: u64 = 16_384;
/// A client needs up to two file descriptors, and all clients together may use half of the process's limit.
const FILES_PER_CLIENT: u64 = 4;
/// An open port needs one file descriptor, and all ports together may use a quarter of the limit.
const FILES_PER_PORT: u64 = 4;
/// Each port logs a rejected client at most once per interval.
const LOG_INTERVAL: Duration = Duration::from_mins(1);

/// The reasons for rejecting a client.
pub(super) const NOT_ALLOWED: &str = "its network is not listed in the label shoal.allow";
pub(super) const FULL: &str = "this node has reached its limit of concurrent clients";

/// The client permits that all ports share.
#[derive(Debug)]
pub(super) struct Permits {
    all: Arc<Semaphore>,
    per_port_max: usize,
    /// The maximum number of open ports.
    pub(super) ports_max: usize,
}

/// The client permits of one port. A port may use half of all permits, so that one service cannot starve the others.
#[derive(Debug)]
pub(super) struct PortPermits {
    all: Arc<Semaphore>,
    own: Arc<Semaphore>,
    last_logged: Mutex<Option<Instant>>,
}

/// The permit of one client. Dropping it releases the permit.
pub(super) type Permit = [OwnedSemaphorePermit; 2];

impl Default for Permits {
    fn default() -> Self {
        let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let max = usize::try_from((files / FILES_PER_CLIENT).min(CLIENTS_MAX)).unwrap_or_default();
        let ports_max = usize::try_from(files / FILES_PER_PORT).unwrap_or(usize::MAX);
        Self { all: Arc::new(Semaphore::new(max)), per_port_max: max / 2, ports_max }
    }
}

impl Permits {
    pub(super) fn of_port(&self) -> PortPermits {
        let own = Arc::new(Semaphore::new(self.per_port_max));
        PortPermits { all: Arc::clone(&self.all), own, last_logged: Mutex::default() }
    }
}

impl PortPermits {
    /// Returns a permit if both this port and the node are below their limits.
    pub(super) fn take(&self) -> Option<Permit> {
        let own = Arc::clone(&self.own).try_acquire_owned().ok()?;
        Some([own, Arc::clone(&self.all).try_acquire_owned().ok()?])
    }

    /// Logs that a client was rejected, at most once per [`LOG_INTERVAL`].
    pub(super) fn log_rejection(&self, service: &str, client: IpAddr, why: &str) {
        let mut last_logged = self.last_logged.lock();
        if last_logged.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            *last_logged = Some(Instant::now());
            let client = client.to_canonical();
            tracing::warn!(service, %client, why, "rejected a client of a published port");
        }
    }
}
