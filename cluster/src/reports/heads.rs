//! The hash of how far all reports go, kept up to date change by change: nodes compare it with each other many times a
//! second.

use alloc::collections::BTreeMap;

use super::{Head, Reports};
use crate::hash::{self, Sum};
use crate::id::NodeId;

/// The sum of the hashes of all lines of [`Reports::within`].
#[derive(Clone, Debug, Default)]
pub(super) struct Heads {
    sum: Sum,
    /// How far the reports went that may have changed since, when they were hashed last.
    hashed: BTreeMap<NodeId, Option<Head>>,
}

impl Reports {
    /// Marks a report that is about to change; to be called before it does.
    pub(super) fn touch(&mut self, node: NodeId) {
        let told = self.told(&node);
        self.heads.hashed.entry(node).or_insert(told);
    }

    /// Returns a hash of how far each report goes, as [`Reports::within`] returns it.
    pub fn digest(&mut self) -> [u8; 32] {
        for (node, before) in core::mem::take(&mut self.heads.hashed) {
            let now = self.told(&node);
            if now != before {
                before.inspect(|head| self.heads.sum.remove(&line(&node, head)));
                now.inspect(|head| self.heads.sum.add(&line(&node, head)));
            }
        }
        self.heads.sum.digest("reports")
    }

    /// Returns how far a report goes that is sent to others.
    fn told(&self, node: &NodeId) -> Option<Head> {
        self.within(*node, *node).next().map(|(_, head)| head)
    }
}

fn line(node: &NodeId, head: &Head) -> [u8; 32] {
    hash::digest("report", &[&node.0, &head.epoch.to_be_bytes(), &head.edition.to_be_bytes(), &head.seq.to_be_bytes()])
}

impl Head {
    /// Returns `true` if two states are of one edition, so that their numbers compare.
    pub fn same_edition(&self, other: &Self) -> bool {
        (self.epoch, self.edition) == (other.epoch, other.edition)
    }
}
