//! Reaches nodes on other machines through the system's `ssh`. See `docs/guides/remote.md`.

pub mod contexts;
mod failover;
pub mod host;
pub mod multiplex;
pub mod session;
pub mod ssh;
pub mod standing;
pub mod target;
