//! The daemon: one node of a shoal, and all of it that touches the world.
//!
//! Input: the flags of `shoal up`. Output: a node that runs until it is stopped. What else is public is what the
//! command line shares with it: the answers of the API, its checks, and how numbers, times and files are read.

#![allow(unreachable_pub, reason = "in a program, `pub` marks what a module offers to the others")]

mod api;
mod blobs;
mod commands;
mod copies;
mod doctor;
mod driver;
mod error_chain;
mod executor;
mod extra_hosts;
mod fronts;
mod host;
mod identity;
mod images;
mod lease;
mod lock;
mod pace;
mod policy;
mod ports;
mod random;
mod reconcile;
mod store;
mod tasks;
mod telemetry;
pub mod text;
pub mod timestamp;
mod transport;
mod troubles;
mod unfinished;
pub mod units;
mod up;
mod usage;
mod volumes;

pub use api::ca::{Ca, Holder, Rotation};
pub use api::logs::NOTE_LABEL;
pub use api::rollouts::ServiceVersion;
pub use api::volumes::{PlaceVolume, ShownVolume, VolumeList};
pub use api::{API_VERSION, SOCKET, accept_outline, check_alone, of_models, read_model, status};
pub use executor::{DEVICES, USERNS};
pub use extra_hosts::parse_address;
pub use host::{apparmor_advice, selinux_advice};
pub use up::{UpArgs, check_port, prepare, run, token_to_join};

#[cfg(test)]
mod harm;
