//! Decides whether this node knows enough to take a step that cannot be undone.
//!
//! Everything that deletes or undoes something by itself asks [`Knowledge::doubt`] first. See
//! `docs/internals/membership.md#who-may-decide` and `docs/internals/clocks.md`.

use core::time::Duration;

use crate::clock::{Instant, Now};
use crate::limits::SKEW_MAX_MS;

/// How long a node distrusts its wall clock after a jump, unless the clock jumps back.
const JUMP_DOUBT: Duration = Duration::from_mins(10);
/// How long [`Step::Timed`] waits after a jump. In this time, the node compares its clock with other nodes again.
const JUMP_WAIT: Duration = Duration::from_secs(30);
/// How long [`Step::Timed`] waits for the clocks to agree. Two nodes cannot tell which of their clocks is wrong, and
/// must not let their certificates expire because of that.
const DISAGREEMENT_WAIT: Duration = Duration::from_mins(10);

/// The facts from which a node decides whether it may take a step that cannot be undone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Knowledge {
    pub state: Coverage,
    pub has_clock_jumped: bool,
    pub clock_check: ClockCheck,
    /// Whether the jump or the disagreement is so recent that [`Step::Timed`] still waits for it to end.
    pub is_clock_settling: bool,
}

/// How much of the replicated state a node is known to have, from least to most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Coverage {
    /// The node has yet to compare its disk with another node, or is recovering from a damaged log.
    CatchingUp,
    /// The node reaches neither a majority nor all managers.
    Partial,
    /// No manager is missing, or those that are missing are off. But the node's disk may have gone back in time.
    AsStored,
    /// The node reaches all managers, and has had a majority since it started. Only workers' writes can be missing.
    Managers,
    /// The node reaches a majority, or an operator has confirmed that the missing nodes are off.
    Majority,
}

/// A step that does harm if the node's knowledge is wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The step judges the tasks of all nodes, as the verdict on an update does.
    Verdict,
    /// The step deletes something that no service needs, and only managers write services.
    Deletion,
    /// The step saves the replicated state, and deletes nothing. An outdated state starts a branch of the backups.
    Backup,
    /// The step is a deletion that also depends on the wall clock.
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
    #[error("this node has restarted without a majority; if its disk is current, run `shoal failover now`")]
    Restarted,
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
    /// The knowledge of a node that is not in a cluster, and so has no other state or clock to compare.
    pub const ALONE: Self = Self {
        state: Coverage::Majority,
        has_clock_jumped: false,
        clock_check: ClockCheck::Agrees,
        is_clock_settling: false,
    };

    /// Returns the reason why this node must not take a step now, or `None` if it may.
    pub fn doubt(&self, step: Step) -> Option<Doubt> {
        match step {
            Step::Verdict => self.doubt_below(Coverage::Majority),
            Step::Deletion => self.doubt_below(Coverage::Managers),
            Step::Backup => self.doubt_below(Coverage::AsStored),
            Step::ByClock => self.doubt(Step::Deletion).or(self.doubt_about_clock()),
            Step::Timed if self.is_clock_settling => self.doubt_about_clock(),
            Step::Timed => None,
        }
    }

    /// Returns the time by which records are deleted for their age. In doubt it is 0, so that nothing has expired.
    pub fn expiry_ms(&self, now_ms: u64) -> u64 {
        if self.doubt(Step::ByClock).is_none() { now_ms } else { 0 }
    }

    fn doubt_below(&self, needed: Coverage) -> Option<Doubt> {
        match self.state {
            state if state >= needed => None,
            Coverage::CatchingUp => Some(Doubt::CatchingUp),
            Coverage::AsStored => Some(Doubt::Restarted),
            Coverage::Partial | Coverage::Managers | Coverage::Majority => Some(Doubt::NoMajority),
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
        let ahead = Knowledge { clock_check: ClockCheck::Ahead, ..Knowledge::ALONE };
        assert_eq!(ahead.doubt(Step::Deletion), None);
        assert_eq!(ahead.doubt(Step::ByClock), Some(Doubt::ClockDisagrees));
    }

    #[test]
    fn each_step_needs_only_the_state_that_could_change_it() {
        let allowed = |state| {
            let knowledge = Knowledge { state, ..Knowledge::ALONE };
            [Step::Timed, Step::Backup, Step::ByClock, Step::Verdict].map(|step| knowledge.doubt(step).is_none())
        };
        assert_eq!(allowed(Coverage::Partial), [true, false, false, false]);
        assert_eq!(allowed(Coverage::AsStored), [true, true, false, false]);
        assert_eq!(allowed(Coverage::Managers), [true, true, true, false]);
        assert_eq!(allowed(Coverage::Majority), [true; 4]);
    }
}
