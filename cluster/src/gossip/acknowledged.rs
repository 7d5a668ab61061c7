//! Tracks which tombstones each member knows, to decide which tombstones can be collected.
//!
//! A member that has been down for longer than the tombstone horizon does not delay collection. It learns about the
//! removals when it returns. This state is lost on a restart, so a node that restarts regularly never sees such a
//! long absence. The number of tombstones that wait for an absent member therefore has a limit too.

use alloc::collections::BTreeMap;
use core::time::Duration;

use crate::clock::Instant;
use crate::id::NodeId;

/// The maximum number of old tombstones that are kept for a member that is down.
const KEPT_FOR_ABSENT_MAX: u64 = 1_000;

/// The tombstones that other members have acknowledged. Tombstones are identified by their local sequence numbers.
#[derive(Clone, Debug, Default)]
pub struct Acknowledged {
    upto: BTreeMap<NodeId, u64>,
    /// The time since which each member has been down.
    down_since: BTreeMap<NodeId, Instant>,
    sampled_at: Instant,
    /// The last tombstone at the time `sampled_at`.
    sampled: u64,
    /// The last tombstone that is known to be older than the horizon.
    aged: u64,
}

impl Acknowledged {
    /// Returns the number up to which a member knows all tombstones.
    pub fn of(&self, member: &NodeId) -> u64 {
        self.upto.get(member).copied().unwrap_or_default()
    }

    /// Records that a member knows all tombstones up to this one.
    pub fn advance(&mut self, member: NodeId, upto: u64) {
        let known = self.upto.entry(member).or_default();
        *known = upto.max(*known);
    }

    /// Returns the last tombstone that all other members know, or `last` if there are no other members.
    ///
    /// `members` lists the other members and whether each is up.
    pub fn by_all(
        &mut self,
        now: Instant,
        horizon: Duration,
        last: u64,
        members: impl Iterator<Item = (NodeId, bool)>,
    ) -> u64 {
        let mut down_since = BTreeMap::new();
        let mut least = last;
        for (member, is_up) in members {
            let since = self.down_since.get(&member).copied().unwrap_or(now);
            if !is_up {
                down_since.insert(member, since);
            }
            if is_up {
                least = least.min(self.of(&member));
            } else if now.since(since) < horizon {
                least = least.min(self.of(&member).max(last.saturating_sub(KEPT_FOR_ABSENT_MAX)));
            }
        }

        self.down_since = down_since;
        least
    }

    /// Returns `true` if [`Self::by_all`] has seen a member down for at least the horizon.
    pub fn is_long_absent(&self, member: &NodeId, now: Instant, horizon: Duration) -> bool {
        self.down_since.get(member).is_some_and(|since| now.since(*since) >= horizon)
    }

    /// Returns the last tombstone that this node has had for a whole horizon since it started. `last` is the newest.
    ///
    /// The timestamps of tombstones are not sufficient for this, because the author's clock may have been wrong.
    pub fn aged(&mut self, now: Instant, horizon: Duration, last: u64) -> u64 {
        if now.since(self.sampled_at) >= horizon {
            self.aged = self.sampled;
            self.sampled = last;
            self.sampled_at = now;
        }
        self.aged
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tombstone_ages_within_two_horizons() {
        let day = Duration::from_hours(24);
        let at = |days: u32| Instant::default() + day * days;
        let mut acknowledged = Acknowledged::default();

        let checks = [(9, 3), (10, 4), (11, 5), (12, 5), (14, 6), (17, 6)];
        let aged = checks.map(|(days, last)| acknowledged.aged(at(days), day * 3, last));
        assert_eq!(aged, [0, 0, 0, 3, 3, 5]);
    }

    #[test]
    fn restarted_node_keeps_a_limited_number_for_an_absent_member() {
        let last = KEPT_FOR_ABSENT_MAX + 7;
        for (is_up, expected) in [(true, 0), (false, 7)] {
            let members = [(NodeId([1; 32]), is_up)].into_iter();
            let upto = Acknowledged::default().by_all(Instant::default(), Duration::from_mins(1), last, members);
            assert_eq!(upto, expected);
        }
    }

    #[test]
    fn long_absent_member_is_ignored() {
        let one = NodeId([1; 32]);
        let two = NodeId([2; 32]);
        let hour = Duration::from_hours(1);
        let at = |hours: u32| Instant::default() + hour * hours;
        let mut acknowledged = Acknowledged::default();
        assert_eq!(acknowledged.by_all(at(0), hour * 24, 9, core::iter::empty()), 9);

        acknowledged.advance(one, 7);
        assert_eq!(acknowledged.by_all(at(0), hour * 24, 9, [(one, true), (two, false)].into_iter()), 0);
        assert_eq!(acknowledged.by_all(at(23), hour * 24, 9, [(one, true), (two, false)].into_iter()), 0);
        assert_eq!(acknowledged.by_all(at(24), hour * 24, 9, [(one, true), (two, false)].into_iter()), 7);
        assert_eq!(acknowledged.by_all(at(25), hour * 24, 9, [(one, true), (two, true)].into_iter()), 0);
        assert_eq!(
            acknowledged.by_all(at(26), hour * 24, 9, [(one, true), (two, false)].into_iter()),
            0,
            "timer reset"
        );
    }
}
