//! Decides whether a failure keeps happening, and when it has stopped.

use std::collections::BTreeSet;

const HOUR_MS: u64 = 3_600_000;
/// The shortest time without a failure after which the failures have stopped.
const QUIET_MS_MIN: u64 = 60_000;

/// Three exits within an hour.
pub(super) type Crashes = Recurrence<3, HOUR_MS>;
/// Two kills within a day, because a leak can take hours to reach the limit.
pub(super) type OomKills = Recurrence<2, { 24 * HOUR_MS }>;
/// Three samples at a limit within an hour.
pub(super) type LimitHits = Recurrence<3, HOUR_MS>;

/// The times of the last `COUNT` failures. They recur if they all lie within `WINDOW_MS`.
#[derive(Debug, Default)]
pub(super) struct Recurrence<const COUNT: usize, const WINDOW_MS: u64>(BTreeSet<u64>);

impl<const COUNT: usize, const WINDOW_MS: u64> Recurrence<COUNT, WINDOW_MS> {
    /// Adds a failure. Adding the same time again changes nothing.
    pub(super) fn add(&mut self, at_ms: u64) {
        self.0.insert(at_ms);
        if self.0.len() > COUNT {
            self.0.pop_first();
        }
    }

    /// Returns `true` until the next failure is clearly overdue, so a slow loop does not end between two failures.
    pub(super) fn is_ongoing(&self, now_ms: u64) -> bool {
        let (Some(first), Some(last)) = (self.0.first(), self.0.last()) else { return false };
        let span_ms = last - first;
        if self.0.len() < COUNT || span_ms > WINDOW_MS {
            return false;
        }

        let interval_ms = span_ms / (COUNT as u64 - 1);
        now_ms.abs_diff(*last) < QUIET_MS_MIN + 2 * interval_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loop_lasts_from_the_third_failure_until_failures_stop() {
        for period_ms in [1_000, 35_000, 25 * 60_000] {
            let mut crashes = Crashes::default();
            for number in 1..=9 {
                crashes.add(number * period_ms);
                crashes.add(number * period_ms);
                assert_eq!(crashes.is_ongoing((number + 1) * period_ms), number >= 3, "{period_ms} {number}");
            }
            assert!(!crashes.is_ongoing(11 * period_ms + QUIET_MS_MIN));
        }
    }

    #[test]
    fn rare_failures_are_no_loop() {
        let mut crashes = Crashes::default();
        for hour in 1..9 {
            crashes.add(hour * HOUR_MS);
            assert!(!crashes.is_ongoing(hour * HOUR_MS));
        }
    }
}
