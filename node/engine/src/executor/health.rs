//! Runs the health checks of this node's tasks and keeps the results for `inspect`.
//!
//! The first probe runs as soon as the task has started, and probes repeat quickly until one succeeds. Failures are
//! ignored until both the start period and one interval have passed, so a task is never declared unhealthy earlier
//! than in Docker.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use shoal_cluster::intent::model::service::health::{HealthCheck, HealthTest};
use shoal_cluster::{TaskId, TaskOrder};
use shoal_containers::Runtime;
use shoal_images::DockerConfig;
use tokio::time::Instant;

use crate::container::health::{Health, HealthStatus, INTERVAL_MS, Probe, RETRIES, SHELL, START_INTERVAL_MS, probe};

/// The delay after the first probe of a starting task. It doubles after each probe, up to the start interval.
const FIRST_PAUSE: Duration = Duration::from_millis(250);

/// The health of this node's tasks.
#[derive(Debug)]
pub struct HealthStates {
    /// Contains an empty marker file for each task that has been healthy, so that a restarted daemon can report the
    /// task as running at once.
    directory: PathBuf,
    tasks: Mutex<HashMap<TaskId, Health>>,
}

impl HealthStates {
    /// Opens the directory of marker files, creating it if needed.
    pub fn open(directory: PathBuf) -> std::io::Result<Self> {
        std::fs::create_dir_all(&directory)?;
        Ok(Self { directory, tasks: Mutex::default() })
    }

    /// Returns a task's health, or `None` if the task has no health check or was removed.
    pub fn of(&self, id: &TaskId) -> Option<Health> {
        self.tasks().get(id).cloned()
    }

    /// Returns `true` if a task has ever been healthy, including before a daemon restart.
    pub(super) fn was_healthy(&self, id: &TaskId) -> bool {
        self.marker(id).exists()
    }

    pub(super) fn forget(&self, id: &TaskId) {
        self.tasks().remove(id);
        // Most tasks have no marker file.
        let _ = std::fs::remove_file(self.marker(id));
    }

    /// Removes the marker files of all other tasks.
    pub(super) fn retain(&self, tasks: &[TaskId]) {
        let kept: Vec<String> = tasks.iter().map(TaskId::to_string).collect();
        for entry in std::fs::read_dir(&self.directory).into_iter().flatten().flatten() {
            if kept.iter().all(|task| entry.file_name() != task.as_str()) {
                // A leftover marker file is harmless.
                let _ = std::fs::remove_file(entry.path());
            }
        }
    }

    /// Starts tracking a running task with the given status.
    pub fn begin(&self, id: TaskId, status: HealthStatus) {
        self.tasks().insert(id, Health { status, ..Health::default() });
    }

    /// Records a probe and returns the resulting status.
    fn record(&self, id: &TaskId, probe: Probe, is_past_grace: bool, retries: u32) -> HealthStatus {
        let mut tasks = self.tasks();
        let health = tasks.entry(*id).or_default();
        health.record(probe, is_past_grace, retries);
        let status = health.status;
        drop(tasks);

        if status == HealthStatus::Healthy
            && !self.was_healthy(id)
            && let Err(error) = std::fs::write(self.marker(id), "")
        {
            tracing::warn!(task = %id, %error, "cannot mark a task as healthy; a restart will check it again");
        }
        status
    }

    fn marker(&self, id: &TaskId) -> PathBuf {
        Path::new(&self.directory).join(id.to_string())
    }

    fn tasks(&self) -> MutexGuard<'_, HashMap<TaskId, Health>> {
        self.tasks.lock()
    }
}

/// Returns the effective health check of a task, or `None` if it has no check.
///
/// Each setting comes from the service, then from the image, then from Docker's defaults.
pub(super) fn complete(wanted: Option<&HealthCheck>, image: &DockerConfig) -> Option<HealthCheck> {
    let from_image = image.healthcheck.clone().unwrap_or_default();
    let wanted = wanted.cloned().unwrap_or_else(|| HealthCheck::new(HealthTest::Image));

    let test = match wanted.test {
        HealthTest::Image => image_test(from_image.test.as_deref().unwrap_or_default(), image)?,
        HealthTest::None => return None,
        HealthTest::Shell(line) => in_shell(line, image),
        test @ (HealthTest::Command(_) | HealthTest::Http { .. } | HealthTest::Tcp { .. }) => test,
    };

    let ms = |own: Option<u64>, ns: Option<i64>, default| {
        let from_image = ns.and_then(|ns| u64::try_from(ns).ok()).map(|ns| ns.div_ceil(1_000_000));
        own.or(from_image.filter(|ms| *ms > 0)).or(Some(default))
    };
    let retries = from_image.retries.and_then(|retries| u32::try_from(retries).ok()).filter(|retries| *retries > 0);

    Some(HealthCheck {
        test,
        interval_ms: ms(wanted.interval_ms, from_image.interval, INTERVAL_MS),
        timeout_ms: ms(wanted.timeout_ms, from_image.timeout, INTERVAL_MS),
        start_period_ms: ms(wanted.start_period_ms, from_image.start_period, 0),
        start_interval_ms: ms(wanted.start_interval_ms, from_image.start_interval, START_INTERVAL_MS),
        retries: wanted.retries.or(retries).or(Some(RETRIES)),
    })
}

fn image_test(words: &[String], image: &DockerConfig) -> Option<HealthTest> {
    match words.split_first() {
        Some((kind, command)) if kind == "CMD" && !command.is_empty() => Some(HealthTest::Command(command.to_vec())),
        Some((kind, line)) if kind == "CMD-SHELL" && !line.is_empty() => Some(in_shell(line.join(" "), image)),
        Some(_) | None => None,
    }
}

fn in_shell(line: String, image: &DockerConfig) -> HealthTest {
    let shell = image.shell.clone().filter(|shell| !shell.is_empty());
    let shell = shell.unwrap_or_else(|| SHELL.map(str::to_owned).to_vec());
    HealthTest::Command([shell, vec![line]].concat())
}

/// Probes a running task and returns when it is unhealthy. Never returns if the task has no health check.
///
/// `on_healthy` is called when the task becomes healthy for the first time.
pub(super) async fn watch(states: &HealthStates, runtime: &Runtime, order: &TaskOrder, on_healthy: impl FnOnce()) {
    let Some(check) = &order.spec.health else { return std::future::pending().await };
    let interval = Duration::from_millis(check.interval_ms.unwrap_or(INTERVAL_MS));
    let start_interval = Duration::from_millis(check.start_interval_ms.unwrap_or(START_INTERVAL_MS)).min(interval);
    let grace = Duration::from_millis(check.start_period_ms.unwrap_or_default()).max(interval);

    let key = order.id.to_string();
    let paused_at_start = runtime.resumed(&key).await;
    let started = Instant::now();
    let mut pause = FIRST_PAUSE;
    let mut on_healthy = Some(on_healthy);
    let mut status = HealthStatus::Starting;
    if states.was_healthy(&order.id) {
        status = HealthStatus::Healthy;
        on_healthy = None;
    }
    states.begin(order.id, status);

    loop {
        let paused_before = runtime.resumed(&key).await;
        let probe = probe::run(runtime, order, check).await;
        let paused = runtime.resumed(&key).await;
        if probe.exit_code != 0 && paused != paused_before {
            // The task was paused for a snapshot, so it could not respond.
            continue;
        }

        let running_for = started.elapsed().saturating_sub(paused.saturating_sub(paused_at_start));
        let is_past_grace = running_for >= grace;
        status = states.record(&order.id, probe, is_past_grace, check.retries.unwrap_or(RETRIES));

        match status {
            HealthStatus::Unhealthy => return,
            HealthStatus::Healthy => {
                if let Some(on_healthy) = on_healthy.take() {
                    on_healthy();
                }
                tokio::time::sleep(interval).await;
            }
            HealthStatus::Starting => {
                let next = pause.min(start_interval);
                // Run the first probe whose failure matters exactly when Docker would run it.
                let grace_left = grace.saturating_sub(running_for);
                let delay = if grace_left.is_zero() { interval } else { next.min(grace_left) };
                tokio::time::sleep(delay).await;
                pause = pause.saturating_mul(2);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use shoal_images::ImageHealth;

    use super::*;

    fn probe(exit_code: i32) -> Probe {
        Probe { started_at_ms: 1, ended_at_ms: 2, exit_code, output: String::new() }
    }

    #[test]
    fn unset_options_come_from_the_image() {
        let words = |words: &[&str]| Some(words.iter().map(|&word| word.to_owned()).collect::<Vec<_>>());
        let from_image = ImageHealth {
            test: words(&["CMD-SHELL", "curl localhost"]),
            interval: Some(1_500_000),
            retries: Some(7),
            ..ImageHealth::default()
        };
        let image = DockerConfig {
            healthcheck: Some(from_image),
            shell: words(&["/bin/bash", "-ec"]),
            ..DockerConfig::default()
        };

        let check = complete(None, &image).unwrap();
        assert_eq!(check.test, HealthTest::Command(words(&["/bin/bash", "-ec", "curl localhost"]).unwrap()));
        assert_eq!((check.interval_ms, check.timeout_ms, check.retries), (Some(2), Some(INTERVAL_MS), Some(7)));

        let own = HealthCheck { interval_ms: Some(9), ..HealthCheck::new(HealthTest::Tcp { port: 80 }) };
        let check = complete(Some(&own), &image).unwrap();
        assert_eq!((check.test, check.interval_ms), (HealthTest::Tcp { port: 80 }, Some(9)));

        assert_eq!(complete(Some(&HealthCheck::new(HealthTest::None)), &image), None);
        assert_eq!(complete(None, &DockerConfig::default()), None);
        let none = ImageHealth { test: words(&["NONE"]), ..ImageHealth::default() };
        assert_eq!(complete(None, &DockerConfig { healthcheck: Some(none), ..DockerConfig::default() }), None);
    }

    #[test]
    fn healthy_marker_survives_restart() {
        let directory = tempfile::tempdir().unwrap();
        let one = TaskId([1; 16]);
        let other = TaskId([2; 16]);
        let states = HealthStates::open(directory.path().join("health")).unwrap();

        states.begin(one, HealthStatus::Starting);
        assert_eq!(states.record(&one, probe(1), false, 1), HealthStatus::Starting);
        assert!(!states.was_healthy(&one));
        assert_eq!(states.record(&one, probe(0), false, 1), HealthStatus::Healthy);

        let again = HealthStates::open(directory.path().join("health")).unwrap();
        assert!(again.was_healthy(&one) && !again.was_healthy(&other) && again.of(&one).is_none());

        again.retain(&[one]);
        assert!(again.was_healthy(&one));
        again.retain(&[other]);
        assert!(!again.was_healthy(&one));
    }
}
