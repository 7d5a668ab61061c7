//! Tracks the members that have responded or refuted late. They are slow rather than down, and get longer timeouts.
//!
//! See `docs/internals/membership.md#suspicion`.

use alloc::collections::BTreeMap;
use core::time::Duration;

use crate::clock::Instant;
use crate::id::NodeId;
use crate::limits::NODES_MAX;
use crate::mutation::{self, Mutation};

/// How long a member is considered slow unless it responds in time again.
const MEMORY: Duration = Duration::from_mins(10);
/// The number of consecutive timely responses after which a member is no longer considered slow.
///
/// A member whose messages take up to 5 s achieves this by chance less than once in a hundred million attempts.
const TIMELY_ENOUGH: u8 = 4;

/// The members that are considered slow.
#[derive(Clone, Debug, Default)]
pub(super) struct Slowness(BTreeMap<NodeId, SlowMember>);

#[derive(Clone, Copy, Debug)]
struct SlowMember {
    until: Instant,
    timely: u8,
}

impl Slowness {
    /// Records that a member was late.
    pub(super) fn late(&mut self, now: Instant, id: NodeId) {
        if self.0.len() < NODES_MAX || self.0.contains_key(&id) {
            self.0.insert(id, SlowMember { until: now + MEMORY, timely: 0 });
        }
    }

    /// Records that a member responded in time.
    pub(super) fn timely(&mut self, id: &NodeId) {
        let Some(member) = self.0.get_mut(id) else { return };
        member.timely = member.timely.saturating_add(1);
        if member.timely >= TIMELY_ENOUGH && !mutation::on(Mutation::SlowForLong) {
            self.0.remove(id);
        }
    }

    pub(super) fn is_slow(&mut self, now: Instant, id: &NodeId) -> bool {
        if self.0.get(id).is_some_and(|member| member.until <= now) {
            self.0.remove(id);
        }
        self.0.contains_key(id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_member_recovers() {
        let now = Instant::default();
        let id = NodeId([1; 32]);
        let mut slowness = Slowness::default();

        slowness.late(now, id);
        for _ in 1..TIMELY_ENOUGH {
            slowness.timely(&id);
        }
        assert!(slowness.is_slow(now, &id));

        slowness.late(now, id);
        slowness.timely(&id);
        assert!(slowness.is_slow(now, &id), "a late response resets the count");

        for _ in 1..TIMELY_ENOUGH {
            slowness.timely(&id);
        }
        assert!(!slowness.is_slow(now, &id));

        slowness.late(now, id);
        assert!(!slowness.is_slow(now + MEMORY, &id));
    }
}
