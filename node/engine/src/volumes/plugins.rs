//! Uses Docker's volume plugins: finds them, watches whether they answer, and creates and mounts their volumes.
//!
//! A plugin is another program, so every call has a timeout and every response has a size limit. See
//! `docs/internals/storage.md#volume-plugins`.

mod client;
mod discovery;
mod monitor;
pub(crate) mod mount_point;
mod mounts;
mod records;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::intent::model::service::driver::VolumeDriver;
use shoal_cluster::reports::plugins::{PluginStates, Scope};
use tokio::sync::{OwnedMutexGuard, watch};

use self::client::Client;
pub use self::client::Failure;
use self::mounts::MountRecord;
use self::records::Records;
use super::About;

/// The directories in which Docker looks for plugins, in order.
pub const DIRECTORIES: [&str; 3] = ["/run/docker/plugins", "/etc/docker/plugins", "/usr/lib/docker/plugins"];

/// The options of `shoal up` that concern plugins.
#[derive(Clone, Debug, Default)]
pub struct PluginConfig {
    /// The directories with sockets and spec files, in order of precedence.
    pub directories: Vec<PathBuf>,
    /// How long a plugin may take to create, mount, unmount or remove a volume.
    pub timeout: Duration,
}

/// The volume plugins of this node.
#[derive(Debug)]
pub struct Plugins {
    config: PluginConfig,
    /// The volumes that this node has created or mounted, keyed by volume name.
    volumes: Records<PluginVolume>,
    /// The mounts that have not been unmounted yet, by the id that the plugin was given.
    mounts: Records<MountRecord>,
    /// The scope of each plugin that answers. A restarted daemon reports these plugins before it has asked them.
    scopes: Records<Scope>,
    states: watch::Sender<PluginStates>,
    /// Serializes the calls about each volume, so that an Unmount never overtakes its Mount.
    locks: Mutex<HashMap<VolumeName, Weak<tokio::sync::Mutex<()>>>>,
}

/// This node's record of a plugin's volume. Plugins do not return options or labels.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PluginVolume {
    pub driver: VolumeDriver,
    pub about: About,
}

/// An operation on a plugin's volume failed.
#[derive(Debug, thiserror::Error)]
#[error("cannot {doing} volume {volume}: volume plugin {plugin} {failure}")]
pub struct PluginError {
    /// The operation, as a verb.
    doing: &'static str,
    volume: VolumeName,
    plugin: String,
    pub failure: Failure,
}

impl PluginError {
    fn of(doing: &'static str, volume: &VolumeName, plugin: &str) -> impl FnOnce(Failure) -> Self {
        move |failure| Self { doing, volume: volume.clone(), plugin: plugin.to_owned(), failure }
    }
}

impl Plugins {
    /// Reads the records that earlier daemons have left in `directory`.
    pub fn open(directory: &Path, config: PluginConfig) -> io::Result<Self> {
        Ok(Self {
            config,
            volumes: Records::open(directory.join("volumes"))?,
            mounts: Records::open(directory.join("mounts"))?,
            scopes: Records::open(directory.join("scopes"))?,
            states: watch::Sender::default(),
            locks: Mutex::default(),
        })
    }

    /// Returns `true` if `path` is a plugin directory, or the subdirectory of one plugin.
    pub fn is_directory(&self, path: &Path) -> bool {
        let parent = path.parent().filter(|_| path.extension().is_none());
        self.config.directories.iter().any(|directory| directory == path || Some(directory.as_path()) == parent)
    }

    /// Returns this node's record of a volume.
    pub fn find(&self, name: &VolumeName) -> Option<PluginVolume> {
        self.volumes.get(name.as_str())
    }

    /// Returns the volumes that this node has created or mounted.
    pub fn list(&self) -> BTreeMap<VolumeName, PluginVolume> {
        let records = self.volumes.all().into_iter();
        records.filter_map(|(name, volume)| Some((VolumeName::new(&name).ok()?, volume))).collect()
    }

    /// Checks that a plugin answers, and returns its scope.
    pub async fn scope(&self, name: &VolumeName, driver: &VolumeDriver) -> Result<Scope, PluginError> {
        let activated = self.activate(driver.plugin()).await;
        activated.map(|(_, scope)| scope).map_err(PluginError::of("create", name, driver.plugin()))
    }

    /// Creates a volume unless the plugin already has it.
    pub async fn create(
        &self,
        name: &VolumeName,
        driver: &VolumeDriver,
        labels: &BTreeMap<String, String>,
    ) -> Result<(), PluginError> {
        let created = async {
            let (client, _) = self.activate(driver.plugin()).await?;
            let _lock = self.lock(name).await?;
            self.ensure(&client, name, driver, labels).await
        };
        created.await.map_err(PluginError::of("create", name, driver.plugin()))
    }

    /// Removes a volume from its plugin. A volume that the plugin no longer has is only forgotten.
    pub async fn remove(&self, name: &VolumeName, driver: &VolumeDriver) -> Result<(), PluginError> {
        let removed = async {
            let (client, _) = self.activate(driver.plugin()).await?;
            let _lock = self.lock(name).await?;
            self.unmount_released(&client, name, driver.plugin()).await?;

            match client.remove(name).await {
                Err(Failure::Rejected(_)) if client.lists(name).await.is_ok_and(|is_listed| !is_listed) => {}
                result => result?,
            }
            self.forget(name).await;
            Ok(())
        };
        removed.await.map_err(PluginError::of("remove", name, driver.plugin()))
    }

    /// Deletes this node's record of a volume, without asking the plugin.
    pub async fn forget(&self, name: &VolumeName) {
        self.volumes.remove(name.as_str()).await;
    }

    /// Asks a plugin where a volume is mounted. Returns `None` if the plugin does not say.
    pub async fn path(&self, name: &VolumeName, driver: &VolumeDriver) -> Option<String> {
        let (client, _) = self.activate(driver.plugin()).await.ok()?;
        client.brief().get(name).await.ok()
    }

    /// Finds a plugin and performs the handshake. This is repeated for every operation, because the plugin may have
    /// restarted or moved since the last one.
    async fn activate(&self, plugin: &str) -> Result<(Client, Scope), Failure> {
        let directories = self.config.directories.clone();
        let name = plugin.to_owned();
        let found = tokio::task::spawn_blocking(move || discovery::find(&directories, &name)).await;
        let address = found.map_err(|error| Failure::Unreachable(error.to_string()))??;

        let client = Client { address, timeout: self.config.timeout };
        let scope = client.brief().activate().await?;
        Ok((client, scope))
    }

    /// Creates a volume if necessary, and records it. The caller holds the volume's lock.
    async fn ensure(
        &self,
        client: &Client,
        name: &VolumeName,
        driver: &VolumeDriver,
        labels: &BTreeMap<String, String>,
    ) -> Result<(), Failure> {
        // The protocol has no error codes, so any error from Get is taken to mean that the volume does not exist.
        let is_new = match client.get(name).await {
            Ok(_) => false,
            Err(Failure::Rejected(_) | Failure::NotImplemented) => true,
            Err(failure) => return Err(failure),
        };
        if is_new {
            client.create(name, &driver.options).await?;
        }

        if is_new || self.find(name).is_none() {
            let about = About::new(labels.clone());
            self.volumes.put(name.as_str(), PluginVolume { driver: driver.clone(), about }).await?;
        }
        Ok(())
    }

    /// Waits until no other call about a volume is in progress.
    async fn lock(&self, name: &VolumeName) -> Result<OwnedMutexGuard<()>, Failure> {
        let lock = {
            let mut locks = self.locks.lock();
            locks.retain(|_, lock| lock.strong_count() > 0);
            let lock = locks.get(name).and_then(Weak::upgrade).unwrap_or_default();
            locks.insert(name.clone(), Arc::downgrade(&lock));
            lock
        };

        let timeout = self.config.timeout;
        tokio::time::timeout(timeout, lock.lock_owned()).await.map_err(|_| Failure::Timeout(timeout))
    }
}
