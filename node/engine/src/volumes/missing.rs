//! Detects volumes whose directory has disappeared, because a disk is not mounted or was reverted to a snapshot.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::{NodeId, Views};
use tokio::sync::watch;

use super::{VolumeError, Volumes};

/// How often a missing volume is looked for.
pub(super) const MISSING_INTERVAL: Duration = Duration::from_secs(2);

impl Volumes {
    /// Returns an error if this node holds a volume and has had its directory, but the directory is gone.
    pub fn check_present(&self, name: &VolumeName, own: NodeId, views: &Views) -> Result<(), VolumeError> {
        let is_expected = views.volumes.get(name) == Some(&own) && views.created_volumes.contains(name);
        if !is_expected || !matches!(self.path(name.as_str()).try_exists(), Ok(false)) {
            return Ok(());
        }

        let node = views.member(&own).map_or_else(|| own.to_string(), |member| member.meta.name.to_string());
        Err(VolumeError::Missing { name: name.clone(), node })
    }

    /// Waits while a volume is missing. A task that failed instead would use up its restart attempts.
    pub async fn wait_until_present(&self, name: &VolumeName, own: NodeId, views: &watch::Receiver<Arc<Views>>) {
        loop {
            let current = Arc::clone(&views.borrow());
            if self.check_present(name, own, &current).is_ok() {
                return;
            }
            self.review_due.notify_one();
            tokio::time::sleep(MISSING_INTERVAL).await;
        }
    }

    /// Returns the missing volumes of this node, each with its error.
    pub fn missing(&self, own: NodeId, views: &Views) -> Vec<(VolumeName, VolumeError)> {
        let created = views.created_volumes.iter();
        created.filter_map(|name| Some((name.clone(), self.check_present(name, own, views).err()?))).collect()
    }

    /// Returns this node's volumes whose directory the cluster does not know of yet, after making them durable.
    pub(super) fn unrecorded(&self, own: NodeId, views: &Views) -> Vec<VolumeName> {
        let mut names = Vec::new();
        for (name, holder) in &views.volumes {
            if *holder != own || views.created_volumes.contains(name) || self.plugins.find(name).is_some() {
                continue;
            }
            match self.sync_directory(name) {
                Ok(()) => names.push(name.clone()),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => tracing::warn!(volume = %name, %error, "cannot sync the directory of a volume"),
            }
        }
        names
    }

    pub(super) fn sync_directory(&self, name: &VolumeName) -> io::Result<()> {
        for directory in self.path(name.as_str()).ancestors().take(3) {
            File::open(directory)?.sync_all()?;
        }
        Ok(())
    }
}
