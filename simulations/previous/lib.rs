//! The unchanged core of the previous release, which the simulator runs next to the current core.
//!
//! `build.rs` extracts its source. See `docs/internals/testing.md#released-versions`.

#![no_std]

#[cfg(feature = "source")]
include!(concat!(env!("OUT_DIR"), "/cluster/src/included.rs"));
