//! Gives access to the parts of this node that report metrics and warnings.

use std::sync::Arc;

use shoal_engine::https::Https;
use shoal_engine::monitoring::Monitoring;
use shoal_engine::network::ports::Ports;
use shoal_mesh::transport::duplicates::DuplicateNodes;

use crate::cluster::ClusterAccess;

/// The sources of this node's metrics, warnings and audit log. Cheap to clone.
#[derive(Clone)]
pub struct MonitoringAccess {
    pub cluster: ClusterAccess,
    /// The audit log, and the sources of metrics and resource usage.
    pub monitoring: Arc<Monitoring>,
    /// Node identities that are in use on two machines.
    pub copies: Arc<DuplicateNodes>,
    /// The published ports of this node.
    pub ports: Arc<Ports>,
    pub https: Https,
}
