//! Operations that span the cluster: volume moves, backups, drains, problem detection, alerts and events.
//!
//! This crate lies between the engine and the API server, and serves no HTTP. A handler parses a request, calls a
//! function of this crate, and formats the result. The modules form layers, which `tests/architecture` lists.

pub mod access;
pub mod alerts;
pub mod backups;
pub mod canary;
pub mod cluster;
pub mod describe;
pub mod drain;
pub mod events;
pub mod forecast;
pub mod membership;
pub mod monitoring;
pub mod problems;
pub mod progress;
pub mod status;
pub mod symptoms;
pub mod volumes;
