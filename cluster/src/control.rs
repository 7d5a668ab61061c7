//! The controllers that run after each input, and the handlers of operator commands.
//!
//! Each controller keeps its own state and borrows the [`Context`], which holds the replicated state and the outbox.
//! [`crate::Cluster`] owns the context and the controllers, and calls the controllers in a fixed order.

pub(crate) mod absence;
pub(crate) mod commands;
pub(crate) mod confirmation;
mod context;
pub(crate) mod finished;
pub(crate) mod forgetting;
pub(crate) mod members;
pub(crate) mod planning;
pub(crate) mod recovery;
pub(crate) mod removal;
pub(crate) mod rollouts;
pub(crate) mod salvage;
pub(crate) mod schedules;
pub(crate) mod stability;
pub(crate) mod standing;
pub(crate) mod tasks;
pub(crate) mod trust;
pub(crate) mod upgrade;
pub(crate) mod verdicts;
pub(crate) mod volumes;

pub(crate) use self::context::Context;
