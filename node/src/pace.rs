//! The pace of the views: the longer they take to compute, the more changes share one computation.
//!
//! All that follows the views works anew at each, on every node and for every report of any node. Without a pace that
//! takes the processor from the tasks whose start is being reported.

use std::time::Duration;

use tokio::time::Instant;

/// How many times as long as a computation took the next one waits.
const PAUSE_FACTOR: u32 = 50;
/// The longest pause: well below the time for which a task is drained.
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// When the views are computed next.
#[derive(Debug, Default)]
pub struct Pace {
    not_before: Option<Instant>,
    is_owed: bool,
}

impl Pace {
    /// Returns `true` if they may be computed now. If not, they are [due](Self::due) later.
    pub fn allows(&mut self, now: Instant) -> bool {
        self.is_owed = self.not_before.is_some_and(|at| now < at);
        !self.is_owed
    }

    /// Notes that they were computed.
    pub fn computed(&mut self, from: Instant, to: Instant) {
        *self = Self { not_before: Some(to + ((to - from) * PAUSE_FACTOR).min(PAUSE_MAX)), is_owed: false };
    }

    /// Returns when a computation that had to wait is due.
    pub fn due(&self) -> Option<Instant> {
        self.not_before.filter(|_| self.is_owed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_had_to_wait_is_due_after_a_pause_that_follows_the_cost() {
        let (start, mut pace) = (Instant::now(), Pace::default());
        let at = |ms| start + Duration::from_millis(ms);
        assert!(pace.allows(at(0)));
        pace.computed(at(0), at(1));
        assert_eq!(pace.due(), None);
        assert!(!pace.allows(at(2)));
        assert_eq!(pace.due(), Some(at(51)));
        assert!(pace.allows(at(51)) && pace.due().is_none());
        pace.computed(at(51), at(1_000));
        assert!(!pace.allows(at(1_001)));
        assert_eq!(pace.due(), Some(at(1_200)));
    }
}
