//! Rejects connections from nodes that were removed from the cluster.
//!
//! A removed node may connect briefly once a minute, so that the core can notify it of its removal. The core decides
//! which nodes are removed.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use shoal_cluster::id::NodeId;
use tokio::sync::mpsc;
use tracing::warn;

use super::event_loop::TransportCommand;

/// How often a removed node may connect, and how often its attempts are logged.
const INTERVAL: Duration = Duration::from_mins(1);
/// How long a removed node stays connected. This is enough for the core to notify it.
const GRACE_PERIOD: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct RemovedPeers(Mutex<BTreeMap<NodeId, RemovedPeer>>);

#[derive(Debug)]
struct RemovedPeer {
    name: String,
    last_accepted: Option<Instant>,
    last_logged: Option<Instant>,
}

impl RemovedPeers {
    /// Replaces the set of removed nodes, given with their names. Returns the nodes that were not in the set before.
    pub(super) fn set_removed(&self, names: BTreeMap<NodeId, String>) -> Vec<NodeId> {
        let mut removed = self.0.lock();
        removed.retain(|node, _| names.contains_key(node));

        let mut new = Vec::new();
        for (node, name) in names {
            if let Entry::Vacant(entry) = removed.entry(node) {
                entry.insert(RemovedPeer { name, last_accepted: None, last_logged: None });
                new.push(node);
            }
        }
        new
    }

    pub(super) fn is_removed(&self, node: &NodeId) -> bool {
        self.0.lock().contains_key(node)
    }

    /// Returns `true` if an incoming connection is allowed: always for a member, and once a minute for a removed node.
    pub(super) fn may_connect(&self, node: &NodeId, address: SocketAddr, now: Instant) -> bool {
        let mut removed = self.0.lock();
        let Some(peer) = removed.get_mut(node) else { return true };

        if is_due(&mut peer.last_logged, now) {
            warn!(%node, name = peer.name, %address, "a node that was removed is trying to reconnect; it cannot rejoin");
        }
        is_due(&mut peer.last_accepted, now)
    }
}

/// Closes all connections to a removed node after the grace period.
pub(super) fn dismiss(node: NodeId, commands: mpsc::UnboundedSender<TransportCommand>) {
    tokio::spawn(async move {
        tokio::time::sleep(GRACE_PERIOD).await;
        // This fails only if the transport has stopped.
        let _ = commands.send(TransportCommand::Close(node));
    });
}

/// Returns `true` and sets `last` to `now` if [`INTERVAL`] has passed since `last`.
fn is_due(last: &mut Option<Instant>, now: Instant) -> bool {
    let due = last.is_none_or(|last| now.duration_since(last) >= INTERVAL);
    if due {
        *last = Some(now);
    }
    due
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removed_node_connects_once_a_minute() {
        let removed_peers = RemovedPeers::default();
        let now = Instant::now();
        let address = SocketAddr::from(([192, 0, 2, 1], 7946));
        let out = NodeId([1; 32]);
        let member = NodeId([2; 32]);
        assert!(removed_peers.may_connect(&out, address, now) && !removed_peers.is_removed(&out));

        let names = BTreeMap::from([(out, "old".to_owned())]);
        assert_eq!(removed_peers.set_removed(names.clone()), [out]);
        assert_eq!(removed_peers.set_removed(names), []);

        let connects = |node, seconds| removed_peers.may_connect(&node, address, now + Duration::from_secs(seconds));
        assert_eq!([0, 1, 59, 60, 61].map(|seconds| connects(out, seconds)), [true, false, false, true, false]);
        assert_eq!([0, 1].map(|seconds| connects(member, seconds)), [true; 2]);

        assert_eq!(removed_peers.set_removed(BTreeMap::new()), []);
        assert!(connects(out, 62), "the removal was reverted");
    }
}
