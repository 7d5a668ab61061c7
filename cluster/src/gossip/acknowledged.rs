//! Acknowledged tombstones: up to which one each member knows them, and since when members are away.
//!
//! Input: the results of rounds, and who is up. Output: the last tombstone that may be forgotten. A member that is
//! away for longer than the horizon does not delay that: it learns what was removed when it returns. A restart forgets
//! all of this, which only delays, too.

use alloc::collections::BTreeMap;
use core::time::Duration;

use crate::clock::Instant;
use crate::id::NodeId;

/// What other members know of the tombstones here.
#[derive(Clone, Debug, Default)]
pub struct Acknowledged {
    upto: BTreeMap<NodeId, u64>,
    away: BTreeMap<NodeId, Instant>,
    /// The last tombstone at some moment.
    seen: (Instant, u64),
    aged: u64,
}

impl Acknowledged {
    /// Returns up to which tombstone a member knows all.
    pub fn of(&self, member: &NodeId) -> u64 {
        self.upto.get(member).copied().unwrap_or_default()
    }

    /// Records that a member knows all tombstones up to this one.
    pub fn advance(&mut self, member: NodeId, upto: u64) {
        let known = self.upto.entry(member).or_default();
        *known = upto.max(*known);
    }

    /// Returns the last tombstone that every other member knows; `last` if there is no other member. `members` says
    /// who is up.
    pub fn by_all(
        &mut self,
        now: Instant,
        horizon: Duration,
        last: u64,
        members: impl Iterator<Item = (NodeId, bool)>,
    ) -> u64 {
        let mut away = BTreeMap::new();
        let mut least = last;
        for (member, is_up) in members {
            let since = self.away.get(&member).copied().unwrap_or(now);
            if !is_up {
                away.insert(member, since);
            }
            if is_up || now.since(since) < horizon {
                least = least.min(self.of(&member));
            }
        }
        self.away = away;
        least
    }

    /// Returns the last tombstone that has been here for the whole horizon in this epoch; `last` is the last of all.
    /// Ages by the wall clock are not enough: an author may have had a clock that was far ahead.
    pub fn aged(&mut self, now: Instant, horizon: Duration, last: u64) -> u64 {
        if now.since(self.seen.0) >= horizon {
            self.aged = self.seen.1;
            self.seen = (now, last);
        }
        self.aged
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tombstone_is_old_between_one_horizon_and_two_after_it_came() {
        let day = Duration::from_secs(86_400);
        let at = |days: u32| Instant::default() + day * days;
        let mut acknowledged = Acknowledged::default();
        let looks = [(9, 3), (10, 4), (11, 5), (12, 5), (14, 6), (17, 6)];
        let aged = looks.map(|(days, last)| acknowledged.aged(at(days), day * 3, last));
        assert_eq!(aged, [0, 0, 0, 3, 3, 5]);
    }

    #[test]
    fn the_slowest_member_counts_unless_it_is_away_for_longer_than_the_horizon() {
        let (one, two) = (NodeId([1; 32]), NodeId([2; 32]));
        let hour = Duration::from_secs(3_600);
        let at = |hours: u32| Instant::default() + hour * hours;
        let mut acknowledged = Acknowledged::default();
        assert_eq!(acknowledged.by_all(at(0), hour * 24, 9, core::iter::empty()), 9);
        acknowledged.advance(one, 7);
        assert_eq!(acknowledged.by_all(at(0), hour * 24, 9, [(one, true), (two, false)].into_iter()), 0);
        assert_eq!(acknowledged.by_all(at(23), hour * 24, 9, [(one, true), (two, false)].into_iter()), 0);
        assert_eq!(acknowledged.by_all(at(24), hour * 24, 9, [(one, true), (two, false)].into_iter()), 7);
        assert_eq!(acknowledged.by_all(at(25), hour * 24, 9, [(one, true), (two, true)].into_iter()), 0);
        assert_eq!(acknowledged.by_all(at(26), hour * 24, 9, [(one, true), (two, false)].into_iter()), 0, "from anew");
    }
}
