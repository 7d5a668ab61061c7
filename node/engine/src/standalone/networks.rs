//! Local networks, and the endpoints, DNS names and published ports of standalone containers.
//!
//! A container's *endpoints* are the networks that the user has asked for. While it runs, it has an interface for each
//! local network and one for all cluster networks. Operations change the endpoints, and `run` then makes the host
//! match them. See `docs/internals/network.md#local-networks`.

mod cluster;
pub mod cluster_bridges;
mod endpoint;
mod host;
mod inspect;
mod interfaces;
mod ipam;
mod links;
mod local;
mod members;
mod metadata;
mod names;
mod ports;
mod proxy;
mod recover;
mod run;
mod stored;
mod sysctls;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use shoal_cluster::reports::containers::ContainerRequest;
use shoal_dns::DnsServer;
use shoal_sys::random::random;
use tokio::sync::{OwnedMutexGuard, watch};

use self::cluster::Membership;
use self::host::Host;
use self::interfaces::Removal;
use self::local::LocalNetwork;
use self::members::Config;
use self::proxy::Proxy;
use self::run::Run;
use super::Error;
use crate::events::Events;

/// The names of the pre-defined networks.
pub const BRIDGE: &str = "bridge";
pub const HOST: &str = "host";
pub const NONE: &str = "none";

/// A container, as far as networks are concerned.
#[derive(Clone, Debug)]
pub struct Member {
    pub id: String,
    pub name: String,
    /// The container's directory, which the caller creates and removes.
    pub directory: PathBuf,
}

/// The networking of all standalone containers on this machine.
pub struct Networks {
    directory: PathBuf,
    events: Arc<Events>,
    dns: OnceLock<Arc<DnsServer>>,
    /// This lock is taken after a container's `operation`, and before `state`.
    host: tokio::sync::Mutex<Host>,
    state: Mutex<State>,
    membership: watch::Sender<Membership>,
    /// The running containers on cluster networks, for the driver.
    requests: watch::Sender<Vec<ContainerRequest>>,
}

#[derive(Default)]
struct State {
    /// The bridge networks, by name.
    networks: BTreeMap<String, Arc<LocalNetwork>>,
    /// The containers, by ID.
    entries: BTreeMap<String, Entry>,
    removals: Vec<Removal>,
    /// The reason why repairs of the host keep failing.
    warning: Option<String>,
}

/// The networking of one container.
struct Entry {
    member: Member,
    config: Config,
    /// Present from `prepare` to `detach`.
    run: Option<Run>,
    /// The process in whose network namespace the run's interfaces exist.
    pid: Option<i32>,
    proxy: Option<Proxy>,
    /// The addresses of the last run, which the next run prefers.
    previous: Vec<IpAddr>,
    /// Serializes the operations on this container.
    operation: Arc<tokio::sync::Mutex<()>>,
}

impl Entry {
    fn new(member: Member, config: Config) -> Self {
        Self { member, config, run: None, pid: None, proxy: None, previous: Vec::new(), operation: Arc::default() }
    }
}

impl State {
    fn running(&self) -> impl Iterator<Item = (&Entry, &Run)> {
        self.entries.values().filter_map(|entry| Some((entry, entry.run.as_ref()?)))
    }
}

impl Networks {
    /// Loads the local networks. The host is not changed until a container starts.
    pub fn open(directory: PathBuf, events: Arc<Events>) -> Result<Arc<Self>, Error> {
        let state = State { networks: local::load(&directory)?, ..State::default() };
        Ok(Arc::new(Self {
            directory,
            events,
            dns: OnceLock::new(),
            host: Default::default(),
            state: Mutex::new(state),
            membership: watch::Sender::new(Membership::Unknown),
            requests: watch::Sender::default(),
        }))
    }

    /// Sets the DNS server that answers containers. Call this before [`Self::recover`].
    pub fn use_dns(&self, dns: &Arc<DnsServer>) {
        self.dns.get_or_init(|| Arc::clone(dns));
    }

    /// Locks the state and returns a container's entry.
    fn entry(&self, id: &str) -> Result<MappedMutexGuard<'_, Entry>, Error> {
        MutexGuard::try_map(self.state.lock(), |state| state.entries.get_mut(id)).map_err(|_| no_settings(id))
    }

    /// Locks the state and returns a container's current run.
    fn current_run(&self, id: &str) -> Result<MappedMutexGuard<'_, Run>, Error> {
        MappedMutexGuard::try_map(self.entry(id)?, |entry| entry.run.as_mut()).map_err(|_| no_settings(id))
    }

    /// Waits until no other operation is changing a container.
    async fn begin(&self, id: &str) -> Result<OwnedMutexGuard<()>, Error> {
        let operation = Arc::clone(&self.entry(id)?.operation);
        Ok(operation.lock_owned().await)
    }
}

fn no_settings(id: &str) -> Error {
    Error::Conflict(format!("container {id:.12} has no network settings: remove it and create it again"))
}

fn not_found(network: &str) -> Error {
    Error::NotFound(format!("network {network:.200} not found"))
}

/// Returns 64 random hexadecimal digits.
fn random_id() -> String {
    format!("{:032x}{:032x}", u128::from_ne_bytes(random()), u128::from_ne_bytes(random()))
}

/// Parses a value from a request. `what` names it in the error message.
fn parse<T: std::str::FromStr>(what: &str, text: &str) -> Result<T, Error> {
    text.parse().map_err(|_| invalid(what, text))
}

fn invalid(what: &str, text: &str) -> Error {
    Error::Invalid(format!("invalid {what}: {:?}", format!("{text:.100}")))
}

fn check_count(what: &str, count: usize, limit: usize) -> Result<(), Error> {
    if count > limit { Err(Error::Invalid(format!("too many {what}: the limit is {limit}"))) } else { Ok(()) }
}

/// Checks that a text can be used as one word in DNS, `/etc/hosts` or `/etc/resolv.conf`.
fn check_word(what: &str, text: &str) -> Result<(), Error> {
    let is_valid = (1..=255).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic());
    is_valid.ok_or_else(|| invalid(what, text))
}
