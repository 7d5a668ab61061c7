//! The door: nodes that were removed are let in for a moment now and then, to be told so, and otherwise kept out.
//!
//! Input: who was removed, and who connects. Output: whether a connection may begin. Who is out is for the core to
//! say.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use shoal_cluster::id::NodeId;
use tokio::sync::mpsc;
use tracing::warn;

use super::event_loop::TransportCommand;

/// How often one removed node is let in, and how often its tries are logged.
const PAUSE: Duration = Duration::from_secs(60);
/// How long it may stay: enough for the core to tell it what has become of it.
const TOLD_WITHIN: Duration = Duration::from_secs(1);

/// Who is kept out.
#[derive(Debug, Default)]
pub(super) struct RemovedPeers(Mutex<BTreeMap<NodeId, Outsider>>);

/// A node that was removed.
#[derive(Debug)]
struct Outsider {
    name: String,
    let_in: Option<Instant>,
    logged: Option<Instant>,
}

impl RemovedPeers {
    /// Keeps these nodes out, given with their names, and no others. Returns those for whom that is new.
    pub(super) fn set_removed(&self, names: BTreeMap<NodeId, String>) -> Vec<NodeId> {
        let mut outsiders = self.0.lock();
        outsiders.retain(|node, _| names.contains_key(node));
        let mut new = Vec::new();
        for (node, name) in names {
            outsiders.entry(node).or_insert_with(|| {
                new.push(node);
                Outsider { name, let_in: None, logged: None }
            });
        }
        new
    }

    /// Returns `true` if a node was removed.
    pub(super) fn is_removed(&self, node: &NodeId) -> bool {
        self.0.lock().contains_key(node)
    }

    /// Returns `true` if a node that connects from this address may, be it only to hear that it was removed.
    pub(super) fn opens(&self, node: &NodeId, address: SocketAddr, now: Instant) -> bool {
        let mut outsiders = self.0.lock();
        let Some(outsider) = outsiders.get_mut(node) else { return true };
        if is_due(&mut outsider.logged, now) {
            warn!(%node, name = outsider.name, %address, "a node that was removed tries to come back; it is kept out");
        }
        is_due(&mut outsider.let_in, now)
    }
}

/// Closes all connections to a removed node once it has been told.
pub(super) fn dismiss(node: NodeId, commands: mpsc::UnboundedSender<TransportCommand>) {
    tokio::spawn(async move {
        tokio::time::sleep(TOLD_WITHIN).await;
        // Fails only if the transport has ended.
        let _ = commands.send(TransportCommand::Close(node));
    });
}

/// Returns `true` if the last time is long enough ago, and makes this the last one.
fn is_due(last: &mut Option<Instant>, now: Instant) -> bool {
    let due = last.is_none_or(|last| now.duration_since(last) >= PAUSE);
    if due {
        *last = Some(now);
    }
    due
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removed_node_is_let_in_once_a_minute_and_members_always() {
        let (removed_peers, now, address) =
            (RemovedPeers::default(), Instant::now(), SocketAddr::from(([192, 0, 2, 1], 7946)));
        let (out, member) = (NodeId([1; 32]), NodeId([2; 32]));
        assert!(removed_peers.opens(&out, address, now) && !removed_peers.is_removed(&out));
        let names = BTreeMap::from([(out, "old".to_owned())]);
        assert_eq!(removed_peers.set_removed(names.clone()), [out]);
        assert_eq!(removed_peers.set_removed(names), []);
        let opens = |node, seconds| removed_peers.opens(&node, address, now + Duration::from_secs(seconds));
        assert_eq!([0, 1, 59, 60, 61].map(|seconds| opens(out, seconds)), [true, false, false, true, false]);
        assert_eq!([0, 1].map(|seconds| opens(member, seconds)), [true; 2]);
        assert_eq!(removed_peers.set_removed(BTreeMap::new()), []);
        assert!(opens(out, 62), "its removal did not stand");
    }
}
