//! Detects a node identity that is running on two machines, for example after a disk was cloned.
//!
//! The handshake reports peers that present the key of a node that is listed at another address. This module records
//! them for the operator and decides whether this process must become inactive. The process that started first wins,
//! because its tasks and volumes are already in use.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use shoal_cluster::NodeId;
use tokio::sync::watch;

use shoal_api::timestamp::since_epoch;

/// How often an inactive duplicate announces itself to the members.
pub const ANNOUNCE_INTERVAL: Duration = Duration::from_mins(1);
/// How long a duplicate is reported after it was last seen.
const REPORT_DURATION: Duration = Duration::from_secs(3 * ANNOUNCE_INTERVAL.as_secs());

/// Tells the operator how to resolve a duplicate.
pub const DUPLICATE_ADVICE: &str = "if that machine was cloned from the other machine's disk, stop shoal on it, \
                                delete its data directory, and join it with a token (`shoal join-token`)";

/// The duplicates that this process knows about.
#[derive(Debug)]
pub struct DuplicateNodes {
    /// The start time of this process in microseconds since 1970. It distinguishes processes that share an identity.
    started_us: u64,
    /// The advertised address of each member.
    listed: Mutex<BTreeMap<NodeId, SocketAddr>>,
    /// This process's advertised address before the host's address changed.
    left: Mutex<Option<SocketAddr>>,
    /// The address of each duplicate, and when it was last seen.
    seen: Mutex<HashMap<NodeId, (SocketAddr, Instant)>>,
    /// The address of an older process with this node's identity, once one is found.
    first: watch::Sender<Option<SocketAddr>>,
}

impl Default for DuplicateNodes {
    fn default() -> Self {
        let started_us = u64::try_from(since_epoch().as_micros()).unwrap_or(u64::MAX);
        Self {
            started_us,
            listed: Mutex::default(),
            left: Mutex::default(),
            seen: Mutex::default(),
            first: watch::Sender::default(),
        }
    }
}

impl DuplicateNodes {
    /// Returns the start time of this process in microseconds since 1970.
    pub fn started_us(&self) -> u64 {
        self.started_us
    }

    /// Replaces the advertised addresses of all members, including this node.
    pub fn set_listed(&self, listed: BTreeMap<NodeId, SocketAddr>) {
        *self.listed.lock() = listed;
    }

    /// Returns the advertised address of a member.
    pub fn listed(&self, node: &NodeId) -> Option<SocketAddr> {
        self.listed.lock().get(node).copied()
    }

    /// Records that this node no longer has its advertised address.
    pub fn leave(&self, own: &NodeId) {
        *self.left.lock() = self.listed(own);
    }

    /// Returns `true` if `address` is this process's current or previous address.
    pub fn is_own(&self, own: &NodeId, address: SocketAddr) -> bool {
        self.listed(own) == Some(address) || *self.left.lock() == Some(address)
    }

    /// Records that a second machine with the identity of `node` listens at `address`.
    pub fn record_duplicate(&self, node: NodeId, address: SocketAddr) {
        let before = self.seen.lock().insert(node, (address, Instant::now()));
        if before.is_none_or(|(_, at)| at.elapsed() > REPORT_DURATION) {
            tracing::warn!(%node, %address, "a second machine is running with this node's identity: {DUPLICATE_ADVICE}");
        }
    }

    /// Records another process with this node's own identity, which started at `started_us`. Returns `true` if that
    /// process is older, in which case this process must become inactive.
    pub fn record_own_duplicate(&self, own: NodeId, address: SocketAddr, started_us: u64) -> bool {
        let is_first = started_us < self.started_us;
        if is_first {
            self.first.send_replace(Some(address));
        } else {
            self.record_duplicate(own, address);
        }
        is_first
    }

    /// Waits until an older process with this node's identity is found, and returns its address.
    pub async fn first(&self) -> SocketAddr {
        let mut first = self.first.subscribe();
        let found = first.wait_for(Option::is_some).await.ok().and_then(|address| *address);
        match found {
            Some(address) => address,
            // The sender lives as long as `self`.
            None => std::future::pending().await,
        }
    }

    /// Returns the addresses of recently seen duplicates.
    pub fn known(&self) -> BTreeMap<NodeId, SocketAddr> {
        let seen = self.seen.lock();
        let recent = seen.iter().filter(|(_, (_, at))| at.elapsed() < REPORT_DURATION);
        recent.map(|(node, (address, _))| (*node, *address)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn younger_process_becomes_inactive() {
        let own = NodeId([1; 32]);
        let there = SocketAddr::from(([192, 0, 2, 9], 7946));
        let duplicates = DuplicateNodes::default();

        assert!(!duplicates.record_own_duplicate(own, there, duplicates.started_us() + 1));
        assert_eq!(duplicates.known(), BTreeMap::from([(own, there)]));
        assert!(tokio::time::timeout(Duration::from_millis(10), duplicates.first()).await.is_err());

        assert!(duplicates.record_own_duplicate(own, there, duplicates.started_us() - 1));
        assert_eq!(duplicates.first().await, there);
    }
}
