//! Lets one manager at a time create repositories.
//!
//! Two calls of `restic init` at the same time both succeed, and leave a key that does not open the repository.

use anyhow::anyhow;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_engine::tasks::StorageRequest;

use crate::cluster::ClusterAccess;
use crate::volumes::hold::Hold;
use crate::volumes::inventories::is_up;

/// Suspending the backups of a name is a lock that ends with its holder.
const LOCK: &str = "shoal.repositories";

/// The right to create repositories and their schedules. It ends when it is dropped.
pub(super) struct Turn {
    _lock: Hold,
}

impl Turn {
    /// Waits for the lock on the first manager that responds.
    pub(super) async fn take(cluster: &ClusterAccess) -> anyhow::Result<Self> {
        let views = cluster.views();
        let mut managers: Vec<_> = views.members.iter().map(|member| member.id).collect();
        managers.retain(|id| views.is_manager(id) && is_up(&views, id));
        managers.sort();

        let mut failure = anyhow!("no manager is up");
        for manager in managers {
            let locked = async {
                let request = StorageRequest::SuspendBackups([VolumeName::new(LOCK)?].into());
                let mut lock = Hold::begin(cluster, manager, request).await?;
                lock.stopped().await?;
                anyhow::Ok(Self { _lock: lock })
            };
            match locked.await {
                Ok(turn) => return Ok(turn),
                Err(error) => failure = error,
            }
        }
        Err(failure.context("cannot wait for the other managers"))
    }
}
