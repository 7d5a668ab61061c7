//! Tests single tasks: their options, health checks, exits and streams.

pub(crate) mod exits;
pub(crate) mod health;
pub(crate) mod options;
pub(crate) mod runtime;
pub(crate) mod streams;
