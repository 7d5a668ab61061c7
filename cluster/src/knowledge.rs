//! Decides whether this node knows enough to take a step that cannot be undone.
//!
//! Everything that deletes or undoes something by itself asks [`Knowledge::doubt`] first. See
//! `docs/internals/membership.md#who-may-decide` and `docs/internals/clocks.md`.

use core::time::Duration;

use crate::clock::{Instant, Now};
use crate::limits::SKEW_MAX_MS;
use crate::reports::standing::Standing;

/// How long a node distrusts its wall clock after a jump, unless the clock jumps back.
const JUMP_DOUBT: Duration = Duration::from_secs(10 * 60);
/// How long [`Step::Timed`] waits after a jump. In this time, the node compares its clock with other nodes again.
const JUMP_WAIT: Duration = Duration::from_secs(30);
/// How long [`Step::Timed`] waits for the clocks to agree. Two nodes cannot tell which of their clocks is wrong, and
/// must not let their certificates expire because of that.
const DISAGREEMENT_WAIT: Duration = Duration::from_secs(10 * 60);

/// The facts from which a node decides whether it may take a step that cannot be undone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Knowledge {
    /// Whether the node has yet to compare its disk with another node, or is recovering from a damaged log.
    pub is_catching_up: bool,
    pub standing: Standing,
    /// Whether the standing rests on a `shoal failover now` that the node has read from its disk.
    pub is_takeover_restored: bool,
    pub has_clock_jumped: bool,
    pub clock_check: ClockCheck,
    /// Whether the jump or the disagreement is so recent that [`Step::Timed`] still waits for it to end.
    pub is_clock_settling: bool,
}

/// A step that does harm if the node's knowledge is wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The step follows from the replicated state alone, as the verdict on an update does.
    Irreversible,
    /// The step saves the replicated state, and deletes nothing. An outdated state starts a branch of the backups.
    Backup,
    /// The step also depends on the wall clock, as a deletion by age does.
    ///
    /// Views show a jump a moment after it has happened. Do not trust a reading of the clock that is newer than them.
    ByClock,
    /// The wall clock starts the step or dates its result, but the cluster cannot do without it. Examples are the run
    /// of a job and the renewal of a certificate. The step needs no majority, and waits only for a limited time.
    Timed,
}

/// The reason why a node must not take a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Doubt {
    /// The disk may have gone back in time, or have missed any number of changes.
    #[error("this node has not caught up with the cluster")]
    CatchingUp,
    #[error("this node does not reach a majority of the nodes")]
    NoMajority,
    /// A restart cannot be told from a disk that has gone back to a time at which the other nodes were off.
    #[error("this node has restarted without the other nodes; if its disk is current, run `shoal failover now` again")]
    TakeoverRestored,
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

impl ClockCheck {
    pub fn disagrees(self) -> bool {
        matches!(self, Self::Ahead | Self::Behind)
    }
}

impl Knowledge {
    /// Returns the reason why this node must not take a step now, or `None` if it may.
    pub fn doubt(&self, step: Step) -> Option<Doubt> {
        match step {
            Step::Irreversible => self.doubt_about_state(),
            Step::Backup => self.doubt_about_state().filter(|doubt| *doubt != Doubt::TakeoverRestored),
            Step::ByClock => self.doubt_about_state().or(self.doubt_about_clock()),
            Step::Timed if self.is_clock_settling => self.doubt_about_clock(),
            Step::Timed => None,
        }
    }

    /// Returns the time by which records are deleted for their age. In doubt it is 0, so that nothing has expired.
    pub fn expiry_ms(&self, now_ms: u64) -> u64 {
        if self.doubt(Step::ByClock).is_none() { now_ms } else { 0 }
    }

    fn doubt_about_state(&self) -> Option<Doubt> {
        if self.is_catching_up {
            return Some(Doubt::CatchingUp);
        }
        match self.standing {
            Standing::TakenOver if self.is_takeover_restored => Some(Doubt::TakeoverRestored),
            Standing::Majority | Standing::TakenOver => None,
            Standing::Unsynced => Some(Doubt::CatchingUp),
            Standing::Minority | Standing::NoManager | Standing::LinkDown => Some(Doubt::NoMajority),
        }
    }

    pub(crate) fn doubt_about_clock(&self) -> Option<Doubt> {
        match self.clock_check {
            _ if self.has_clock_jumped => Some(Doubt::ClockJumped),
            ClockCheck::Pending => Some(Doubt::ClockUnchecked),
            ClockCheck::Ahead | ClockCheck::Behind => Some(Doubt::ClockDisagrees),
            ClockCheck::Agrees => None,
        }
    }
}

/// Notices jumps of the wall clock, by comparing it with the monotonic clock.
#[derive(Clone, Debug)]
pub(crate) struct ClockWatch {
    pub(crate) check: ClockCheck,
    /// The last reading that was trusted.
    trusted: Now,
    /// The last reading.
    last: Now,
    /// The time of the last jump, while the wall clock differs from the trusted reading.
    jumped_at: Option<Instant>,
    /// The time of the last reading at which the clocks agreed, or else of the first reading.
    agreed_at: Instant,
}

impl ClockWatch {
    pub(crate) fn new(now: Now) -> Self {
        Self { check: ClockCheck::Agrees, trusted: now, last: now, jumped_at: None, agreed_at: now.mono }
    }

    pub(crate) fn observe(&mut self, now: Now) {
        if is_continuous(self.trusted, now) {
            self.jumped_at = None;
        } else if !is_continuous(self.last, now) {
            self.jumped_at = Some(now.mono);
        }
        self.jumped_at.take_if(|jumped_at| now.mono.since(*jumped_at) >= JUMP_DOUBT);

        if self.check == ClockCheck::Agrees {
            self.agreed_at = now.mono;
        }
        self.last = now;
        if self.jumped_at.is_none() {
            self.trusted = now;
        }
    }

    pub(crate) fn has_jumped(&self) -> bool {
        self.jumped_at.is_some()
    }

    pub(crate) fn is_settling(&self) -> bool {
        let now = self.last.mono;
        self.jumped_at.is_some_and(|jumped_at| now.since(jumped_at) < JUMP_WAIT)
            || (self.check != ClockCheck::Agrees && now.since(self.agreed_at) < DISAGREEMENT_WAIT)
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
    fn timed_steps_wait_only_for_a_limited_time() {
        let mut watch = ClockWatch::new(at(0, DAY_S));
        let is_settling = |watch: &mut ClockWatch, mono_s: u64| {
            watch.observe(at(mono_s, 2 * DAY_S + mono_s));
            watch.is_settling()
        };
        assert_eq!([1, 30, 31].map(|mono_s| is_settling(&mut watch, mono_s)), [true, true, false]);

        watch.check = ClockCheck::Ahead;
        assert_eq!([32, 630, 631].map(|mono_s| is_settling(&mut watch, mono_s)), [true, true, false]);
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
        assert_eq!(minority.doubt(Step::Timed), None);
        assert_eq!(confirmed.doubt(Step::ByClock), None);
        assert_eq!(Knowledge { is_catching_up: true, ..confirmed }.doubt(Step::ByClock), Some(Doubt::CatchingUp));
    }
}
