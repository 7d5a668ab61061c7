//! The endpoints under `/shoal/`, which have no equivalent in Docker.

pub(crate) mod backups;
pub mod ca;
pub mod certificates;
pub mod doctor;
pub(crate) mod failover;
pub(crate) mod grants;
mod health;
pub(crate) mod host_path;
pub(crate) mod node_backup;
pub mod plan;
pub(crate) mod port_forward;
mod privileges;
pub(crate) mod progress;
pub(crate) mod state;
pub mod status;
pub mod tokens;
pub(crate) mod validate;
pub(crate) mod why;
