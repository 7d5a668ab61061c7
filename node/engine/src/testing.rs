//! Fixtures shared by the tests of this crate and the crates above it.

pub mod archive;
pub mod cluster;
pub mod tasks;

pub use cluster::views;
