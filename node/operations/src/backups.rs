//! Scheduled backups to restic repositories, and restores. See `docs/internals/storage.md#scheduled-backups`.

mod catalog;
mod images;
mod progress;
mod repository;
mod restic;
pub mod restore;
pub mod runner;
pub mod setup;
mod state;
mod target;
mod volume;

use std::sync::Arc;

use shoal_engine::images::sources::Sources;
use shoal_images::ImageStore;
use tokio::sync::Notify;

use crate::cluster::ClusterAccess;
use crate::describe::names::hex;
use crate::volumes::VolumeAccess;

/// The parts of this node that backups read and that restores write. Cheap to clone.
#[derive(Clone)]
pub struct BackupAccess {
    pub volumes: VolumeAccess,
    pub images: Arc<ImageStore>,
    pub images_changed: Arc<Notify>,
    pub sources: Arc<dyn Sources>,
}

impl BackupAccess {
    pub fn cluster(&self) -> &ClusterAccess {
        &self.volumes.cluster
    }

    /// Returns the host name of this cluster's snapshots.
    fn cluster_id(&self) -> String {
        format!("shoal-{}", hex(&self.cluster().about.shoal[..6]))
    }
}
