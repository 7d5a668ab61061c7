//! Counts the connections and the open requests of each client against its limits.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;

use crate::server::Shared;

/// The clients that have connections, by IPv4 address or IPv6 /64.
#[derive(Default)]
pub(crate) struct Clients(Mutex<HashMap<IpAddr, Client>>);

#[derive(Default)]
struct Client {
    connections: usize,
    requests: Arc<AtomicUsize>,
    password_turn: Arc<tokio::sync::Mutex<()>>,
}

/// Counts one connection until it is dropped.
pub(crate) struct Slot {
    pub(crate) shared: Arc<Shared>,
    /// The number of open requests on all connections of the client.
    pub(crate) requests: Arc<AtomicUsize>,
    /// Lets only one request of the client wait for a password check.
    pub(crate) password_turn: Arc<tokio::sync::Mutex<()>>,
    client: IpAddr,
    is_trusted: bool,
    _permit: OwnedSemaphorePermit,
}

impl Clients {
    pub(crate) fn connections(&self) -> usize {
        self.0.lock().values().map(|client| client.connections).sum()
    }
}

impl Slot {
    /// Returns an error if the client has too many connections.
    pub(crate) fn take(shared: &Arc<Shared>, peer: IpAddr, permit: OwnedSemaphorePermit) -> io::Result<Self> {
        let client = match peer {
            IpAddr::V4(_) => peer,
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        };
        let is_trusted = shared.routing.read().is_proxy(peer);

        let mut clients = shared.clients.0.lock();
        let counts = clients.entry(client).or_default();
        if counts.connections >= shared.limits.connections_per_client && !is_trusted {
            return Err(io::Error::new(io::ErrorKind::QuotaExceeded, "this address has too many connections"));
        }

        counts.connections += 1;
        let requests = Arc::clone(&counts.requests);
        let password_turn = Arc::clone(&counts.password_turn);
        Ok(Self { shared: Arc::clone(shared), requests, password_turn, client, is_trusted, _permit: permit })
    }

    pub(crate) fn has_too_many_requests(&self) -> bool {
        !self.is_trusted && self.requests.load(Relaxed) > self.shared.limits.requests_per_client
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        if let Entry::Occupied(mut counts) = self.shared.clients.0.lock().entry(self.client) {
            counts.get_mut().connections -= 1;
            if counts.get().connections == 0 {
                counts.remove();
            }
        }
    }
}
