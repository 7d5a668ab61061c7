//! The endpoints that show the state of the cluster to people and to monitoring systems.

pub(crate) mod alerts;
pub(crate) mod audit;
pub(crate) mod canary;
pub(crate) mod dashboard;
pub(crate) mod firewall;
pub(crate) mod metrics;
pub(crate) mod problems;
pub(crate) mod requests;
pub(crate) mod resources;

use shoal_engine::monitoring::MemberSources;
use shoal_operations::monitoring::MonitoringAccess;

use crate::http::error::ApiError;

/// Returns the sources that only a running member has.
fn member_sources(node: &MonitoringAccess) -> Result<&MemberSources, ApiError> {
    node.monitoring.member.as_ref().ok_or_else(|| ApiError::not_member(&node.cluster))
}
