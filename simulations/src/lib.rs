//! Deterministic simulation of whole clusters: many real cores share one seed and one event queue.
//!
//! A run starts with a fault phase (the safety phase), whose steps are generated from the seed or read from a script.
//! Then all faults are healed. In the liveness phase that follows, every checker must pass within a time limit. The
//! same seed always produces the same trace hash. See `docs/internals/testing.md`.

pub mod checkers;
mod clock;
mod containers;
mod daemon;
mod disk;
pub mod dissemination;
mod files;
pub mod incidents;
pub mod membership;
pub mod nat;
mod network;
mod node;
pub mod options;
pub mod page;
mod parallel;
mod progress;
mod released;
pub mod report;
pub mod run;
pub mod schedule;
pub mod script;
pub mod sequences;
pub mod shrink;
mod signer;
mod state_journal;
pub mod step;
pub mod steps;
pub mod summary;
mod trace;
pub mod what_if;
pub mod workers;
mod workload;
pub mod world;
