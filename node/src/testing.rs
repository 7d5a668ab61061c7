//! Fixtures shared by the tests of this crate.

pub(crate) mod archive;
pub(crate) mod cluster;
pub(crate) mod corrupt;

pub(crate) use cluster::views;
