//! Keeps the health of this node's tasks, and reports when a task becomes healthy or unhealthy.

use std::collections::HashMap;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use shoal_cluster::address::Addresses;
use shoal_cluster::intent::model::service::container::ContainerOptions;
use shoal_cluster::intent::model::service::health::{HealthCheck, HealthTest};
use shoal_cluster::intent::model::service::mounts::MountClass;
use shoal_cluster::{TaskEvent, TaskId, TaskOrder};
use tokio::task::{block_in_place, spawn_blocking};

use super::Executor;
use super::lifecycle::Step;
use crate::container::config::ContainerConfig;
use crate::container::health::{Health, HealthStatus, Monitor, Schedule};

/// How long it may take until a write to a new anonymous volume has been noticed.
const NOTICE_TIME: Duration = Duration::from_secs(3);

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
        let _ = block_in_place(|| std::fs::remove_file(self.marker(id)));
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

    fn record(&self, id: &TaskId, health: &Health) {
        self.tasks().insert(*id, health.clone());
    }

    /// Writes a task's marker file. This blocks.
    fn mark_healthy(&self, id: &TaskId) {
        if let Err(error) = std::fs::write(self.marker(id), "") {
            tracing::warn!(task = %id, %error, "cannot mark a task as healthy; a restart will check it again");
        }
    }

    fn marker(&self, id: &TaskId) -> PathBuf {
        Path::new(&self.directory).join(id.to_string())
    }

    fn tasks(&self) -> MutexGuard<'_, HashMap<TaskId, Health>> {
        self.tasks.lock()
    }
}

/// Returns the check that runs for a task, given its service's check and its merged configuration.
pub(super) fn resolve(of_service: Option<&HealthCheck>, config: &ContainerConfig) -> Option<HealthCheck> {
    match of_service.map(|check| check.test.clone()) {
        // Only a service can make the node itself open connections. An image cannot.
        Some(test @ (HealthTest::Http { .. } | HealthTest::Tcp { .. })) => {
            Some(config.healthcheck.as_ref()?.with_test(test))
        }
        _ => config.health_check(),
    }
}

/// Returns `true` if a task can write files that its successor would find, apart from those in anonymous volumes.
fn writes_data(container: &ContainerOptions) -> bool {
    container.classified().any(|(mount, class)| match class {
        MountClass::Volume(_) | MountClass::HostPath(_) | MountClass::Share(_) => mount.keeps_writes(),
        MountClass::NotData | MountClass::HostObject | MountClass::HostFiles(_) | MountClass::Anonymous => false,
    })
}

/// Probes a running task and returns when it must be stopped as unhealthy. Never returns if the task has no health
/// check.
///
/// A task with data is not stopped before it has ever been healthy. It may be importing data, and its successor would
/// take a partial import for a complete one.
///
/// `on_healthy` is called when the task becomes healthy for the first time.
pub(super) async fn watch(executor: &Executor, order: &TaskOrder, on_healthy: impl FnOnce()) {
    let Some(check) = &order.spec.health else { return std::future::pending().await };
    let states = &executor.health;
    let runtime = &executor.runtime;
    let loopback = Addresses { v4: Some(Ipv4Addr::LOCALHOST), v6: Ipv6Addr::LOCALHOST };
    let addresses = Some(if order.spec.container.host_network { loopback } else { order.addresses });
    let id = order.id.to_string();
    let monitor = Monitor { runtime, id: &id, check, addresses, schedule: Schedule::Eager, age: Duration::ZERO };

    let status = if states.was_healthy(&order.id) { HealthStatus::Healthy } else { HealthStatus::Starting };
    let mut on_healthy = (status == HealthStatus::Starting).then_some(on_healthy);
    states.begin(order.id, status);

    let writes_data = writes_data(&order.spec.container);
    let slot_volumes = &executor.volumes.anonymous;
    let anonymous = slot_volumes.of_task(order.id);
    let mut unhealthy_since = None;
    let mut is_overdue = false;
    let mut last_status = status;
    let probing = monitor.run(Health { status, ..Health::default() }, |health| {
        states.record(&order.id, health);
        let has_changed = std::mem::replace(&mut last_status, health.status) != health.status;
        if has_changed {
            executor.lifecycle.record(order.id, Step::Health(health.status));
        }
        if health.status == HealthStatus::Healthy
            && let Some(on_healthy) = on_healthy.take()
        {
            // The supervisor must stay able to stop the task while the disk stalls.
            let states = Arc::clone(states);
            let task = order.id;
            spawn_blocking(move || states.mark_healthy(&task));
            on_healthy();
        }

        if health.status == HealthStatus::Unhealthy {
            let has_been_healthy = on_healthy.is_none();
            let has_data = writes_data || anonymous.iter().any(|name| !slot_volumes.is_unchanged(name));
            let unhealthy_for = unhealthy_since.get_or_insert_with(Instant::now).elapsed();
            let may_have_written = !anonymous.is_empty() && unhealthy_for < NOTICE_TIME;
            if has_been_healthy || !(has_data || may_have_written) {
                return ControlFlow::Break(());
            }
            if has_data && !std::mem::replace(&mut is_overdue, true) {
                tracing::warn!(task = %order.id, "a task has never been healthy, but keeps running as it has data");
                executor.emit(TaskEvent::Overdue(order.id));
            }
        }
        ControlFlow::Continue(())
    });
    probing.await;
}

#[cfg(test)]
mod tests {
    use shoal_cluster::intent::model::service::container::{Mount, MountSource, VolumeName};
    use shoal_images::{DockerConfig, ImageHealth};

    use super::*;

    fn complete(of_service: Option<&HealthCheck>, image: &DockerConfig) -> Option<HealthCheck> {
        let mut config = ContainerConfig { healthcheck: of_service.map(Into::into), ..ContainerConfig::default() };
        config.merge_health_check(image);
        resolve(of_service, &config)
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
        assert_eq!((check.interval_ms, check.timeout_ms, check.retries), (Some(2), Some(30_000), Some(7)));

        let own = HealthCheck { interval_ms: Some(9), ..HealthCheck::new(HealthTest::Tcp { port: 80 }) };
        let check = complete(Some(&own), &image).unwrap();
        assert_eq!((check.test, check.interval_ms), (HealthTest::Tcp { port: 80 }, Some(9)));

        assert_eq!(complete(Some(&HealthCheck::new(HealthTest::None)), &image), None);
        assert_eq!(complete(None, &DockerConfig::default()), None);
        let none = ImageHealth { test: words(&["NONE"]), ..ImageHealth::default() };
        assert_eq!(complete(None, &DockerConfig { healthcheck: Some(none), ..DockerConfig::default() }), None);
    }

    #[test]
    fn only_mounts_that_keep_writes_spare_a_task() {
        let volume = Mount::volume(VolumeName::new("data").unwrap());
        let bind = |path: &str| Mount { source: MountSource::Bind(path.to_owned()), ..volume.clone() };
        for (mount, expected) in [
            (volume.clone(), true),
            (bind("/srv/db"), true),
            (bind("/var/run/docker.sock"), false),
            (Mount { read_only: true, ..volume.clone() }, false),
            (Mount { target: "/var/cache".to_owned(), ..volume.clone() }, false),
        ] {
            let container = ContainerOptions { mounts: vec![mount], ..ContainerOptions::default() };
            assert_eq!(writes_data(&container), expected, "{:?}", container.mounts);
        }
    }

    #[test]
    fn healthy_marker_survives_restart() {
        let directory = tempfile::tempdir().unwrap();
        let one = TaskId([1; 16]);
        let other = TaskId([2; 16]);
        let states = HealthStates::open(directory.path().join("health")).unwrap();

        states.begin(one, HealthStatus::Starting);
        states.record(&one, &Health { status: HealthStatus::Starting, ..Health::default() });
        assert!(!states.was_healthy(&one));
        states.mark_healthy(&one);

        let again = HealthStates::open(directory.path().join("health")).unwrap();
        assert!(again.was_healthy(&one) && !again.was_healthy(&other) && again.of(&one).is_none());

        again.retain(&[one]);
        assert!(again.was_healthy(&one));
        again.retain(&[other]);
        assert!(!again.was_healthy(&one));
    }
}
