//! Converts service specs between Docker's format and shoal's.
//!
//! Supported fields are converted in both directions. An unsupported field is accepted if it has the value that the
//! Docker CLI sends by default. Any other value returns an error that names the feature.

mod accept;
mod answer;
mod container;
mod defaults;
mod driver;
mod generic;
mod health;
mod ineffective;
mod log;
mod mode;
mod mount;
mod place;
mod profiles;
mod refuse;
mod rolling;
mod show;
mod switches;
mod templates;
#[cfg(test)]
pub(crate) mod tests;
mod uses;
mod verbatim;
mod volume_names;
mod warnings;

pub(crate) use accept::{accept, accept_ahead, validate};
pub use accept::{accept_outline, validate_offline};
pub(crate) use answer::{answer, answer_each};
pub(crate) use defaults::hide_defaults;
pub(crate) use driver::{accept_driver, names_plugin};
pub(crate) use generic::of_node as generic_resources_of;
pub(crate) use ineffective::check_effects;
pub(crate) use mode::word as mode_word;
pub(crate) use mount::{share_options, show_share};
pub(crate) use show::{show, show_spec_of_task};
pub(crate) use templates::check_placeholders;
pub(crate) use uses::{KnownObjects, show_port, with_network_ids};
pub(crate) use warnings::{label_warnings, without_effect};

/// Docker's durations are in nanoseconds and shoal's are in milliseconds.
const NS_PER_MS: i64 = 1_000_000;
