//! Tests images from archive or registry to root file system. Valid images must arrive unchanged, and invalid images
//! must leave nothing behind.

#![allow(clippy::print_stdout, reason = "skipped tests print the reason")]
#![allow(clippy::unwrap_used, reason = "in a test, a panic with its location is the most useful message")]

mod archives;
mod layers;
mod mutations;
mod registry;
mod store;
mod support;
