//! May a slot start a task, and what does it wait for otherwise?
//!
//! These functions only read, and return their decisions.

pub(super) mod wait;
