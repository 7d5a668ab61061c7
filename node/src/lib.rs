//! The shoal daemon, which assembles a node from the crates in this folder and supervises it.
//!
//! [`run`] starts a node from the flags of `shoal up` and runs it until it is stopped. The other exports are checks
//! and conversions that the command line shares with the daemon.

#![allow(unreachable_pub, reason = "`pub` marks the items that a module offers to the other modules")]

mod daemon;

pub use daemon::{EarlierRelease, UpArgs, check_port, prepare, run, token_to_join};
pub use shoal_engine::diagnostics::host::limitations;
pub use shoal_engine::network::ports::{FINISHER, finisher_main};
pub use shoal_proxy::process as https_proxy;
pub use shoal_server::{accept_outline, validate_offline};
pub use shoal_sys::host::{apparmor_advice, lock_program_in_memory, selinux_advice};
