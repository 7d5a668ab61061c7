//! The endpoints that show the state of the cluster to people and to monitoring systems.

pub(crate) mod alerts;
pub(crate) mod audit;
pub(crate) mod dashboard;
pub(crate) mod metrics;
pub(crate) mod problems;
pub(crate) mod resources;
