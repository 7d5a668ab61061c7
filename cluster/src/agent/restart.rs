//! Restart: when a slot whose task ended may start another.
//!
//! Input: ends, the policy of the task that ended, and what other nodes know of the slot. Output: the delay, or that
//! no other follows, and the same for other nodes. The delay doubles with each end in a row, up to
//! [`RESTART_DELAY_MAX`](crate::intent::service::RESTART_DELAY_MAX); a task that ran for [`STABLE`] begins a new row,
//! as does a new revision. The attempts that a policy allows are those in a row or, if it has a window, those within
//! that. See `docs/scheduling.md#restarts`.

use alloc::vec::Vec;
use core::time::Duration;

use crate::clock::{Instant, Now};
use crate::intent::model::service::{RestartCondition, RestartPolicy};
use crate::limits::ATTEMPTS_COUNTED_MAX;
use crate::reports::attempts::{Attempts, Next};

/// How long a task has to run for its end to count as the first in a row: half of the longest delay.
pub(super) const STABLE: Duration = Duration::from_secs(30);

/// What one slot waits for while it has no live task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Restart {
    revision: u64,
    /// What came of its tasks so far, as this node reports it.
    past: Attempts,
    /// Until when each of its restarts counts within its policy's window.
    counted: Vec<Instant>,
    /// When its delay is over, if it has one.
    waits: Option<Instant>,
}

impl Restart {
    /// Makes a slot that may start at once, and is to run this revision since that version of its service.
    pub(super) fn new(revision: u64, version: u64) -> Self {
        let past = Attempts { version, ..Attempts::default() };
        Self { revision, past, counted: Vec::new(), waits: None }
    }

    /// Returns which revision the slot is to run.
    pub(super) fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns what came of its tasks.
    pub(super) fn past(&self) -> &Attempts {
        &self.past
    }

    /// Goes on from what is known of the slot's tasks, if that is more than what is known here.
    pub(super) fn learn(&mut self, now: Now, known: &Attempts, policy: &RestartPolicy) {
        if *known <= self.past {
            return;
        }
        // By two clocks, so that it may be off by what they differ: no more than the time itself.
        let ago = Duration::from_millis(now.wall_ms.saturating_sub(known.since_ms));
        let left = |time: Duration| Some(now.mono + time.saturating_sub(ago)).filter(|at| *at > now.mono);
        self.counted = known.counted_ms.iter().filter_map(|ms| left(Duration::from_millis(*ms))).collect();
        self.waits = left(policy.delay(known.in_a_row)).filter(|_| !known.is_over());
        self.past = known.clone();
        // Nothing has ended for so long: the task that followed ran, wherever that was, and its end begins a new row.
        if !known.is_over() && ago >= policy.delay(known.in_a_row) + STABLE {
            self.past.in_a_row = 0;
        }
    }

    /// Records that a task runs here though another node reports that none follows: that node knew too little.
    pub(super) fn advance_past(&mut self, known: &Attempts) {
        self.past.ended = self.past.ended.max(known.ended.saturating_add(1));
        self.past.next = Next::Another;
    }

    /// Takes in that the slot's task ended by itself after it `ran` so long; returns the delay of the next, if any.
    pub(super) fn ended(&mut self, now: Now, policy: &RestartPolicy, failed: bool, ran: Duration) -> Option<Duration> {
        if ran >= STABLE {
            self.past.in_a_row = 0;
        }
        let wanted = match policy.condition {
            RestartCondition::None => false,
            RestartCondition::OnFailure => failed,
            RestartCondition::Any => true,
        };
        let follows = wanted && !self.is_exhausted(now.mono, policy);
        let window = policy.window_ms.filter(|_| follows && policy.attempts_max.is_some());
        self.counted.extend(window.map(|window| now.mono + Duration::from_millis(window)));
        let counted = &self.counted[self.counted.len().saturating_sub(ATTEMPTS_COUNTED_MAX)..];
        let in_a_row = self.past.in_a_row.saturating_add(1);
        self.past = Attempts {
            ended: self.past.ended.saturating_add(1),
            next: match (follows, failed) {
                (true, _) => Next::Another,
                (false, true) => Next::GivenUp,
                (false, false) => Next::Done,
            },
            in_a_row,
            since_ms: now.wall_ms,
            counted_ms: counted.iter().map(|until| until.since(now.mono).as_millis() as u64).collect(),
            version: self.past.version,
        };
        let delay = Some(policy.delay(in_a_row)).filter(|_| follows);
        self.waits = delay.map(|delay| now.mono + delay);
        delay
    }

    /// Returns `true` if it was restarted as often as its policy allows.
    fn is_exhausted(&mut self, now: Instant, policy: &RestartPolicy) -> bool {
        self.counted.retain(|until| *until > now);
        let restarts = if policy.window_ms.is_some() { self.counted.len() as u64 } else { self.past.in_a_row };
        policy.attempts_max.is_some_and(|most| restarts >= most)
    }

    /// Ends a delay that is over.
    pub(super) fn wake(&mut self, now: Instant) {
        self.waits = self.waits.filter(|at| *at > now);
    }

    /// Returns `true` if the slot may start a task.
    pub(super) fn is_ready(&self) -> bool {
        self.waits.is_none() && !self.past.is_over()
    }

    /// Returns `true` if the slot's task of this revision did its work, and no other follows.
    pub(super) fn is_done_with(&self, revision: u64) -> bool {
        self.past.next == Next::Done && self.revision == revision
    }

    /// Returns when the delay is over, if there is one.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.waits
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::intent::model::service::RESTART_DELAY_MAX;

    fn policy(condition: RestartCondition, attempts_max: Option<u64>) -> RestartPolicy {
        RestartPolicy { condition, delay_ms: 1_000, attempts_max, window_ms: None }
    }

    fn at(seconds: u64) -> Now {
        Now { mono: Instant::from_micros(seconds * 1_000_000), wall_ms: 5_000_000 + seconds * 1_000 }
    }

    #[test]
    fn delays_double_up_to_the_bound_and_begin_anew_after_a_long_run() {
        let mut restart = Restart::new(1, 1);
        let policy = policy(RestartCondition::Any, None);
        let mut end = |ran| restart.ended(at(0), &policy, true, Duration::from_secs(ran)).map(|d| d.as_secs());
        let delays: alloc::vec::Vec<_> = (0..9).map(|_| end(1)).collect();
        assert_eq!(delays, [1, 2, 4, 8, 16, 32, 60, 60, 60].map(Some));
        assert_eq!((end(30), end(29)), (Some(1), Some(2)));
    }

    #[test]
    fn conditions_and_attempts_end_the_row() {
        let end = |restart: &mut Restart, policy: &RestartPolicy, failed| {
            restart.ended(at(0), policy, failed, Duration::ZERO).is_some()
        };
        let never = policy(RestartCondition::None, None);
        let failure = policy(RestartCondition::OnFailure, Some(2));
        let mut restart = Restart::new(1, 1);
        assert!(!end(&mut restart, &never, true) && restart.past.next == Next::GivenUp && !restart.is_ready());
        restart = Restart::new(2, 1);
        assert!(!end(&mut restart, &failure, false) && restart.is_done_with(2));
        restart = Restart::new(3, 1);
        assert!(end(&mut restart, &failure, true) && end(&mut restart, &failure, true));
        assert!(!end(&mut restart, &failure, true) && restart.past.next == Next::GivenUp && !restart.is_ready());
    }

    #[test]
    fn with_a_window_only_the_restarts_within_it_count() {
        let policy = RestartPolicy { window_ms: Some(100_000), ..policy(RestartCondition::Any, Some(3)) };
        let mut restart = Restart::new(1, 1);
        // A long run does not make up for them.
        let mut end = |seconds| restart.ended(at(seconds), &policy, true, Duration::from_secs(35)).is_some();
        assert!(end(0) && end(40) && end(80), "three restarts within 100 s");
        assert!(end(120), "the first is longer ago");
        assert!(!end(139), "those at 40, 80 and 120 are not");
        assert_eq!(restart.past.next, Next::GivenUp);
    }

    /// A daemon that starts does not know for how long a task ran that ended meanwhile.
    #[test]
    fn what_failed_long_ago_is_not_held_against_a_task_that_has_run_since() {
        let policy = policy(RestartCondition::Any, Some(3));
        let mut first = Restart::new(1, 1);
        assert!((0..3).all(|_| first.ended(at(0), &policy, true, Duration::ZERO).is_some()));
        for (seconds, follows) in [(10, false), (1_000, true)] {
            let mut second = Restart::new(1, 1);
            second.learn(at(seconds), first.past(), &policy);
            assert_eq!(second.ended(at(seconds), &policy, true, Duration::ZERO).is_some(), follows, "{seconds}");
        }
    }

    #[test]
    fn another_node_goes_on_with_delay_row_and_window_where_the_first_was() {
        let policy = RestartPolicy { window_ms: Some(100_000), ..policy(RestartCondition::Any, Some(4)) };
        let mut first = Restart::new(1, 1);
        assert!((0..3).all(|_| first.ended(at(0), &policy, true, Duration::ZERO).is_some()));
        // Its clock began elsewhere.
        let later = |seconds: u64| Now {
            mono: Instant::from_micros(seconds * 1_000_000),
            wall_ms: 5_001_000 + seconds * 1_000,
        };
        let mut second = Restart::new(1, 1);
        second.learn(later(0), first.past(), &policy);
        assert_eq!(second.deadline(), Some(later(3).mono), "one of four seconds has passed");
        let mut third = second.clone();
        assert!(second.ended(later(98), &policy, true, Duration::ZERO).is_some());
        assert!(second.ended(later(98), &policy, true, Duration::ZERO).is_none(), "four restarts within 100 s");
        assert!((0..3).all(|_| third.ended(later(99), &policy, true, Duration::ZERO).is_some()), "they are longer ago");
        // What is known already, or less, changes nothing; nor does a clock that is far behind make the delay longer.
        let before = second.clone();
        second.learn(later(98), first.past(), &policy);
        assert_eq!(second, before);
        let mut fourth = Restart::new(1, 1);
        fourth.learn(Now { mono: Instant::default(), wall_ms: 0 }, first.past(), &policy);
        assert_eq!(fourth.deadline(), Some(Instant::from_micros(4_000_000)));
    }

    proptest! {
        /// However often it fails, a delay never shrinks within a row and never exceeds what is allowed.
        #[test]
        fn delays_are_bounded(delay_ms in any::<u64>(), before in any::<u64>()) {
            let policy = RestartPolicy { delay_ms, ..RestartPolicy::default() };
            let bound = RESTART_DELAY_MAX.max(Duration::from_millis(delay_ms));
            prop_assert!(policy.delay(before) <= bound);
            prop_assert!(policy.delay(before) <= policy.delay(before.saturating_add(1)));
        }
    }
}
