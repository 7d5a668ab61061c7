//! Docker's engine endpoints: containers, volumes, events and system information.

pub(crate) mod archive;
pub(crate) mod attach;
pub(crate) mod commit;
pub(crate) mod containers;
pub(crate) mod disk;
pub(crate) mod endpoints;
pub(crate) mod events;
pub(crate) mod exec;
pub mod logs;
pub(crate) mod standalone;
pub(crate) mod system;
pub mod volumes;

use std::sync::Arc;

use shoal_engine::events::Events;
use shoal_engine::executor::health::HealthStates;
use shoal_engine::standalone::Standalone;
use shoal_images::ImageStore;
use shoal_operations::cluster::ClusterAccess;

use containers::SettingsCache;
use exec::Instances;

/// The containers of tasks and the standalone containers. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ContainerAccess {
    pub(crate) cluster: ClusterAccess,
    /// The containers that belong to no service.
    pub(crate) standalone: Arc<Standalone>,
    /// Health check results of this node's tasks.
    pub(crate) health: Arc<HealthStates>,
    pub(crate) task_settings: Arc<SettingsCache>,
    /// The `docker exec` commands that clients created through this node.
    pub(crate) execs: Arc<Instances>,
    pub(crate) images: Arc<ImageStore>,
    /// Recent events, for `docker events`.
    pub(crate) events: Arc<Events>,
}
