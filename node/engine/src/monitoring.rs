//! Collects the data that is not replicated but that operators want to see from any node: the audit log, resource
//! usage and counters.

pub mod audit;
pub mod containers;
pub mod objects;
pub mod paths;
pub mod queries;
pub mod release;
pub mod requests;
pub mod resources;
pub mod task_counts;
pub mod traffic;

use std::sync::{Arc, Weak};

use shoal_containers::Runtime;
use shoal_dns::DnsServer;
use shoal_mesh::transport::Transport;
use shoal_overlay::Overlay;

use audit::AuditLog;
use queries::Queries;
use release::TaskUsers;
use task_counts::TaskCounts;

/// The parts of this module that the API uses.
pub struct Monitoring {
    pub audit: Arc<AuditLog>,
    /// `None` while the node is locked or not in a cluster.
    pub member: Option<MemberSources>,
}

/// The sources that only a running cluster member has.
pub struct MemberSources {
    pub queries: Queries,
    pub runtime: Runtime,
    pub overlay: Weak<Overlay>,
    pub transport: Transport,
    pub dns: Arc<DnsServer>,
    pub task_counts: Arc<TaskCounts>,
    pub task_users: Arc<TaskUsers>,
}
