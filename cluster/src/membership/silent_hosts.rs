//! Shortens the suspicion of a member whose host is silent, as found by a [`super::host_check`].
//!
//! The evidence never starts a suspicion, and it is not sent to other nodes. See
//! `docs/internals/membership.md#silent-hosts`.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use super::Membership;
use super::suspicion::scaled;
use crate::clock::Instant;
use crate::id::NodeId;

impl Membership {
    /// Replaces the set of members whose hosts are silent.
    pub fn set_silent_hosts(&mut self, now: Instant, hosts: &BTreeSet<NodeId>) {
        self.silent_since.retain(|id, _| hosts.contains(id));
        for id in hosts.iter().filter(|id| self.members.contains_key(id)) {
            self.silent_since.entry(*id).or_insert(now);
        }

        let suspects: Vec<NodeId> = self.suspicions.keys().copied().collect();
        for id in suspects {
            self.weigh_silence(now, &id);
        }
    }

    /// Gives a suspicion the short timeout if all conditions hold, and otherwise the regular timeout.
    pub(super) fn weigh_silence(&mut self, now: Instant, id: &NodeId) {
        let since = self.silent_since.get(id).copied().filter(|_| self.leniency(now, id) == 1);
        let Some(suspicion) = self.suspicions.get_mut(id) else { return };

        // A member that stayed alive long after its host fell silent is unreachable only from this node.
        let is_recent = since.is_some_and(|since| suspicion.started() <= since + self.config.suspicion_timeout);
        // All hosts are silent to a node that is cut off itself, but no other node confirms its suspicions.
        let applies = is_recent && suspicion.is_shared();

        let timeout = scaled(self.config.suspicion_timeout_silent, self.up.len() + 1);
        suspicion.set_silent_timeout(now, applies.then_some(timeout));
    }
}
