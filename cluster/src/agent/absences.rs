//! Remembers since when each member has been away, on this node's monotonic clock.

use alloc::collections::BTreeMap;
use core::time::Duration;

use crate::clock::Instant;
use crate::id::NodeId;
use crate::membership::Membership;

#[derive(Clone, Debug, Default)]
pub(super) struct Absences {
    /// When this node first saw each member as not up. For members that were already away, that is this node's start.
    pub(super) since: BTreeMap<NodeId, Instant>,
    /// The membership change counter at the last update.
    seen: u64,
}

impl Absences {
    pub(super) fn update(&mut self, now: Instant, membership: &Membership) {
        if self.seen == membership.plan_changes() {
            return;
        }
        self.seen = membership.plan_changes();

        let before = core::mem::take(&mut self.since);
        for member in membership.members().values() {
            if member.id != membership.own().id && !member.state.is_up() {
                self.since.insert(member.id, before.get(&member.id).copied().unwrap_or(now));
            }
        }
    }

    /// Returns `true` if a member is away, and has been for less than `time`.
    pub(super) fn is_recent(&self, node: &NodeId, now: Instant, time: Duration) -> bool {
        self.since.get(node).is_some_and(|since| now.since(*since) < time)
    }
}
