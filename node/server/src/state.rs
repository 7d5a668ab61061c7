//! The complete state of the API, which the daemon builds and the router holds.
//!
//! Handlers never see it. They extract one of the components below, for example with `State<VolumeAccess>`.

use std::sync::Arc;

use axum::extract::FromRef;
use shoal_engine::driver::view_throttle::ViewRefresh;
use shoal_engine::events::Events;
use shoal_engine::executor::health::HealthStates;
use shoal_engine::https::Https;
use shoal_engine::images::sources::Sources;
use shoal_engine::monitoring::Monitoring;
use shoal_engine::network::ports::Ports;
use shoal_engine::standalone::Standalone;
use shoal_engine::volumes::Volumes;
use shoal_images::ImageStore;
use shoal_mesh::transport::duplicates::DuplicateNodes;
use shoal_operations::backups::BackupAccess;
use shoal_operations::cluster::ClusterAccess;
use shoal_operations::monitoring::MonitoringAccess;
use shoal_operations::volumes::VolumeAccess;
use tokio::sync::Notify;

use crate::engine::ContainerAccess;
use crate::engine::containers::SettingsCache;
use crate::engine::exec::Instances;
use crate::images::ImageAccess;
use crate::networks::NetworkAccess;

/// The parts of the node that the API uses. Cheap to clone.
#[derive(Clone)]
pub struct ApiState {
    pub cluster: ClusterAccess,
    /// Brings the views up to date if their computation was postponed.
    pub view_refresh: ViewRefresh,
    pub health: Arc<HealthStates>,
    pub volumes: Arc<Volumes>,
    pub images: Arc<ImageStore>,
    pub images_changed: Arc<Notify>,
    pub sources: Arc<dyn Sources>,
    pub standalone: Arc<Standalone>,
    pub task_settings: Arc<SettingsCache>,
    pub execs: Arc<Instances>,
    pub events: Arc<Events>,
    pub copies: Arc<DuplicateNodes>,
    pub ports: Arc<Ports>,
    pub https: Https,
    pub monitoring: Arc<Monitoring>,
}

impl FromRef<ApiState> for ClusterAccess {
    fn from_ref(state: &ApiState) -> Self {
        state.cluster.clone()
    }
}

impl FromRef<ApiState> for Arc<Events> {
    fn from_ref(state: &ApiState) -> Self {
        Arc::clone(&state.events)
    }
}

impl FromRef<ApiState> for ImageAccess {
    fn from_ref(state: &ApiState) -> Self {
        Self {
            cluster: state.cluster.clone(),
            images: Arc::clone(&state.images),
            images_changed: Arc::clone(&state.images_changed),
            sources: Arc::clone(&state.sources),
            standalone: Arc::clone(&state.standalone),
            events: Arc::clone(&state.events),
        }
    }
}

impl FromRef<ApiState> for ContainerAccess {
    fn from_ref(state: &ApiState) -> Self {
        Self {
            cluster: state.cluster.clone(),
            standalone: Arc::clone(&state.standalone),
            health: Arc::clone(&state.health),
            task_settings: Arc::clone(&state.task_settings),
            execs: Arc::clone(&state.execs),
            images: Arc::clone(&state.images),
            events: Arc::clone(&state.events),
        }
    }
}

impl FromRef<ApiState> for NetworkAccess {
    fn from_ref(state: &ApiState) -> Self {
        Self {
            cluster: state.cluster.clone(),
            standalone: Arc::clone(&state.standalone),
            events: Arc::clone(&state.events),
        }
    }
}

impl FromRef<ApiState> for VolumeAccess {
    fn from_ref(state: &ApiState) -> Self {
        Self { cluster: state.cluster.clone(), volumes: Arc::clone(&state.volumes), events: Arc::clone(&state.events) }
    }
}

impl FromRef<ApiState> for MonitoringAccess {
    fn from_ref(state: &ApiState) -> Self {
        state.monitoring_access()
    }
}

impl FromRef<ApiState> for BackupAccess {
    fn from_ref(state: &ApiState) -> Self {
        state.backup_access()
    }
}

impl ApiState {
    pub fn backup_access(&self) -> BackupAccess {
        BackupAccess {
            volumes: VolumeAccess::from_ref(self),
            images: Arc::clone(&self.images),
            images_changed: Arc::clone(&self.images_changed),
            sources: Arc::clone(&self.sources),
        }
    }

    pub fn monitoring_access(&self) -> MonitoringAccess {
        MonitoringAccess {
            cluster: self.cluster.clone(),
            monitoring: Arc::clone(&self.monitoring),
            copies: Arc::clone(&self.copies),
            ports: Arc::clone(&self.ports),
            https: self.https.clone(),
        }
    }
}
