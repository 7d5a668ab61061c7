//! Specs: Docker's `ServiceSpec` to and from shoal's.
//!
//! What shoal has is carried over in both directions. What shoal does not have is refused by its name when it says
//! something, and accepted when it is what Docker's client sends for an option that was not given.

mod accept;
mod answer;
mod container;
mod health;
mod mode;
mod mount;
mod place;
mod refuse;
mod rolling;
mod show;
mod spelling;
#[cfg(test)]
mod tests;
mod uses;
mod verbatim;

pub(crate) use accept::{AcceptError, accept};
pub use accept::{accept_outline, check_alone};
pub(crate) use answer::{answer, answer_each, check_whole};
pub(crate) use mode::word as mode_word;
pub(crate) use mount::{share_options, show_share};
pub(crate) use place::without_effect;
pub(crate) use show::{image_text, show, show_template_of};
pub use spelling::of_models;
pub(crate) use uses::{Known, show_port, with_network_ids};

/// Nanoseconds in a millisecond: Docker's durations and shoal's.
const NS_PER_MS: i64 = 1_000_000;
