//! Places: how many clients of published ports this node serves at once, so that the rest of it always has files left.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Most clients at once, whatever the system allows.
const CLIENTS_MAX: u64 = 16_384;
/// One client takes two files at most, and all of them together half of those that this process may open.
const FILES_EACH: u64 = 4;
/// Open ports take one each, and together a quarter.
const FILES_FOR_PORT: u64 = 4;
/// How often one port tells in the log that it turns clients away.
const TOLD_EVERY: Duration = Duration::from_secs(60);

/// Why a client is turned away.
pub(super) const NOT_ALLOWED: &str = "label shoal.allow does not name its network";
pub(super) const FULL: &str = "this node serves as many clients as it can";

/// The places of all ports.
#[derive(Debug)]
pub(super) struct Permits {
    all: Arc<Semaphore>,
    each_max: usize,
    /// So many ports may be open.
    pub(super) ports_max: usize,
}

/// The places of one port: half of all, so that one service does not shut out the others.
#[derive(Debug)]
pub(super) struct PortPermits {
    all: Arc<Semaphore>,
    own: Arc<Semaphore>,
    told: Mutex<Option<Instant>>,
}

/// The place of one client, until it is dropped.
pub(super) type Permit = [OwnedSemaphorePermit; 2];

impl Default for Permits {
    fn default() -> Self {
        let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let max = usize::try_from((files / FILES_EACH).min(CLIENTS_MAX)).unwrap_or_default();
        let ports_max = usize::try_from(files / FILES_FOR_PORT).unwrap_or(usize::MAX);
        Self { all: Arc::new(Semaphore::new(max)), each_max: max / 2, ports_max }
    }
}

impl Permits {
    pub(super) fn of_port(&self) -> PortPermits {
        let own = Arc::new(Semaphore::new(self.each_max));
        PortPermits { all: Arc::clone(&self.all), own, told: Mutex::default() }
    }
}

impl PortPermits {
    /// Returns a place, if one is free.
    pub(super) fn take(&self) -> Option<Permit> {
        let own = Arc::clone(&self.own).try_acquire_owned().ok()?;
        Some([own, Arc::clone(&self.all).try_acquire_owned().ok()?])
    }

    /// Says in the log that a client is turned away, unless that was said just now.
    pub(super) fn tell(&self, service: &str, client: IpAddr, why: &str) {
        let mut told = self.told.lock();
        if told.is_none_or(|at| at.elapsed() >= TOLD_EVERY) {
            *told = Some(Instant::now());
            let client = client.to_canonical();
            tracing::warn!(service, %client, why, "a client of a published port was turned away");
        }
    }
}
