//! Decides when a container's probes run, and which failures count.

use std::ops::ControlFlow;
use std::time::Duration;

use shoal_cluster::address::Addresses;
use shoal_cluster::intent::model::service::health::HealthCheck;
use shoal_containers::Runtime;
use tokio::time::{Instant, sleep};

use super::{Health, HealthStatus, INTERVAL_MS, Probe, RETRIES, START_INTERVAL_MS, probe};

/// The delay after the first probe of [`Schedule::Eager`]. It doubles after each probe, up to the start interval.
const FIRST_PAUSE: Duration = Duration::from_millis(250);

/// The timing of the probes until the first one succeeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Schedule {
    /// For standalone containers. The first probe waits for one interval, as in Docker. Compose files rely on that
    /// delay, for example while a database runs a temporary server to initialise itself.
    Docker,
    /// For tasks, because updates wait for them. The first probe runs at once, and probes repeat quickly. Failures are
    /// ignored until both the start period and one interval have passed, so a task is never declared unhealthy earlier
    /// than in Docker.
    Eager,
}

/// The health check of one running container.
pub(crate) struct Monitor<'a> {
    pub(crate) runtime: &'a Runtime,
    pub(crate) id: &'a str,
    pub(crate) check: &'a HealthCheck,
    /// The targets of HTTP and TCP checks.
    pub(crate) addresses: Option<Addresses>,
    pub(crate) schedule: Schedule,
    /// The part of the start period that has already passed.
    pub(crate) age: Duration,
}

impl Monitor<'_> {
    /// Probes the container and reports its health after each probe, until `report` breaks.
    pub(crate) async fn run<T>(&self, mut health: Health, mut report: impl FnMut(&Health) -> ControlFlow<T>) -> T {
        let paused_at_start = self.runtime.resumed(self.id).await;
        let started = Instant::now();
        let mut age = self.age;
        let mut probes = 0;

        loop {
            let delay = self.schedule.delay(self.check, health.status, age, probes);
            sleep(delay).await;
            probes = probes.saturating_add(1);

            let age_before = age.saturating_add(delay);
            let probe = self.probe().await;
            let paused = self.runtime.resumed(self.id).await.saturating_sub(paused_at_start);
            age = self.age + started.elapsed().saturating_sub(paused);
            let Some(probe) = probe else { continue };

            let counted_age = if self.schedule == Schedule::Docker { age_before } else { age };
            let exit_code = probe.exit_code;
            health.record(probe, counted_age >= self.schedule.grace(self.check), self.check.retries.unwrap_or(RETRIES));
            tracing::debug!(exit_code, status = health.status.word(), "ran the health check");

            if let ControlFlow::Break(result) = report(&health) {
                return result;
            }
        }
    }

    /// Runs one probe. Returns `None` if a user has paused the container.
    async fn probe(&self) -> Option<Probe> {
        while !self.runtime.is_frozen(self.id) {
            let paused_before = self.runtime.resumed(self.id).await;
            let probe = probe::run(self.runtime, self.id, self.addresses, self.check).await;

            // A container cannot respond while it is paused for a snapshot.
            let was_paused = self.runtime.resumed(self.id).await != paused_before;
            if probe.exit_code == 0 || !(was_paused || self.runtime.is_frozen(self.id)) {
                return Some(probe);
            }
        }
        None
    }
}

impl Schedule {
    /// Returns the time after the start during which failures are ignored.
    fn grace(self, check: &HealthCheck) -> Duration {
        let start_period_ms = check.start_period_ms.unwrap_or_default();
        Duration::from_millis(match self {
            Self::Docker => start_period_ms,
            Self::Eager => start_period_ms.max(check.interval_ms.unwrap_or(INTERVAL_MS)),
        })
    }

    /// Returns the time until the next probe of a container that has had this number of `probes`.
    fn delay(self, check: &HealthCheck, status: HealthStatus, age: Duration, probes: u32) -> Duration {
        let interval = Duration::from_millis(check.interval_ms.unwrap_or(INTERVAL_MS));
        let start_interval = Duration::from_millis(check.start_interval_ms.unwrap_or(START_INTERVAL_MS));
        let grace_left = self.grace(check).saturating_sub(age);

        match self {
            Self::Eager if probes == 0 => Duration::ZERO,
            _ if status != HealthStatus::Starting || grace_left.is_zero() => interval,
            Self::Docker => start_interval,
            Self::Eager => {
                let pause = FIRST_PAUSE.saturating_mul(2_u32.saturating_pow(probes - 1));
                // The first probe whose failure counts runs exactly when Docker would run it.
                pause.min(start_interval).min(interval).min(grace_left)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use shoal_cluster::intent::model::service::health::HealthTest;

    use super::*;

    /// Returns the times of the first probes of a container that never becomes healthy, in milliseconds.
    fn times(schedule: Schedule, start_period_ms: Option<u64>) -> Vec<u128> {
        let check = HealthCheck {
            interval_ms: Some(2_000),
            start_interval_ms: Some(1_000),
            start_period_ms,
            ..HealthCheck::new(HealthTest::Image)
        };

        let mut age = Duration::ZERO;
        let mut times = Vec::new();
        for probes in 0..6 {
            age += schedule.delay(&check, HealthStatus::Starting, age, probes);
            times.push(age.as_millis());
        }
        times
    }

    #[test]
    fn only_tasks_are_probed_early() {
        assert_eq!(times(Schedule::Eager, None), [0, 250, 750, 1_750, 2_000, 4_000]);
        assert_eq!(times(Schedule::Docker, None)[..2], [2_000, 4_000]);
        assert_eq!(times(Schedule::Docker, Some(1_500))[..3], [1_000, 2_000, 4_000]);
    }
}
