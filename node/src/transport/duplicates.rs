//! Copies: whether one identity runs on two machines, as after the disk of one was copied.
//!
//! Input: who shows the key of a node that listens elsewhere. Output: who was met so, for operators, and whether this
//! process has to stand aside. Of two that run at once the one that started first counts: its tasks and volumes are
//! those that are in use.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use shoal_cluster::NodeId;
use tokio::sync::watch;

use shoal_api::timestamp::since_1970;

/// How often a machine that stands aside says so to the others.
pub const SAID_EVERY: Duration = Duration::from_secs(60);
/// For how long it is shown after it was met.
const SHOWN: Duration = Duration::from_secs(3 * SAID_EVERY.as_secs());

/// What an operator does about it.
pub const WHAT_TO_TYPE: &str = "if that machine was made from a copy of the other's disk, stop shoal on it, delete its \
                                data directory, and let it join with a token (`shoal join-token`)";

/// What this process knows of copies.
#[derive(Debug)]
pub struct DuplicateNodes {
    /// When this process began, in microseconds since 1970: tells it from others with its identity.
    born_us: u64,
    /// Where each node listens by the list of members.
    listed: Mutex<BTreeMap<NodeId, SocketAddr>>,
    /// Where this very process was listed before its host got another address.
    left: Mutex<Option<SocketAddr>>,
    met: Mutex<HashMap<NodeId, (SocketAddr, Instant)>>,
    first: watch::Sender<Option<SocketAddr>>,
}

impl Default for DuplicateNodes {
    fn default() -> Self {
        let born_us = u64::try_from(since_1970().as_micros()).unwrap_or(u64::MAX);
        Self {
            born_us,
            listed: Mutex::default(),
            left: Mutex::default(),
            met: Mutex::default(),
            first: watch::Sender::default(),
        }
    }
}

impl DuplicateNodes {
    /// Returns what tells this process from others with its identity.
    pub fn born_us(&self) -> u64 {
        self.born_us
    }

    /// Sets where all members listen, this node included.
    pub fn set_listed(&self, listed: BTreeMap<NodeId, SocketAddr>) {
        *self.listed.lock() = listed;
    }

    /// Returns where a node listens by the list of members.
    pub fn listed(&self, node: &NodeId) -> Option<SocketAddr> {
        self.listed.lock().get(node).copied()
    }

    /// Takes in that this node has left the address at which it is listed.
    pub fn leave(&self, own: &NodeId) {
        *self.left.lock() = self.listed(own);
    }

    /// Returns `true` if it is this process that listens at this address, or did until it moved.
    pub fn is_own(&self, own: &NodeId, address: SocketAddr) -> bool {
        self.listed(own) == Some(address) || *self.left.lock() == Some(address)
    }

    /// Takes in that a second machine with the identity of a node listens at this address.
    pub fn meet(&self, node: NodeId, address: SocketAddr) {
        let before = self.met.lock().insert(node, (address, Instant::now()));
        if before.is_none_or(|(_, at)| at.elapsed() > SHOWN) {
            tracing::warn!(%node, %address, "this node runs a second time, there: {WHAT_TO_TYPE}");
        }
    }

    /// Takes in that another process with this identity, which began at that time, listens at this address. Returns
    /// `true` if this one has to stand aside.
    pub fn meet_own(&self, own: NodeId, address: SocketAddr, born_us: u64) -> bool {
        let is_first = born_us < self.born_us;
        if is_first {
            self.first.send_replace(Some(address));
        } else {
            self.meet(own, address);
        }
        is_first
    }

    /// Returns where this identity runs since before this process began, once that is known.
    pub async fn first(&self) -> SocketAddr {
        let mut first = self.first.subscribe();
        let found = first.wait_for(Option::is_some).await.ok().and_then(|address| *address);
        match found {
            Some(address) => address,
            // The sender lives as long as `self`.
            None => std::future::pending().await,
        }
    }

    /// Returns the second addresses of the nodes that run twice.
    pub fn known(&self) -> BTreeMap<NodeId, SocketAddr> {
        let met = self.met.lock();
        met.iter().filter(|(_, (_, at))| at.elapsed() < SHOWN).map(|(node, (address, _))| (*node, *address)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn of_two_processes_with_one_identity_the_later_one_stands_aside() {
        let (own, there) = (NodeId([1; 32]), SocketAddr::from(([192, 0, 2, 9], 7946)));
        let copies = DuplicateNodes::default();
        assert!(!copies.meet_own(own, there, copies.born_us() + 1));
        assert_eq!(copies.known(), BTreeMap::from([(own, there)]));
        assert!(tokio::time::timeout(Duration::from_millis(10), copies.first()).await.is_err());
        assert!(copies.meet_own(own, there, copies.born_us() - 1));
        assert_eq!(copies.first().await, there);
    }
}
