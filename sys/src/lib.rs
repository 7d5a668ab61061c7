//! Small wrappers around the operating system, the supervision of background loops, and the threads of read requests.

pub mod cpu;
pub mod error_chain;
pub mod file;
pub mod host;
pub mod host_path;
pub mod lines;
pub mod random;
pub mod readers;
pub mod sockets;
pub mod supervisor;
