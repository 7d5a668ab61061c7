//! Watches the disks for the writes that a second node has stored before it stored the revocation of their author.

use std::collections::{BTreeMap, BTreeSet};

use shoal_cluster::NodeId;
use shoal_cluster::crdt::{Actor, Dot};
use shoal_cluster::intent::Entry;
use shoal_cluster::intent::key::Kind;
use shoal_cluster::intent::trust::role_log::{RoleChange, Signatory};
use shoal_cluster::signer::AuthorProof;
use shoal_cluster::wire::extension;

use super::jobs::PROPAGATION_US;
use crate::node::Node;

#[derive(Clone, Debug, Default)]
pub(crate) struct Witnessed {
    /// When each node stored the revocation of a term. The key includes the time at which the node last lost its disk.
    revoked_us: BTreeMap<(NodeId, u64, Signatory), u64>,
    writes: BTreeSet<(Actor, u64)>,
}

impl Witnessed {
    /// Only the revocations of the node `first` count. Any other can become void, because its author is revoked too.
    pub(crate) fn stored(&mut self, at_us: u64, node: &Node, first: NodeId, entries: &[Entry]) {
        for Entry { key, version } in entries {
            let author = version.dot.actor.node;
            if key.kind() == Some(Kind::RoleLog) {
                if author == first
                    && let Some(Ok((RoleChange::Revoke { of, .. }, _))) =
                        version.value.as_deref().map(extension::decode)
                {
                    self.revoked_us.entry((node.id, node.lost_us, of)).or_insert(at_us);
                }
            } else if let AuthorProof::Manager(term, _) = version.proof {
                // A revocation applies only once its list of writes has arrived too.
                let since =
                    self.revoked_us.get(&(node.id, node.lost_us, Signatory::ManagerTerm { node: author, term }));
                if author != node.id && since.is_none_or(|since| at_us - since < PROPAGATION_US) {
                    self.writes.insert((version.dot.actor, version.dot.counter));
                }
            }
        }
    }

    pub(super) fn contains(&self, dot: &Dot) -> bool {
        self.writes.contains(&(dot.actor, dot.counter))
    }
}
