//! Reads the wall clock for work outside the core that a wrong time would harm. See `docs/internals/clocks.md`.

use std::collections::BTreeSet;
use std::time::{Duration, Instant, SystemTime};

use shoal_cluster::knowledge::{Knowledge, Step};
use shoal_cluster::{NodeId, Views};

/// A larger difference between the progress of the wall clock and the monotonic clock is a jump.
const DRIFT_MAX: Duration = Duration::from_secs(5);
/// The time after which the views show a jump.
const VIEWS_DELAY: Duration = Duration::from_secs(5);

/// Adds the jumps that the views do not show yet to the core's [`Knowledge`].
#[derive(Debug)]
pub struct CheckedClock {
    last_wall: SystemTime,
    last_monotonic: Instant,
    jumped_at: Option<Instant>,
}

impl Default for CheckedClock {
    fn default() -> Self {
        Self { last_wall: SystemTime::now(), last_monotonic: Instant::now(), jumped_at: None }
    }
}

impl CheckedClock {
    /// Returns the time, or `None` if this node must not take the step now.
    pub fn read(&mut self, knowledge: Knowledge, step: Step) -> Option<SystemTime> {
        let wall = SystemTime::now();
        let is_steady = self.is_steady(wall, Instant::now());
        (is_steady && knowledge.doubt(step).is_none()).then_some(wall)
    }

    fn is_steady(&mut self, wall: SystemTime, monotonic: Instant) -> bool {
        let expected = self.last_wall + monotonic.duration_since(self.last_monotonic);
        if wall > expected + DRIFT_MAX || wall + DRIFT_MAX < expected {
            self.jumped_at = Some(monotonic);
        }

        self.last_wall = wall;
        self.last_monotonic = monotonic;
        self.jumped_at.is_none_or(|jumped_at| monotonic.duration_since(jumped_at) >= VIEWS_DELAY)
    }
}

/// Leaves out the managers whose clocks disagree with the other nodes, unless no manager would remain.
pub fn prefer_right_clocks(views: &Views, managers: impl Iterator<Item = NodeId>) -> BTreeSet<NodeId> {
    let (wrong, right): (BTreeSet<NodeId>, _) =
        managers.partition(|id| views.failovers.get(id).is_some_and(|failover| failover.has_wrong_clock));
    if right.is_empty() { wrong } else { right }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::cluster::{node, views};

    #[test]
    fn wrong_clock_excludes_a_manager_unless_all_have_one() {
        let mut views = views();
        for (wrong, expected) in [(1, vec![node(2)]), (2, vec![node(1), node(2)])] {
            views.failovers.entry(node(wrong)).or_default().has_wrong_clock = true;
            assert_eq!(Vec::from_iter(prefer_right_clocks(&views, [1, 2].map(node).into_iter())), expected);
        }
    }

    #[test]
    fn jump_in_either_direction_is_doubted_until_the_views_show_it() {
        let mut clock = CheckedClock::default();
        let wall = clock.last_wall;
        let monotonic = clock.last_monotonic;

        for (elapsed_s, wall_s, is_steady) in
            [(10, 10, true), (20, 9_020, false), (21, 9_021, false), (30, 9_030, true), (40, 40, false), (50, 50, true)]
        {
            let [elapsed, passed] = [elapsed_s, wall_s].map(Duration::from_secs);
            assert_eq!(clock.is_steady(wall + passed, monotonic + elapsed), is_steady, "{elapsed_s}");
        }
    }
}
