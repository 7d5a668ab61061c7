//! Must a task stop, and why? These functions only read, and return their decisions.
//!
//! Four parts name further tasks, because they know the reason: the guard, the held volumes, and the checks for room
//! and for exclusive resources.

pub(super) mod handover;
pub(super) mod outdated;
pub(super) mod surplus;
pub(super) mod unwanted;
pub(super) mod withdrawn;
