//! Small wrappers around the operating system, and the supervision of background loops.

pub mod error_chain;
pub mod file;
pub mod host;
pub mod host_path;
pub mod random;
pub mod sockets;
pub mod supervisor;
