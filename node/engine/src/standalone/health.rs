//! Runs the health checks of standalone containers.
//!
//! Unlike a task, an unhealthy container keeps running, and the first probe waits for one interval as in Docker.
//! Compose files rely on that delay, for example while a database runs a temporary server to initialise itself.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bollard::models::ContainerConfig;
use shoal_api::timestamp::now_ms;

use super::resources::positive;
use super::{Container, Error, Record, Standalone};
use crate::container::health::{self, Health, HealthStatus, INTERVAL_MS, RETRIES, SHELL, START_INTERVAL_MS};

pub(super) struct Check {
    command: Vec<String>,
    interval: Duration,
    timeout: Duration,
    start_period: Duration,
    start_interval: Duration,
    retries: u32,
}

impl Check {
    /// Parses a container's health check, if it has one.
    pub(super) fn of(config: &ContainerConfig) -> Result<Option<Self>, Error> {
        let Some(check) = &config.healthcheck else { return Ok(None) };
        let invalid = |reason: &str| Error::Invalid(format!("invalid health check: {reason}"));
        let time = |nanoseconds: Option<i64>, default_ms| match nanoseconds.unwrap_or_default() {
            0 => Ok(Duration::from_millis(default_ms)),
            given @ 1_000_000.. => Ok(Duration::from_nanos(given.unsigned_abs())),
            _ => Err(invalid("a duration cannot be less than 1ms")),
        };
        if check.retries.is_some_and(i64::is_negative) {
            return Err(invalid("the number of retries cannot be negative"));
        }

        let Some((kind, words)) = check.test.as_deref().and_then(<[String]>::split_first) else { return Ok(None) };
        let shell = config.shell.clone().filter(|shell| !shell.is_empty());
        let command = match kind.as_str() {
            "NONE" => return Ok(None),
            "CMD" if !words.is_empty() => words.to_vec(),
            "CMD-SHELL" => [shell.unwrap_or_else(|| SHELL.map(str::to_owned).to_vec()), words.to_vec()].concat(),
            _ => return Err(invalid(r#"expected ["NONE"], ["CMD", COMMAND…] or ["CMD-SHELL", LINE]"#)),
        };

        let interval = time(check.interval, INTERVAL_MS)?;
        Ok(Some(Self {
            command,
            interval,
            timeout: time(check.timeout, INTERVAL_MS)?,
            start_period: time(check.start_period, 0)?,
            start_interval: time(check.start_interval, START_INTERVAL_MS.min(interval.as_millis() as u64))?,
            retries: positive(check.retries).map_or(RETRIES, |retries| retries.try_into().unwrap_or(u32::MAX)),
        }))
    }
}

/// Sets the health of a container that has just started.
pub(super) fn begin(record: &mut Record) {
    record.state.health = Check::of(&record.config).ok().flatten().map(|_| Health::default());
}

/// Probes a container until the future is dropped.
pub(super) async fn watch(standalone: &Standalone, container: &Arc<Container>) -> Infallible {
    let Ok(Some(check)) = Check::of(&container.record().config) else { return std::future::pending().await };
    let started_ms = container.record().state.started_ms;
    let is_early = || Duration::from_millis(now_ms().saturating_sub(started_ms)) < check.start_period;
    let status = || container.record().state.health.as_ref().map(|health| health.status).unwrap_or_default();

    loop {
        let before = status();
        let is_starting = before == HealthStatus::Starting && is_early();
        tokio::time::sleep(if is_starting { check.start_interval } else { check.interval }).await;
        if container.record().state.is_paused() {
            continue;
        }

        let counts = !is_early();
        let probe = health::probe_command(&standalone.runtime, &container.id, &check.command, check.timeout).await;
        if container.record().state.is_paused() {
            continue;
        }

        container.change(|record| record.state.health.get_or_insert_default().record(probe, counts, check.retries));
        if status() != before {
            standalone.emit(container, &format!("health_status: {}", status().word()));
            // The container's exit must not interrupt the write.
            tokio::spawn(save(Arc::clone(container)));
        }
    }
}

async fn save(container: Arc<Container>) {
    if let Ok(locked) = container.lock().await {
        container.save_or_warn(&locked).await;
    }
}
