//! The daemon: one node of a shoal, and all of it that touches the world.
//!
//! Input: the flags of `shoal up`. Output: a node that runs until it is stopped. What else is public is what the
//! command line shares with it: the answers of the API, its checks, and how numbers, times and files are read.

#![allow(unreachable_pub, reason = "in a program, `pub` marks what a module offers to the others")]

mod api;
mod daemon;
mod diagnostics;
mod driver;
mod executor;
mod identity;
mod images;
mod network;
mod store;
mod sys;
mod tasks;
mod telemetry;
#[cfg(test)]
mod testing;
mod transport;
mod volumes;

pub use api::{accept_outline, check_alone, of_models};
pub use daemon::{UpArgs, check_port, prepare, run, token_to_join};
pub use executor::{DEVICES, USERNS};
pub use sys::host::{apparmor_advice, selinux_advice};
