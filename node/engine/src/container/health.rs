//! Runs health checks and keeps their results. The owner decides what happens to an unhealthy container.

mod check;
mod monitor;
mod probe;

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

pub(crate) use self::monitor::{Monitor, Schedule};
pub use self::probe::{OUTPUT_BYTES_MAX, Probe};

/// Docker's default for the interval and the timeout.
const INTERVAL_MS: u64 = 30_000;
/// Docker's default for the interval during the start period.
const START_INTERVAL_MS: u64 = 5_000;
/// Docker's default for the number of retries.
const RETRIES: u32 = 3;
/// The number of probe results kept per container, as in Docker.
pub const PROBES_KEPT: usize = 5;

/// The health of a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Health {
    pub status: HealthStatus,
    /// The number of consecutive failures, not including ignored failures in the start period.
    pub failing_streak: u32,
    /// The most recent probes, oldest first.
    pub probes: VecDeque<Probe>,
}

/// The health status of a container, as Docker defines it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum HealthStatus {
    /// No probe has succeeded yet.
    #[default]
    Starting,
    /// A probe has succeeded.
    Healthy,
    /// The check failed `retries` times in a row.
    Unhealthy,
}

impl HealthStatus {
    /// Returns the status as `docker inspect` shows it.
    pub fn word(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Healthy => "healthy",
            Self::Unhealthy => "unhealthy",
        }
    }
}

impl std::fmt::Display for HealthStatus {
    /// Formats the status as `docker ps` shows it.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Starting => "health: starting",
            Self::Healthy => "healthy",
            Self::Unhealthy => "unhealthy",
        })
    }
}

impl Health {
    fn record(&mut self, probe: Probe, is_past_grace: bool, retries: u32) {
        if probe.exit_code == 0 {
            self.status = HealthStatus::Healthy;
            self.failing_streak = 0;
        } else if is_past_grace || self.status != HealthStatus::Starting {
            self.failing_streak = self.failing_streak.saturating_add(1);
            if self.failing_streak >= retries {
                self.status = HealthStatus::Unhealthy;
            }
        }

        self.probes.push_back(probe);
        while self.probes.len() > PROBES_KEPT {
            self.probes.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn probe(exit_code: i32) -> Probe {
        Probe { started_at_ms: 1, ended_at_ms: 2, exit_code, output: String::new() }
    }

    #[test]
    fn only_consecutive_late_failures_count() {
        let mut health = Health::default();
        for _ in 0..9 {
            health.record(probe(1), false, 2);
        }
        assert_eq!((health.status, health.failing_streak, health.probes.len()), (HealthStatus::Starting, 0, 5));

        health.record(probe(0), false, 2);
        assert_eq!(health.status, HealthStatus::Healthy);

        // The first success ends the start period.
        health.record(probe(1), false, 2);
        health.record(probe(0), true, 2);
        health.record(probe(1), true, 2);
        assert_eq!((health.status, health.failing_streak), (HealthStatus::Healthy, 1));
        health.record(probe(1), true, 2);
        assert_eq!(health.status, HealthStatus::Unhealthy);

        let mut never = Health::default();
        never.record(probe(1), true, 1);
        assert_eq!(never.status, HealthStatus::Unhealthy);
    }
}
