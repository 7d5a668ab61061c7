//! The throttle: how much one member may make this node read and answer.
//!
//! Input: the sizes of messages, both ways. Output: how long the next one of that member stays unread. Nothing is
//! dropped, and TCP holds the sender back.

use std::time::{Duration, Instant};

/// Bytes a second, far above what a member needs that catches up.
const BYTES_PER_SECOND: u64 = 16 << 20;
/// A shorter message that is read counts as so long: 2,048 a second.
const MESSAGE_BYTES: usize = 8 << 10;
/// For how long a member may save up.
const BURST: Duration = Duration::from_secs(4);
/// How long it waits at most for what was sent to it.
const DEBT_MAX: Duration = Duration::from_millis(50);
/// How often a member is named in the log, and for how long in the status.
const NAMED: Duration = Duration::from_secs(60);

/// What one member has used.
#[derive(Debug, Default)]
pub(super) struct Throttle {
    /// When all of it is paid for.
    paid: Option<Instant>,
    /// When it last had to wait, and when the log last said so.
    held: Option<Instant>,
    logged: Option<Instant>,
}

impl Throttle {
    /// Counts bytes that were sent to it. They run up no long debt: this node may have much to say unasked.
    pub(super) fn sent(&mut self, bytes: usize, now: Instant) {
        self.paid = Some(self.after(bytes, now).min(now + BURST + DEBT_MAX).max(self.paid.unwrap_or(now)));
    }

    /// Counts a message of it. Returns how long it is to wait, and whether to say so.
    pub(super) fn read(&mut self, bytes: usize, now: Instant) -> Option<(Duration, bool)> {
        let paid = self.after(bytes.max(MESSAGE_BYTES), now);
        self.paid = Some(paid);
        let wait = paid.checked_duration_since(now + BURST)?;
        self.held = Some(now);
        let is_news = self.logged.is_none_or(|logged| now.duration_since(logged) >= NAMED);
        self.logged = if is_news { Some(now) } else { self.logged };
        Some((wait, is_news))
    }

    /// Returns `true` if it had to wait lately.
    pub(super) fn is_held(&self, now: Instant) -> bool {
        self.held.is_some_and(|held| now.duration_since(held) < NAMED)
    }

    fn after(&self, bytes: usize, now: Instant) -> Instant {
        self.paid.map_or(now, |paid| paid.max(now))
            + Duration::from_nanos(bytes as u64 * 1_000_000_000 / BYTES_PER_SECOND)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many requests are read in a minute that come without a pause and get answers of this size, and how
    /// often their sender is named.
    fn read_in_a_minute(answer: usize) -> (u64, u64) {
        let (mut throttle, start) = (Throttle::default(), Instant::now());
        let (mut now, mut read, mut named) = (start, 0, 0);
        while now < start + NAMED {
            let (wait, is_news) = throttle.read(10, now).unwrap_or_default();
            (now, read, named) = (now + wait, read + 1, named + u64::from(is_news));
            throttle.sent(answer, now);
        }
        assert!(throttle.is_held(now) && !throttle.is_held(now + NAMED));
        (read, named)
    }

    #[test]
    fn who_asks_without_a_pause_gets_its_share_and_is_named_once_a_minute() {
        let (read, named) = read_in_a_minute(0);
        assert!((131_000..131_100).contains(&read) && named == 1, "{read} {named}");
        let (read, _) = read_in_a_minute(64 << 10);
        assert!((14_000..15_000).contains(&read), "{read}");
    }

    #[test]
    fn a_busy_member_never_waits() {
        let (mut throttle, start) = (Throttle::default(), Instant::now());
        for ms in 0..60_000 {
            let now = start + Duration::from_millis(ms);
            throttle.sent(4_000, now);
            assert_eq!(throttle.read(4_000, now), None);
        }
    }
}
