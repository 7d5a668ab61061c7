//! The endpoints under `/shoal/`, which have no equivalent in Docker.

pub(crate) mod backup;
pub mod ca;
pub(crate) mod certificates;
pub(crate) mod conflicts;
pub(crate) mod doctor;
pub(crate) mod drain;
pub(crate) mod failover;
mod health;
pub(crate) mod plan;
pub(crate) mod port_forward;
mod privileges;
pub(crate) mod status;
pub(crate) mod tokens;
pub(crate) mod validate;
