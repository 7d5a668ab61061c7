//! The hash of all report heads. It is updated incrementally, because nodes compare it many times per second.

use alloc::collections::BTreeMap;

use super::{Head, Reports};
use crate::hash::{self, Sum};
use crate::id::NodeId;

/// The sum of the hashes of all heads that [`Reports::within`] returns.
#[derive(Clone, Debug, Default)]
pub(super) struct Heads {
    sum: Sum,
    /// The reports that may have changed since the last hash, each with the head that is included in `sum`.
    hashed: BTreeMap<NodeId, Option<Head>>,
}

impl Reports {
    /// Marks a report as changed. Call this before changing the report.
    pub(super) fn touch(&mut self, node: NodeId) {
        let head = self.published_head(&node);
        self.heads.hashed.entry(node).or_insert(head);
    }

    /// Returns the hash of all heads that [`Reports::within`] returns.
    pub fn digest(&mut self) -> [u8; 32] {
        for (node, before) in core::mem::take(&mut self.heads.hashed) {
            let after = self.published_head(&node);
            if after == before {
                continue;
            }

            if let Some(head) = before {
                self.heads.sum.remove(&hash_head(&node, &head));
            }
            if let Some(head) = after {
                self.heads.sum.add(&hash_head(&node, &head));
            }
        }

        self.heads.sum.digest("reports")
    }

    fn published_head(&self, node: &NodeId) -> Option<Head> {
        self.within(*node, *node).next().map(|(_, head)| head)
    }
}

fn hash_head(node: &NodeId, head: &Head) -> [u8; 32] {
    hash::digest("report", &[&node.0, &head.epoch.to_be_bytes(), &head.edition.to_be_bytes(), &head.seq.to_be_bytes()])
}

impl Head {
    /// Returns `true` if both heads belong to the same edition, so their sequence numbers are comparable.
    pub fn same_edition(&self, other: &Self) -> bool {
        self.epoch == other.epoch && self.edition == other.edition
    }
}
