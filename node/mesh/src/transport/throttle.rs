//! A rate limit on the traffic that one member can cause on this node.
//!
//! Both received messages and responses use up the member's allowance. When it is exhausted, the reader waits before
//! it passes on the next message. Nothing is dropped, because TCP backpressure slows the sender down.

use std::time::{Duration, Instant};

/// The rate limit. It is far above what a member needs to catch up.
const BYTES_PER_SECOND: u64 = 16 << 20;
/// Smaller incoming messages are charged as this size, which limits a member to 2,048 messages per second.
const MESSAGE_BYTES: usize = 8 << 10;
/// Unused allowance accumulates for at most this long.
const BURST: Duration = Duration::from_secs(4);
/// The longest delay that outgoing data can cause.
const DEBT_MAX: Duration = Duration::from_millis(50);
/// How often throttling is logged for a member, and how long it is shown in the status.
const REPORT_INTERVAL: Duration = Duration::from_mins(1);

/// The rate limiter for one member.
#[derive(Debug, Default)]
pub(super) struct Throttle {
    /// The time at which the traffic so far would have finished at the limited rate.
    paid: Option<Instant>,
    /// When the member was last delayed.
    held: Option<Instant>,
    /// When a delay was last logged.
    logged: Option<Instant>,
}

impl Throttle {
    /// Charges outgoing bytes. Their effect is capped, because this node may send much that the member did not
    /// request.
    pub(super) fn sent(&mut self, bytes: usize, now: Instant) {
        let capped = self.after(bytes, now).min(now + BURST + DEBT_MAX);
        self.paid = Some(capped.max(self.paid.unwrap_or(now)));
    }

    /// Charges an incoming message. If the member is over its limit, returns the delay and whether to log it.
    pub(super) fn read(&mut self, bytes: usize, now: Instant) -> Option<(Duration, bool)> {
        let paid = self.after(bytes.max(MESSAGE_BYTES), now);
        self.paid = Some(paid);
        let wait = paid.checked_duration_since(now + BURST)?;

        self.held = Some(now);
        let should_log = self.logged.is_none_or(|logged| now.duration_since(logged) >= REPORT_INTERVAL);
        if should_log {
            self.logged = Some(now);
        }
        Some((wait, should_log))
    }

    /// Returns `true` if the member was delayed recently.
    pub(super) fn is_held(&self, now: Instant) -> bool {
        self.held.is_some_and(|held| now.duration_since(held) < REPORT_INTERVAL)
    }

    fn after(&self, bytes: usize, now: Instant) -> Instant {
        self.paid.map_or(now, |paid| paid.max(now))
            + Duration::from_nanos(bytes as u64 * 1_000_000_000 / BYTES_PER_SECOND)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a minute of back-to-back requests with responses of `answer` bytes. Returns the number of requests
    /// that were read and the number of log lines.
    fn read_in_a_minute(answer: usize) -> (u64, u64) {
        let mut throttle = Throttle::default();
        let start = Instant::now();
        let mut now = start;
        let mut read = 0;
        let mut logged = 0;

        while now < start + REPORT_INTERVAL {
            let (wait, should_log) = throttle.read(10, now).unwrap_or_default();
            now += wait;
            read += 1;
            logged += u64::from(should_log);
            throttle.sent(answer, now);
        }

        assert!(throttle.is_held(now) && !throttle.is_held(now + REPORT_INTERVAL));
        (read, logged)
    }

    #[test]
    fn flood_is_limited_and_logged_once() {
        let (read, logged) = read_in_a_minute(0);
        assert!((131_000..131_100).contains(&read) && logged == 1, "{read} {logged}");

        let (read, _) = read_in_a_minute(64 << 10);
        assert!((14_000..15_000).contains(&read), "{read}");
    }

    #[test]
    fn busy_member_is_not_delayed() {
        let mut throttle = Throttle::default();
        let start = Instant::now();
        for ms in 0..60_000 {
            let now = start + Duration::from_millis(ms);
            throttle.sent(4_000, now);
            assert_eq!(throttle.read(4_000, now), None);
        }
    }
}
