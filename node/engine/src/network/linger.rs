//! A set whose members stay for a while after they have gone.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

#[derive(Debug)]
pub(super) struct Linger<Key> {
    duration: Duration,
    /// The members, each with the time at which it expires if it has gone.
    members: BTreeMap<Key, Option<Instant>>,
}

impl<Key: Ord> Linger<Key> {
    pub(super) fn new(duration: Duration) -> Self {
        Self { duration, members: BTreeMap::new() }
    }

    /// Sets the keys that are present now.
    pub(super) fn update(&mut self, present: impl IntoIterator<Item = Key>, now: Instant) {
        self.members.retain(|_, expiry| *expiry.get_or_insert(now + self.duration) > now);
        self.members.extend(present.into_iter().map(|key| (key, None)));
    }

    pub(super) fn contains(&self, key: &Key) -> bool {
        self.members.contains_key(key)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Key> {
        self.members.keys()
    }

    /// Returns the time at which the next update would remove a member.
    pub(super) fn next_expiry(&self) -> Option<Instant> {
        self.members.values().flatten().min().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_starts_when_a_key_goes() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut linger = Linger::new(Duration::from_secs(5));

        linger.update([1], at(0));
        assert_eq!(linger.next_expiry(), None);
        for (now, is_member) in [(60, true), (64, true), (65, false)] {
            linger.update([], at(now));
            assert_eq!(linger.contains(&1), is_member);
            assert_eq!(linger.next_expiry(), is_member.then(|| at(65)));
        }
    }
}
