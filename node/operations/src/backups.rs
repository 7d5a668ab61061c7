//! Scheduled backups to restic repositories, and restores. See `docs/internals/storage.md#scheduled-backups`.

mod cache;
mod capture;
mod catalog;
pub mod changes;
mod choice;
pub mod choose;
mod coverage;
mod destination;
mod findings;
mod groups;
mod history;
mod images;
pub mod inspect;
mod lineage;
mod progress;
mod repository;
mod restic;
pub mod restore;
mod retention;
mod run;
pub mod runner;
pub mod setup;
mod slots;
mod state;
mod stored;
pub mod summary;
mod target;
#[cfg(test)]
mod tests;
mod turn;
mod variables;
pub mod verify;
mod volume;

use std::sync::Arc;

use data_encoding::HEXLOWER;
use shoal_api::escape::short_line;
use shoal_api::timestamp::now_ms;
use shoal_cluster::ObjectId;
use shoal_engine::images::sources::Sources;
use shoal_images::ImageStore;
use tokio::sync::Notify;

use crate::cluster::ClusterAccess;
use crate::volumes::VolumeAccess;

/// The maximum length of a recorded error.
const ERROR_BYTES_MAX: usize = 1_000;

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
        format!("shoal-{}", HEXLOWER.encode(&self.cluster().about.shoal[..6]))
    }

    /// Returns the short ID of a schedule's last backup.
    fn last_snapshot(&self, id: ObjectId) -> Option<String> {
        let views = self.cluster().views();
        let schedule = views.backups.schedules.iter().find(|schedule| schedule.id == id)?;
        Some(views.backup_status(schedule, now_ms()).last_success()?.snapshot.clone())
    }

    /// Logs an error, and returns the text that the other nodes show.
    fn describe_error(&self, error: &anyhow::Error) -> String {
        let error = format!("{error:#}");
        tracing::warn!(error, "a step of a backup has failed");
        short_line(&format!("on {}: {error}", self.cluster().about.name), ERROR_BYTES_MAX)
    }
}
