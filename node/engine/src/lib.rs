//! Drives the cluster core, and carries out its plan on this machine with containers, images, volumes and networks.
//!
//! The modules form layers, and a module imports only from the layers below it. `tests/architecture` has their order.

#![allow(unreachable_pub, reason = "`pub` marks the items that a module offers to the other modules")]

pub mod clock;
pub mod container;
pub mod diagnostics;
pub mod driver;
pub mod events;
pub mod executor;
pub mod https;
pub mod images;
pub mod log_archive;
pub mod monitoring;
pub mod network;
pub mod relocation;
pub mod retention;
pub mod standalone;
pub mod store;
pub mod tasks;
pub mod telemetry;
pub mod testing;
pub mod volumes;
