//! The shoal daemon: one node of a cluster, including all code that has side effects.
//!
//! [`run`] starts a node from the flags of `shoal up` and runs it until it is stopped. The other exports are checks
//! and conversions that the command line shares with the daemon.
//!
//! The modules form layers, and a module only imports from the layers below it. From the bottom, they are `sys`,
//! `store`, `telemetry`, `events`, `identity`, `transport`, `driver`, `volumes`, `images`, `network`, `executor`,
//! `tasks`, `standalone`, `diagnostics`, `monitoring`, `https`, `api` and `daemon`.

#![allow(unreachable_pub, reason = "`pub` marks the items that a module offers to the other modules")]

mod api;
mod daemon;
mod diagnostics;
mod driver;
mod events;
mod executor;
mod https;
mod identity;
mod images;
mod monitoring;
mod network;
mod standalone;
mod store;
mod sys;
mod tasks;
mod telemetry;
#[cfg(test)]
mod testing;
mod transport;
mod volumes;

pub use api::{accept_outline, validate_offline};
pub use daemon::{UpArgs, check_port, prepare, run, token_to_join};
pub use network::ports::{FINISHER, finisher_main};
pub use shoal_proxy::process as https_proxy;
pub use sys::host::{apparmor_advice, selinux_advice};
