//! Small wrappers around the operating system.

pub(crate) mod error_chain;
pub(crate) mod host;
pub(crate) mod random;
pub(crate) mod sockets;
