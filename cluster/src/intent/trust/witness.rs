//! Keeps the writes and promotions of a revoked manager that this node had, but that the revoking manager lacked.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use super::role_log::{RoleChange, Signatory, WriteHash};
use crate::intent::{Entry, Intent};
use crate::limits::WRITE_HASHES_MAX;

/// The writes and terms that were valid on this node until a revocation arrived. Later writes are never included.
#[derive(Clone, Debug, Default)]
pub(crate) struct Witnessed {
    pub(super) writes: BTreeMap<Signatory, Vec<WriteHash>>,
    pub(super) terms: BTreeSet<Signatory>,
}

impl Intent {
    pub(crate) fn forget_witnessed(&mut self) {
        self.witnessed = Witnessed::default();
    }

    /// Makes valid again what revocations have taken since the last call, if they name this node as a witness.
    pub(crate) fn keep_witnessed(&mut self, wall_ms: u64) -> Vec<Entry> {
        let Witnessed { writes, terms } = core::mem::take(&mut self.witnessed);
        let mut entries = Vec::new();
        let Some(own) = self.signatory() else { return entries };

        for lost in terms {
            if let Signatory::ManagerTerm { node, term } = lost
                && self.role_log.may_grant_again(&lost, &own)
            {
                entries.push(self.write_role_change(wall_ms, &RoleChange::Grant { node, term }));
            }
        }

        for (of, mut lost) in writes {
            if !self.role_log.witnesses(&of).contains(&own) {
                continue;
            }
            lost.retain(|hash| !self.role_log.accepts(&of, || *hash));
            for writes in lost.chunks(WRITE_HASHES_MAX) {
                entries.push(self.write_role_change(wall_ms, &RoleChange::Keep { of, writes: writes.to_vec() }));
            }
            if !lost.is_empty() {
                self.overruled.retain(|node| Some(*node) != of.node());
            }
        }
        entries
    }
}
