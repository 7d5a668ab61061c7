//! Conflict-free replicated data types: dots, contexts, version vectors and multi-value registers.
//!
//! These types build on `Dot` and `VClock` from the `crdts` crate. That crate's `Map` is not used, because it loses
//! data when operations arrive out of order, its removals have no dot, and its encoding is not canonical. See
//! `docs/internals/replication.md#intent`.

mod dot;
mod register;
mod vector;

pub use dot::{Actor, Context, Dot};
pub use register::{Joined, Register, Version, VersionError};
pub use vector::Vector;
