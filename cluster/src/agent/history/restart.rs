//! Decides whether and when a slot starts another task after its task has exited.
//!
//! The delay doubles with each consecutive exit, up to
//! [`RESTART_DELAY_MAX`](crate::intent::model::service::RESTART_DELAY_MAX). A task that ran for [`STABLE`] resets the
//! count, and so does a new revision. A policy's attempt limit applies to consecutive restarts or, if the policy has a
//! window, to the restarts within that window. See `docs/internals/rollouts.md#restarts`.

use alloc::vec::Vec;
use core::time::Duration;

use crate::clock::{Instant, Now};
use crate::intent::model::service::{RestartCondition, RestartPolicy};
use crate::limits::ATTEMPTS_COUNTED_MAX;
use crate::reports::attempts::{Attempts, Next};

/// How long a task must run to reset the count of consecutive exits. This is half of the longest delay.
pub(crate) const STABLE: Duration = Duration::from_secs(30);

/// How a task has exited by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exit {
    Completed,
    /// A server has exited with code 0. The condition `on-failure` does not restart it, as in Docker.
    Stopped,
    Failed,
}

/// The restart state of one slot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Restart {
    revision: u64,
    /// The slot's restart history, as this node reports it.
    past: Attempts,
    /// For each recent restart, the time at which it leaves the policy's window.
    counted: Vec<Instant>,
    /// When the current restart delay expires, if there is one.
    waits: Option<Instant>,
    /// When the slot's last task failed, if this daemon has run that task.
    failed_at: Option<Instant>,
}

impl Restart {
    /// Returns the state of a slot that may start at once. `version` is the service version that set this revision.
    pub(crate) fn new(revision: u64, version: u64) -> Self {
        let past = Attempts { version, ..Attempts::default() };
        Self { revision, past, counted: Vec::new(), waits: None, failed_at: None }
    }

    /// Returns the revision that the slot should run.
    pub(crate) fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the slot's restart history.
    pub(crate) fn past(&self) -> &Attempts {
        &self.past
    }

    /// Adopts a reported history if it is further along than the local history.
    pub(crate) fn learn(&mut self, now: Now, known: &Attempts, policy: &RestartPolicy) {
        if *known <= self.past {
            return;
        }

        // This compares two nodes' wall clocks. Clock skew can shorten a delay, but never extends it beyond its full
        // length.
        let ago = Duration::from_millis(now.wall_ms.saturating_sub(known.since_ms));
        let left = |time: Duration| Some(now.mono + time.saturating_sub(ago)).filter(|at| *at > now.mono);
        self.counted = known.counted_ms.iter().filter_map(|ms| left(Duration::from_millis(*ms))).collect();
        self.waits = left(policy.delay(known.in_a_row)).filter(|_| !known.is_over());
        self.past = known.clone();
        self.failed_at = None;

        // If no exit was reported for this long, the next task has run stably on some node, which resets the count.
        if !known.is_over() && ago >= policy.delay(known.in_a_row) + STABLE {
            self.past.in_a_row = 0;
        }
    }

    /// Overrides another node's report that the slot has finished, because a task is running here.
    pub(crate) fn advance_past(&mut self, known: &Attempts) {
        self.past.ended = self.past.ended.max(known.ended.saturating_add(1));
        self.past.next = Next::Another;
    }

    /// Records that a task exited by itself after running for `ran`. Returns the restart delay, or `None` for no
    /// restart.
    pub(crate) fn ended(&mut self, now: Now, policy: &RestartPolicy, exit: Exit, ran: Duration) -> Option<Duration> {
        if ran >= STABLE {
            self.past.in_a_row = 0;
        }

        let wanted = match policy.condition {
            RestartCondition::None => false,
            RestartCondition::OnFailure => exit == Exit::Failed,
            RestartCondition::Any => true,
        };
        let follows = wanted && !self.is_exhausted(now.mono, policy);
        if follows
            && policy.attempts_max.is_some()
            && let Some(window_ms) = policy.window_ms
        {
            self.counted.push(now.mono + Duration::from_millis(window_ms));
        }

        let failed = exit != Exit::Completed;
        self.failed_at = failed.then_some(now.mono);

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

        let delay = follows.then(|| policy.delay(in_a_row));
        self.waits = delay.map(|delay| now.mono + delay);
        delay
    }

    /// Returns `true` if the slot has used all the restarts that its policy allows.
    fn is_exhausted(&mut self, now: Instant, policy: &RestartPolicy) -> bool {
        self.counted.retain(|until| *until > now);
        let restarts = if policy.window_ms.is_some() { self.counted.len() as u64 } else { self.past.in_a_row };
        policy.attempts_max.is_some_and(|most| restarts >= most)
    }

    /// Clears the restart delay if it has expired.
    pub(crate) fn wake(&mut self, now: Instant) {
        self.waits = self.waits.filter(|at| *at > now);
    }

    /// Ends the restart delay early.
    pub(crate) fn skip_delay(&mut self) {
        self.waits = None;
    }

    /// Disregards the recent failures, so that the slot starts a task at once even if it was given up.
    pub(crate) fn try_again(&mut self) {
        // The history with the most exits wins, so this one replaces the copies on other nodes.
        let Attempts { ended, since_ms, version, .. } = self.past;
        self.past = Attempts { ended: ended.saturating_add(1), since_ms, version, ..Attempts::default() };
        self.counted.clear();
        self.waits = None;
        self.failed_at = None;
    }

    /// Returns when the slot's last task failed, if this daemon has run that task.
    pub(crate) fn failed_at(&self) -> Option<Instant> {
        self.failed_at
    }

    /// Returns `true` if the slot may start a task.
    pub(crate) fn is_ready(&self) -> bool {
        self.waits.is_none() && !self.past.is_over()
    }

    /// Returns `true` if a task of this revision has completed and will not be restarted.
    pub(crate) fn is_done_with(&self, revision: u64) -> bool {
        self.past.next == Next::Done && self.revision == revision
    }

    /// Returns when the restart delay expires, if there is one.
    pub(crate) fn deadline(&self) -> Option<Instant> {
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
    fn delay_doubles_and_resets_after_a_long_run() {
        let mut restart = Restart::new(1, 1);
        let policy = policy(RestartCondition::Any, None);
        let mut end = |ran| restart.ended(at(0), &policy, Exit::Failed, Duration::from_secs(ran)).map(|d| d.as_secs());
        let delays: alloc::vec::Vec<_> = (0..9).map(|_| end(1)).collect();
        assert_eq!(delays, [1, 2, 4, 8, 16, 32, 60, 60, 60].map(Some));
        assert_eq!((end(30), end(29)), (Some(1), Some(2)));
    }

    #[test]
    fn condition_and_attempt_limit_stop_restarts() {
        let end = |restart: &mut Restart, policy: &RestartPolicy, exit| {
            restart.ended(at(0), policy, exit, Duration::ZERO).is_some()
        };
        let never = policy(RestartCondition::None, None);
        let failure = policy(RestartCondition::OnFailure, Some(2));

        let mut restart = Restart::new(1, 1);
        assert!(!end(&mut restart, &never, Exit::Failed) && restart.past.next == Next::GivenUp && !restart.is_ready());

        restart = Restart::new(2, 1);
        assert!(!end(&mut restart, &failure, Exit::Completed) && restart.is_done_with(2));

        restart = Restart::new(3, 1);
        assert!(end(&mut restart, &failure, Exit::Failed) && end(&mut restart, &failure, Exit::Failed));
        assert!(
            !end(&mut restart, &failure, Exit::Failed) && restart.past.next == Next::GivenUp && !restart.is_ready()
        );
    }

    #[test]
    fn only_restarts_within_the_window_count() {
        let policy = RestartPolicy { window_ms: Some(100_000), ..policy(RestartCondition::Any, Some(3)) };
        let mut restart = Restart::new(1, 1);
        // With a window, a long run does not reset the count.
        let mut end = |seconds| restart.ended(at(seconds), &policy, Exit::Failed, Duration::from_secs(35)).is_some();
        assert!(end(0) && end(40) && end(80), "three restarts within 100 s");
        assert!(end(120), "the first restart has left the window");
        assert!(!end(139), "the restarts at 40, 80 and 120 s are within the window");
        assert_eq!(restart.past.next, Next::GivenUp);
    }

    /// A restarted daemon does not know how long a task ran that exited while the daemon was down.
    #[test]
    fn old_failures_do_not_count_after_a_long_run() {
        let policy = policy(RestartCondition::Any, Some(3));
        let mut first = Restart::new(1, 1);
        assert!((0..3).all(|_| first.ended(at(0), &policy, Exit::Failed, Duration::ZERO).is_some()));

        for (seconds, follows) in [(10, false), (1_000, true)] {
            let mut second = Restart::new(1, 1);
            second.learn(at(seconds), first.past(), &policy);
            assert_eq!(
                second.ended(at(seconds), &policy, Exit::Failed, Duration::ZERO).is_some(),
                follows,
                "{seconds}"
            );
        }
    }

    #[test]
    fn another_node_continues_the_restart_history() {
        let policy = RestartPolicy { window_ms: Some(100_000), ..policy(RestartCondition::Any, Some(4)) };
        let mut first = Restart::new(1, 1);
        assert!((0..3).all(|_| first.ended(at(0), &policy, Exit::Failed, Duration::ZERO).is_some()));

        // The second node's monotonic clock has a different origin.
        let later = |seconds: u64| Now {
            mono: Instant::from_micros(seconds * 1_000_000),
            wall_ms: 5_001_000 + seconds * 1_000,
        };
        let mut second = Restart::new(1, 1);
        second.learn(later(0), first.past(), &policy);
        assert_eq!(second.deadline(), Some(later(3).mono), "one of four seconds has passed");

        let mut third = second.clone();
        assert!(second.ended(later(98), &policy, Exit::Failed, Duration::ZERO).is_some());
        assert!(second.ended(later(98), &policy, Exit::Failed, Duration::ZERO).is_none(), "four restarts within 100 s");
        assert!(
            (0..3).all(|_| third.ended(later(99), &policy, Exit::Failed, Duration::ZERO).is_some()),
            "the old restarts have left the window"
        );

        // An older history changes nothing.
        let before = second.clone();
        second.learn(later(98), first.past(), &policy);
        assert_eq!(second, before);

        // A wall clock that is far behind does not extend the delay.
        let mut fourth = Restart::new(1, 1);
        fourth.learn(Now { mono: Instant::default(), wall_ms: 0 }, first.past(), &policy);
        assert_eq!(fourth.deadline(), Some(Instant::from_micros(4_000_000)));
    }

    proptest! {
        /// The delay never shrinks with more consecutive failures, and never exceeds its limit.
        #[test]
        fn delays_are_bounded(delay_ms in any::<u64>(), before in any::<u64>()) {
            let policy = RestartPolicy { delay_ms, ..RestartPolicy::default() };
            let bound = RESTART_DELAY_MAX.max(Duration::from_millis(delay_ms));
            prop_assert!(policy.delay(before) <= bound);
            prop_assert!(policy.delay(before) <= policy.delay(before.saturating_add(1)));
        }
    }
}
