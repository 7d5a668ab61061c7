//! Keeps out the members whose release would compute another plan than this release.
//!
//! This release follows the rules of [`FORMAT_OLDEST`] whatever format is stored, but earlier releases follow the
//! stored format. Their hello has no format, so the guard decides by what this node has stored. See
//! `docs/internals/protocol.md#the-guard`.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use shoal_cluster::NodeId;
use shoal_cluster::wire::extension::FORMAT_OLDEST;
use tokio::sync::watch;

/// The formats that this node knows of.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KnownFormats {
    /// The cluster's stored format, or `None` if this node has yet to receive the state from a member.
    pub cluster: Option<u16>,
    /// The members whose records show a release that cannot read [`FORMAT_OLDEST`].
    pub outdated: BTreeSet<NodeId>,
}

/// The reason why a member cannot run next to this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Incompatible {
    #[error("it runs an earlier release, and the cluster uses format {0}")]
    ClusterFormat(u16),
    #[error("its release is too old to run next to this one")]
    Release,
}

impl KnownFormats {
    /// Checks a member whose hello has no format.
    fn check(&self, node: &NodeId) -> Result<(), Incompatible> {
        match self.cluster {
            Some(format) if format < FORMAT_OLDEST => Err(Incompatible::ClusterFormat(format)),
            Some(_) if self.outdated.contains(node) => Err(Incompatible::Release),
            Some(_) | None => Ok(()),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Guard {
    /// `None` until the node has read its state.
    formats: watch::Sender<Option<KnownFormats>>,
    /// The members whose last accepted hello had no format.
    earlier: Mutex<BTreeSet<NodeId>>,
}

impl Guard {
    /// Decides whether a member may connect. `format` is the format in its hello.
    pub(super) async fn check(&self, node: NodeId, format: Option<u16>) -> Result<(), Incompatible> {
        if format.is_some() {
            self.earlier.lock().remove(&node);
            return Ok(());
        }

        // The node listens before it has read its state.
        self.formats.subscribe().wait_for(Option::is_some).await.expect("the sender lives as long as `self`");

        // With the lock, `set` either sees this member or has already stored the formats that decide about it.
        let mut earlier = self.earlier.lock();
        self.formats.borrow().as_ref().expect("the formats are never unset").check(&node)?;
        earlier.insert(node);
        Ok(())
    }

    /// Replaces the formats. Returns the members that were accepted before, and would now be rejected.
    pub(super) fn set(&self, formats: KnownFormats) -> Vec<(NodeId, Incompatible)> {
        let mut earlier = self.earlier.lock();
        let mut rejected = Vec::new();
        earlier.retain(|node| formats.check(node).map_err(|reason| rejected.push((*node, reason))).is_ok());

        self.formats.send_replace(Some(formats));
        rejected
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use shoal_cluster::wire::extension::FORMAT;

    use super::*;

    const PREVIOUS: NodeId = NodeId([1; 32]);
    const OUTDATED: NodeId = NodeId([2; 32]);

    fn formats(cluster: Option<u16>) -> KnownFormats {
        KnownFormats { cluster, outdated: [OUTDATED].into() }
    }

    fn check(guard: &Guard, node: NodeId, format: Option<u16>) -> Option<Result<(), Incompatible>> {
        guard.check(node, format).now_or_never()
    }

    #[test]
    fn only_earlier_releases_wait_for_the_stored_state() {
        let guard = Guard::default();
        assert_eq!(check(&guard, PREVIOUS, Some(FORMAT)), Some(Ok(())));
        assert_eq!(check(&guard, PREVIOUS, None), None);
    }

    #[test]
    fn previous_release_connects_only_at_its_own_format() {
        let guard = Guard::default();
        guard.set(formats(Some(16)));
        assert_eq!(check(&guard, PREVIOUS, None), Some(Err(Incompatible::ClusterFormat(16))));

        guard.set(formats(Some(FORMAT_OLDEST)));
        assert_eq!(check(&guard, PREVIOUS, None), Some(Ok(())));
        assert_eq!(check(&guard, OUTDATED, None), Some(Err(Incompatible::Release)));
    }

    #[test]
    fn hello_counts_more_than_an_old_record() {
        let guard = Guard::default();
        for cluster in [1, 16, FORMAT_OLDEST] {
            guard.set(formats(Some(cluster)));
            assert_eq!(check(&guard, OUTDATED, Some(FORMAT)), Some(Ok(())));
        }
    }

    #[test]
    fn node_without_state_checks_its_peers_once_it_knows_the_format() {
        for (cluster, expected) in [
            (16, vec![(PREVIOUS, Incompatible::ClusterFormat(16)), (OUTDATED, Incompatible::ClusterFormat(16))]),
            (FORMAT_OLDEST, vec![(OUTDATED, Incompatible::Release)]),
        ] {
            let guard = Guard::default();
            guard.set(formats(None));
            for node in [PREVIOUS, OUTDATED] {
                assert_eq!(check(&guard, node, None), Some(Ok(())));
            }

            assert_eq!(guard.set(formats(Some(cluster))), expected);
            assert_eq!(guard.set(formats(Some(cluster))), []);
        }
    }
}
