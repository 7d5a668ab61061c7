//! The unchanged core of a past release, which the simulator runs next to the current core.
//!
//! Each subfolder is a crate for one release. `build.rs` extracts the source from the commit in the crate's name. See
//! `docs/internals/testing.md`.

#![no_std]

#[cfg(feature = "source")]
include!(concat!(env!("OUT_DIR"), "/cluster/src/included.rs"));
