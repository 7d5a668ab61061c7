//! Small wrappers around the operating system.

pub mod error_chain;
pub mod file;
pub mod host;
pub mod random;
pub mod sockets;
