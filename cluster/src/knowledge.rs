//! Decides whether this node knows enough to take a step that cannot be undone.
//!
//! Everything that deletes or undoes something by itself asks [`Knowledge::doubt`] first. See
//! `docs/internals/membership.md#who-may-decide`.

use core::time::Duration;

use crate::clock::{Instant, Now};
use crate::limits::SKEW_MAX_MS;
use crate::reports::standing::Standing;

/// How long a node distrusts its wall clock after a jump, unless the clock jumps back.
const JUMP_DOUBT: Duration = Duration::from_secs(10 * 60);

/// The facts from which a node decides whether it may take a step that cannot be undone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Knowledge {
    /// Whether the node has yet to compare its disk with another node, or is recovering from a damaged log.
    pub is_catching_up: bool,
    pub standing: Standing,
    pub has_clock_jumped: bool,
    pub clock_check: ClockCheck,
}

/// A step that cannot be undone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The step follows from the replicated state alone, as the verdict on an update does.
    Irreversible,
    /// The step also depends on the wall clock, as a deletion by age does.
    ///
    /// Views show a jump a moment after it has happened. Do not trust a reading of the clock that is newer than them.
    ByClock,
}

/// The reason why a node must not take a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Doubt {
    /// The disk may have gone back in time, or have missed any number of changes.
    #[error("this node has not caught up with the cluster")]
    CatchingUp,
    #[error("this node does not reach a majority of the nodes")]
    NoMajority,
    #[error("this node's clock has jumped in the last ten minutes")]
    ClockJumped,
    #[error("this node's clock has not been compared with the other nodes yet")]
    ClockUnchecked,
    #[error("this node's clock disagrees with the other nodes")]
    ClockDisagrees,
}

/// The result of comparing this node's wall clock with other nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClockCheck {
    /// The clocks agree, or there is no other clock.
    #[default]
    Agrees,
    /// No node has answered since the start.
    Pending,
    Ahead,
    Behind,
}

impl Knowledge {
    /// Returns the reason why this node must not take a step now, or `None` if it may.
    pub fn doubt(&self, step: Step) -> Option<Doubt> {
        if self.is_catching_up {
            return Some(Doubt::CatchingUp);
        }
        match self.standing {
            Standing::Majority | Standing::TakenOver => {}
            Standing::Unsynced => return Some(Doubt::CatchingUp),
            Standing::Minority | Standing::NoManager | Standing::LinkDown => return Some(Doubt::NoMajority),
        }

        match (step, self.clock_check) {
            (Step::Irreversible, _) => None,
            (Step::ByClock, _) if self.has_clock_jumped => Some(Doubt::ClockJumped),
            (Step::ByClock, ClockCheck::Pending) => Some(Doubt::ClockUnchecked),
            (Step::ByClock, ClockCheck::Ahead | ClockCheck::Behind) => Some(Doubt::ClockDisagrees),
            (Step::ByClock, ClockCheck::Agrees) => None,
        }
    }
}

/// Notices jumps of the wall clock, by comparing it with the monotonic clock.
#[derive(Debug)]
pub(crate) struct ClockWatch {
    pub(crate) check: ClockCheck,
    /// The last reading that was trusted.
    trusted: Now,
    /// The last reading.
    last: Now,
    /// The time of the last jump, while the wall clock differs from the trusted reading.
    jumped_at: Option<Instant>,
}

impl ClockWatch {
    pub(crate) fn new(now: Now) -> Self {
        Self { check: ClockCheck::Agrees, trusted: now, last: now, jumped_at: None }
    }

    pub(crate) fn observe(&mut self, now: Now) {
        if is_continuous(self.trusted, now) {
            self.jumped_at = None;
        } else if !is_continuous(self.last, now) {
            self.jumped_at = Some(now.mono);
        }
        self.jumped_at.take_if(|jumped_at| now.mono.since(*jumped_at) >= JUMP_DOUBT);

        self.last = now;
        if self.jumped_at.is_none() {
            self.trusted = now;
        }
    }

    pub(crate) fn has_jumped(&self) -> bool {
        self.jumped_at.is_some()
    }
}

/// Returns `true` if both clocks have advanced by about the same time between two readings.
fn is_continuous(earlier: Now, later: Now) -> bool {
    let elapsed_ms = u64::try_from(later.mono.since(earlier.mono).as_millis()).unwrap_or(u64::MAX);
    earlier.wall_ms.saturating_add(elapsed_ms).abs_diff(later.wall_ms) <= SKEW_MAX_MS
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_S: u64 = 24 * 3_600;

    fn at(mono_s: u64, wall_s: u64) -> Now {
        Now { mono: Instant::from_micros(mono_s * 1_000_000), wall_ms: wall_s * 1_000 }
    }

    fn has_jumped_after(readings: &[(u64, u64)]) -> bool {
        let mut watch = ClockWatch::new(at(0, DAY_S));
        for (mono_s, wall_s) in readings {
            watch.observe(at(*mono_s, *wall_s));
        }
        watch.has_jumped()
    }

    #[test]
    fn jump_is_doubted_until_the_clock_returns_or_stays() {
        assert!(!has_jumped_after(&[(1, DAY_S + 30), (2, DAY_S + 80)]), "small corrections are no jump");
        assert!(has_jumped_after(&[(1, 0)]));
        assert!(has_jumped_after(&[(1, 2 * DAY_S), (600, 2 * DAY_S + 599)]));
        assert!(!has_jumped_after(&[(1, 2 * DAY_S), (601, 2 * DAY_S + 600)]));
        assert!(!has_jumped_after(&[(1, 2 * DAY_S), (7, DAY_S + 7)]));
        assert!(has_jumped_after(&[(1, 2 * DAY_S), (500, 3 * DAY_S), (700, 3 * DAY_S + 200)]));
    }

    #[test]
    fn wrong_clock_blocks_only_steps_that_depend_on_it() {
        let ahead = Knowledge { clock_check: ClockCheck::Ahead, ..Knowledge::default() };
        assert_eq!(ahead.doubt(Step::Irreversible), None);
        assert_eq!(ahead.doubt(Step::ByClock), Some(Doubt::ClockDisagrees));
    }

    #[test]
    fn operator_replaces_the_majority_but_not_the_lost_state() {
        let minority = Knowledge { standing: Standing::Minority, ..Knowledge::default() };
        let confirmed = Knowledge { standing: Standing::TakenOver, ..minority };
        assert_eq!(minority.doubt(Step::Irreversible), Some(Doubt::NoMajority));
        assert_eq!(confirmed.doubt(Step::ByClock), None);
        assert_eq!(Knowledge { is_catching_up: true, ..confirmed }.doubt(Step::ByClock), Some(Doubt::CatchingUp));
    }
}
