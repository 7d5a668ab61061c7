//! Tests the commands that create, scale, update and roll back services.

pub(crate) mod bad_input;
pub(crate) mod commands;
pub(crate) mod identity;
pub(crate) mod updates;
