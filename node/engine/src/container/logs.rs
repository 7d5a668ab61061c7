//! Implements Docker's log drivers on top of the log files that each container's shim writes.
//!
//! For `syslog` and `journald`, the daemon reads those files and forwards the lines, so a server can never block a
//! task. See `docs/guides/containers.md#logging`.

mod context;
mod destination;
mod forward;
mod journald;
mod options;
mod syslog;

pub use context::LogContext;
pub use forward::Forwarders;
pub use options::{DRIVERS, JSON_FILE, LogOptions, take_limits};
