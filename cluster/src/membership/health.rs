//! Local health measures how far this node can trust its own probes (Lifeguard §4.1).
//!
//! A node that is overloaded, paused or badly connected misses responses and would suspect every member. Failed probes
//! and missing replies therefore increase a multiplier on the node's probe timeouts, and responses decrease it.

use core::time::Duration;

/// The worst score. memberlist uses the same limit for its awareness.
const WORST: u32 = 8;

/// A score from 0 (healthy) to [`WORST`].
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Health(u32);

impl Health {
    /// Records a response.
    pub(super) fn better(&mut self) {
        self.0 = self.0.saturating_sub(1);
    }

    /// Records missing responses.
    pub(super) fn worse(&mut self, missing: usize) {
        self.0 = self.0.saturating_add(u32::try_from(missing).unwrap_or(WORST)).min(WORST);
    }

    /// Returns `true` if the score is 0.
    pub(super) fn is_well(self) -> bool {
        self.0 == 0
    }

    pub(super) fn is_worst(self) -> bool {
        self.0 >= WORST
    }

    /// Multiplies a timeout by one plus the score.
    pub(super) fn stretch(self, time: Duration) -> Duration {
        time.saturating_mul(1 + self.0)
    }
}
