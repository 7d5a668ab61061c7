//! Checkers for the cluster's promises.
//!
//! The checkers in [`ALL`] describe a healed world and are polled until they pass. The other checkers run on every
//! relevant event, with or without faults.

mod addresses;
mod agreement;
pub mod assertions;
mod constraints;
pub(crate) mod contents;
pub(crate) mod copies;
mod detection;
mod drained;
pub(crate) mod drift;
mod durability;
pub(crate) mod exceptions;
pub(crate) mod fenced;
mod followed;
pub(crate) mod forecast;
mod forged;
pub(crate) mod jobs;
pub(crate) mod kept;
mod names;
mod objects;
pub(crate) mod outcomes;
pub(crate) mod outsiders;
pub(crate) mod over;
pub(crate) mod overruled;
pub(crate) mod rebalancing;
mod relay;
pub(crate) mod removed;
pub(crate) mod replicas;
pub(crate) mod rollouts;
mod room;
pub(crate) mod schedules;
pub(crate) mod start_failures;
mod stranded;
pub(crate) mod survivor;
mod tombstones;
mod trials;
mod trust;
pub(crate) mod upgraded;
pub(crate) mod virtual_services;
pub(crate) mod volumes;
pub(crate) mod watch;
mod witnessed;
mod writers;

use crate::world::World;

pub(crate) use addresses::{SharedAddresses, shared_addresses};
pub(crate) use detection::unnoticed;
pub(crate) use names::{fresh, stale};
pub(crate) use tombstones::kept;

/// A checker's name, and a function that returns the violation it finds.
type Checker = (&'static str, fn(&mut World) -> Result<(), String>);

/// The checkers of a healed world, with the cheap checkers first.
const ALL: [Checker; 23] = [
    ("agreement", agreement::check),
    ("rebalancing", rebalancing::check),
    ("forged", forged::check),
    ("relay", relay::check),
    ("objects", objects::check),
    ("rollouts", rollouts::check),
    ("jobs", jobs::check),
    ("schedules", schedules::check),
    ("replicas", replicas::check),
    ("start_failures", start_failures::check),
    ("drained", drained::check),
    ("constraints", constraints::check),
    ("room", room::check),
    ("stranded", stranded::check),
    ("volumes", volumes::check),
    ("contents", contents::check),
    ("names", names::check),
    ("addresses", addresses::check),
    ("virtual_services", virtual_services::check),
    ("durability", durability::check),
    ("overruled", overruled::check),
    ("followed", followed::check),
    ("trust", trust::check),
];

/// Returns the first current violation, without running the checkers after it.
pub(crate) fn first_violation(world: &mut World) -> Option<String> {
    if let Some(what) = world.ledger.violations.first() {
        return Some(what.clone());
    }
    ALL.into_iter().find_map(|(name, check)| check(world).err().map(|what| format!("{name}: {what}")))
}

/// Returns all current violations.
pub(crate) fn violations(world: &mut World) -> Vec<String> {
    let mut found = world.ledger.violations.clone();
    for (name, check) in ALL {
        if let Err(what) = check(world) {
            found.push(format!("{name}: {what}"));
        }
    }
    found
}
