//! Inspects, transfers and moves the volumes of any node.

pub mod anonymous;
pub(crate) mod hold;
pub mod homes;
pub mod import;
pub mod inventories;
pub mod move_check;
mod move_plan;
pub mod place;
pub mod relocate;
pub mod transfer;

use std::sync::Arc;

use shoal_engine::events::Events;
use shoal_engine::volumes::Volumes;

use crate::cluster::ClusterAccess;

/// The cluster's volumes and this node's copies. Cheap to clone.
#[derive(Clone)]
pub struct VolumeAccess {
    pub cluster: ClusterAccess,
    pub volumes: Arc<Volumes>,
    /// Recent events, for `docker events`.
    pub events: Arc<Events>,
}
