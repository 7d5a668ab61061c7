//! The shared parts of `node add`, `node reboot` and `upgrade --to`, which change machines through SSH.

pub(super) mod discovery;
pub(super) mod health;
pub(super) mod package;
pub(super) mod script;
