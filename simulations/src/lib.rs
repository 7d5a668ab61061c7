//! Deterministic simulation of whole shoals: N real cores in one world with one seed and one event queue.
//!
//! A run has a safety phase, in which steps drawn from the seed or written in a script are done, then the world heals,
//! then a liveness phase, in which everything must become right within a bound. The same seed always gives the same
//! trace hash. See `docs/testing.md`.

#![cfg_attr(not(feature = "command"), allow(dead_code, unused_imports, reason = "a drill uses a part of the world"))]

pub mod checkers;
mod clock;
mod containers;
mod daemon;
mod disk;
#[cfg(feature = "command")]
pub mod dissemination;
pub mod drill;
#[cfg(feature = "command")]
pub mod membership;
mod network;
mod node;
pub mod options;
#[cfg(feature = "command")]
pub mod page;
mod parallel;
#[cfg(feature = "command")]
mod progress;
mod released;
#[cfg(feature = "command")]
pub mod report;
#[cfg(feature = "command")]
pub mod run;
#[cfg(feature = "command")]
pub mod schedule;
#[cfg(feature = "command")]
pub mod script;
#[cfg(feature = "command")]
pub mod shrink;
pub mod step;
pub mod steps;
#[cfg(feature = "command")]
pub mod summary;
mod trace;
#[cfg(feature = "command")]
pub mod workers;
mod workload;
pub mod world;
