//! Derives names, states and explanations from the views.
//!
//! Responses, problems and events share these functions, so that they all describe an object in the same words.

pub mod advice;
pub mod attempts;
pub mod ca;
pub mod conditions;
pub mod evidence;
pub mod failover;
pub mod homes;
pub mod jobs;
pub mod managers;
pub mod names;
pub mod pending;
pub mod plugins;
pub mod ports;
pub mod receivers;
pub mod rollouts;
pub mod schedules;
pub mod stops;
pub mod tasks;
pub mod ties;
pub mod upgrade;
pub mod waits;
pub mod workers;
