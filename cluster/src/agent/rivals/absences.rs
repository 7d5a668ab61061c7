//! Remembers since when each member has been away, on this node's monotonic clock.

use alloc::collections::{BTreeMap, BTreeSet};
use core::time::Duration;

use crate::clock::Instant;
use crate::id::NodeId;
use crate::membership::Membership;
use crate::membership::member::MemberState;

/// A member flaps once it has gone down this many times in one series.
const FLAPS_MIN: u32 = 3;
/// The maximum number of flapping members, which must fit into one item of the report.
const FLAPPING_MAX: usize = 16;
/// A series ends when the member has not gone down for this long.
const SERIES_GAP: Duration = Duration::from_mins(5);

#[derive(Clone, Debug, Default)]
pub(crate) struct Absences {
    /// When this node first saw each member as not up. For members that were already away, that is this node's start.
    pub(super) since: BTreeMap<NodeId, Instant>,
    series: BTreeMap<NodeId, Series>,
    /// The membership change counter at the last update.
    seen: u64,
    /// When this node last resumed after a pause in which the others may have declared it down.
    pub(crate) resumed_at: Option<Instant>,
}

/// The recent failures of a member. An announced shutdown is not a failure.
#[derive(Clone, Copy, Debug)]
struct Series {
    count: u32,
    ends: Instant,
}

impl Absences {
    pub(crate) fn update(&mut self, now: Instant, membership: &Membership) {
        self.series.retain(|_, series| series.ends > now);
        if self.seen == membership.plan_changes() {
            return;
        }
        let is_first_update = core::mem::replace(&mut self.seen, membership.plan_changes()) == 0;

        let before = core::mem::take(&mut self.since);
        for member in membership.members().values() {
            if member.id == membership.own().id || member.state.is_up() {
                continue;
            }

            self.since.insert(member.id, before.get(&member.id).copied().unwrap_or(now));
            if member.state == MemberState::Down && !before.contains_key(&member.id) && !is_first_update {
                let count = self.series.get(&member.id).map_or(0, |series| series.count).saturating_add(1);
                self.series.insert(member.id, Series { count, ends: now + SERIES_GAP });
            }
        }
    }

    /// Returns `true` if a member is away, and has been for less than `time`.
    pub(crate) fn is_recent(&self, node: &NodeId, now: Instant, time: Duration) -> bool {
        self.since.get(node).is_some_and(|since| now.since(*since) < time)
    }

    /// Returns the members that keep going down and returning.
    pub(crate) fn flapping(&self) -> BTreeSet<NodeId> {
        let flapping = self.series.iter().filter(|(_, series)| series.count >= FLAPS_MIN);
        flapping.map(|(node, _)| *node).take(FLAPPING_MAX).collect()
    }

    /// Returns the next time at which a member stops flapping.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.series.values().filter(|series| series.count >= FLAPS_MIN).map(|series| series.ends).min()
    }
}
