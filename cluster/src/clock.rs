//! The time types of the core.
//!
//! This crate never reads a clock. The caller passes in an [`Instant`] for timers and the wall time for [`Stamp`]s.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::limits::SKEW_MAX_MS;

/// A time on a monotonic clock. It is meaningless on another node or after a restart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Instant {
    micros: u64,
}

/// A deadline that never arrives.
pub(crate) const NEVER: Instant = Instant::from_micros(u64::MAX);

impl Instant {
    /// Creates an instant from the microseconds since the clock's start.
    pub const fn from_micros(micros: u64) -> Self {
        Self { micros }
    }

    /// Returns the microseconds since the clock's start.
    pub const fn as_micros(self) -> u64 {
        self.micros
    }

    /// Returns the time since `earlier`, or zero if `earlier` is later than this instant.
    pub const fn since(self, earlier: Self) -> Duration {
        Duration::from_micros(self.micros.saturating_sub(earlier.micros))
    }
}

impl core::ops::Add<Duration> for Instant {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        let micros = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        Self { micros: self.micros.saturating_add(micros) }
    }
}

/// The readings of both clocks. The driver takes them once per turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Now {
    /// The monotonic time, which drives timers.
    pub mono: Instant,
    /// The wall time in milliseconds since the Unix epoch. It may jump in either direction.
    pub wall_ms: u64,
}

/// A timestamp of a hybrid logical clock (Kulkarni et al., 2014): the wall time and a counter that breaks ties.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Stamp {
    /// Milliseconds since the Unix epoch.
    pub wall_ms: u64,
    /// Orders the stamps that have the same `wall_ms`.
    pub logical: u32,
}

impl Stamp {
    /// Returns the stamp for a write at `wall_ms` that overwrites the write with this stamp.
    ///
    /// The result is always later than this stamp, whatever the wall time is. Each object therefore has its own hybrid
    /// clock, and a clock that was once wrong affects no other object.
    pub fn next(self, wall_ms: u64) -> Self {
        if wall_ms > self.wall_ms {
            Self { wall_ms, logical: 0 }
        } else if self.logical == u32::MAX {
            Self { wall_ms: self.wall_ms.saturating_add(1), logical: 0 }
        } else {
            Self { wall_ms: self.wall_ms, logical: self.logical + 1 }
        }
    }

    /// Returns by how many milliseconds the author's clock was ahead of `wall_ms`.
    ///
    /// The result is 0 if the clock was not ahead, or if this stamp was derived from another stamp instead of a clock.
    pub fn ahead_ms(self, wall_ms: u64) -> u64 {
        if self.logical == 0 { self.wall_ms.saturating_sub(wall_ms) } else { 0 }
    }
}

/// Returns `true` if a stored time is too far in the future for a normal difference between clocks. Either that time
/// or this node's clock is wrong, so nothing may wait for it.
pub fn is_in_future(time_ms: u64, now_ms: u64) -> bool {
    time_ms > now_ms.saturating_add(SKEW_MAX_MS)
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;

    #[test]
    fn stamps_increase_when_clock_goes_back() {
        let mut stamps = vec![Stamp { wall_ms: 10, logical: 0 }];
        for wall_ms in [10, 3, 11, 0] {
            stamps.push(stamps[stamps.len() - 1].next(wall_ms));
        }
        assert!(stamps.windows(2).all(|pair| pair[0] < pair[1]), "{stamps:?}");

        let full = Stamp { wall_ms: 10, logical: u32::MAX };
        assert!(full.next(10) > full);
    }

    #[test]
    fn derived_stamp_shows_no_clock_skew() {
        let far = Stamp { wall_ms: 100_000, logical: 0 };
        assert_eq!((far.ahead_ms(1_000), far.ahead_ms(200_000)), (99_000, 0));
        assert_eq!(far.next(1_000).ahead_ms(1_000), 0, "the author of the second write has a correct clock");
    }
}
