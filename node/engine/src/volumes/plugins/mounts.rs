//! Pairs every Mount call with an Unmount call that has the same id.
//!
//! A mount is recorded on disk before the plugin is called, and the record is deleted once the plugin has answered the
//! Unmount call. A restarted daemon unmounts the records of all tasks and containers that no longer run.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_cluster::TaskId;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::intent::model::service::driver::VolumeDriver;
use shoal_sys::random::random;
use tokio::time::{Instant, sleep};

use super::client::Client;
use super::monitor::GRACE;
use super::{Failure, PluginError, Plugins, mount_point};

/// How long a task waits for a plugin that is starting. This exceeds [`GRACE`], so that the task of a plugin that
/// never returns is placed again instead of failing.
const START_WAIT: Duration = GRACE.saturating_add(Duration::from_secs(10));
/// The first delay between two attempts to reach a plugin.
const DELAY_MIN: Duration = Duration::from_millis(500);
const DELAY_MAX: Duration = Duration::from_secs(30);
/// How often a rejected Unmount is repeated if the plugin may still be working on the Mount.
const UNCERTAIN_RETRIES: u8 = 6;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct MountRecord {
    /// The task, or a random ID for the mount of a standalone container.
    task: TaskId,
    /// The ID of the standalone container.
    container: Option<String>,
    volume: VolumeName,
    plugin: String,
    /// The mount point, once the plugin has returned it.
    path: Option<PathBuf>,
    /// Whether the task no longer needs the mount.
    #[serde(skip)]
    is_released: bool,
    /// The number of rejected Unmount calls.
    #[serde(skip)]
    rejections: u8,
}

impl MountRecord {
    fn new(task: TaskId, volume: &VolumeName, driver: &VolumeDriver) -> Self {
        let plugin = driver.plugin().to_owned();
        Self { task, container: None, volume: volume.clone(), plugin, path: None, is_released: false, rejections: 0 }
    }
}

impl Plugins {
    /// Creates a volume if necessary, and mounts it for the task's mount with the index `number`.
    ///
    /// The caller must call [`Self::release`] later, even if this call fails or is cancelled.
    pub async fn mount(
        self: &Arc<Self>,
        task: TaskId,
        number: usize,
        name: &VolumeName,
        driver: &VolumeDriver,
        labels: &BTreeMap<String, String>,
    ) -> Result<PathBuf, PluginError> {
        self.mount_as(format!("{task}-{number}"), MountRecord::new(task, name, driver), driver, labels).await
    }

    /// Mounts a volume for a standalone container. The caller must call [`Self::release_containers`] later.
    pub async fn mount_for_container(
        self: &Arc<Self>,
        container: &str,
        name: &VolumeName,
        driver: &VolumeDriver,
    ) -> Result<PathBuf, PluginError> {
        // Each run gets a new ID, so that a repeated Unmount of the previous run cannot affect it.
        let run = TaskId(random());
        let record = MountRecord { container: Some(container.to_owned()), ..MountRecord::new(run, name, driver) };
        self.mount_as(run.to_string(), record, driver, &BTreeMap::new()).await
    }

    async fn mount_as(
        self: &Arc<Self>,
        id: String,
        record: MountRecord,
        driver: &VolumeDriver,
        labels: &BTreeMap<String, String>,
    ) -> Result<PathBuf, PluginError> {
        let name = &record.volume.clone();
        let plugin = driver.plugin();
        let mounted = async {
            let client = self.wait_for(plugin).await?;
            let lock = self.lock(name).await?;
            // Some plugins only count calls. An Unmount from before a reboot must not arrive after this Mount.
            self.unmount_released(&client, name, plugin).await?;
            self.ensure(&client, name, driver, labels).await?;
            self.mounts.insert(&id, record)?;

            // The call continues if the task is stopped, and holds the lock so that the Unmount follows it.
            let plugins = Arc::clone(self);
            let name = name.clone();
            let call = tokio::spawn(async move {
                let _lock = lock;
                plugins.call_mount(&client, &name, &id).await
            });
            call.await.map_err(|error| Failure::Invalid(error.to_string()))?
        };
        mounted.await.map_err(PluginError::of("mount", name, plugin))
    }

    /// Unmounts the volumes of the tasks that `is_ended` selects. The future completes when the plugins have answered,
    /// but the calls are made and repeated even if it is dropped.
    pub fn release<F: Fn(&TaskId) -> bool>(self: &Arc<Self>, is_ended: F) -> impl Future<Output = ()> + use<F> {
        self.release_records(&|record| record.container.is_none() && is_ended(&record.task))
    }

    /// Like [`Self::release`], but for standalone containers.
    pub fn release_containers(self: &Arc<Self>, is_ended: &dyn Fn(&str) -> bool) -> impl Future<Output = ()> + use<> {
        self.release_records(&|record| record.container.as_deref().is_some_and(is_ended))
    }

    fn release_records(self: &Arc<Self>, is_ended: &dyn Fn(&MountRecord) -> bool) -> impl Future<Output = ()> + use<> {
        let mut calls = Vec::new();
        for (id, record) in self.mounts.all() {
            if is_ended(&record) && !record.is_released {
                self.mounts.change(&id, |record| record.is_released = true);
                calls.push(tokio::spawn(Arc::clone(self).keep_unmounting(id, record)));
            }
        }

        async move {
            futures::future::join_all(calls).await;
        }
    }

    /// Returns `true` if a task or a running container on this node uses a volume.
    pub fn is_in_use(&self, name: &VolumeName) -> bool {
        self.mounts.all().values().any(|record| record.volume == *name && !record.is_released)
    }

    /// Returns `true` if a plugin has mounted a volume for any task other than `task`.
    pub fn has_mounts_except(&self, task: &TaskId) -> bool {
        self.mounts.all().values().any(|record| record.task != *task && record.path.is_some())
    }

    /// Waits for a plugin that is not listening yet. After a reboot, its task starts together with its users.
    async fn wait_for(&self, plugin: &str) -> Result<Client, Failure> {
        let deadline = Instant::now() + START_WAIT;
        loop {
            match self.activate(plugin).await {
                Err(Failure::NotFound(_) | Failure::Unreachable(_)) if Instant::now() < deadline => {
                    sleep(DELAY_MIN).await;
                }
                result => return result.map(|(client, _)| client),
            }
        }
    }

    async fn call_mount(&self, client: &Client, name: &VolumeName, id: &str) -> Result<PathBuf, Failure> {
        let called = async {
            self.mounts.save(id).await?;
            client.mount(name, id).await
        };
        let text = match called.await {
            Ok(text) => text,
            Err(failure) if failure.is_uncertain() => return Err(failure),
            Err(failure) => {
                self.mounts.remove(id).await;
                return Err(failure);
            }
        };

        let path = mount_point::validate(text, client.pid().await, client.timeout).await?;
        self.mounts.change(id, |record| record.path = Some(path.clone()));
        self.mounts.save(id).await?;
        Ok(path)
    }

    async fn keep_unmounting(self: Arc<Self>, id: String, record: MountRecord) {
        let MountRecord { volume, plugin, .. } = &record;
        let mut delay = DELAY_MIN;
        loop {
            let attempt = async {
                let _lock = self.lock(volume).await?;
                // Clean up first, because a restarting plugin may fail on the mount that its predecessor has left.
                if let Some(path) = self.mounts.get(&id).and_then(|record| record.path) {
                    mount_point::detach_if_disconnected(&path).await;
                }
                let (client, _) = self.activate(plugin).await?;
                self.unmount(&client, &id).await
            };
            let result = attempt.await;
            if self.mounts.get(&id).is_none() {
                return;
            }

            if let Err(failure) = result
                && delay == DELAY_MIN
            {
                tracing::warn!(id, "{}; retrying", PluginError::of("unmount", volume, plugin)(failure));
            }
            sleep(delay).await;
            delay = (delay * 2).min(DELAY_MAX);
        }
    }

    /// Makes the outstanding Unmount calls for a volume. The caller holds the volume's lock.
    pub(super) async fn unmount_released(
        &self,
        client: &Client,
        name: &VolumeName,
        plugin: &str,
    ) -> Result<(), Failure> {
        for (id, record) in self.mounts.all() {
            if record.is_released && record.volume == *name && record.plugin == plugin {
                self.unmount(client, &id).await?;
            }
        }
        Ok(())
    }

    /// Makes one Unmount call, and deletes the record unless the call must be repeated. The caller holds the lock.
    async fn unmount(&self, client: &Client, id: &str) -> Result<(), Failure> {
        let Some(record) = self.mounts.get(id) else { return Ok(()) };
        match client.unmount(&record.volume, id).await {
            Ok(()) => {}
            Err(Failure::Rejected(_)) if record.path.is_none() && record.rejections < UNCERTAIN_RETRIES => {
                self.mounts.change(id, |record| record.rejections += 1);
                return Ok(());
            }
            // A plugin that has restarted usually rejects the ids of its predecessor.
            Err(failure @ (Failure::Rejected(_) | Failure::NotImplemented)) => {
                tracing::warn!(id, "{}", PluginError::of("unmount", &record.volume, &record.plugin)(failure));
            }
            Err(failure) => return Err(failure),
        }

        self.mounts.remove(id).await;
        Ok(())
    }
}
