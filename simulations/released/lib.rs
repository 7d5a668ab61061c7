//! The unchanged core of a past release, which the simulator runs next to the current core.
//!
//! Each subfolder is a crate for one release. `build.rs` extracts the source of the release in the crate's name. See
//! `docs/internals/testing.md`.

#![no_std]

#[cfg(feature = "source")]
include!(concat!(env!("OUT_DIR"), "/cluster/src/included.rs"));
