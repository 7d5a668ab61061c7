//! Fixtures shared by the tests of this crate and the crates above it.
//!
//! Every build compiles them, and the linker leaves them out of the binary. A cargo feature would make `cargo test`
//! compile this crate and all crates above it a second time.

pub mod archive;
pub mod cluster;
pub mod tasks;

pub use cluster::views;
