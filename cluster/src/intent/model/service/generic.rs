//! Generic resources, such as GPUs or licences, which nodes declare and tasks reserve.
//!
//! A node announces each kind as an engine label, because older releases forward labels but no new member fields. See
//! `docs/internals/engine.md#host-ports-and-generic-resources`.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::fmt;

use serde::{Deserialize, Serialize};

use super::SpecError;
use super::devices::{DeviceName, GPU, vendor_in, vendor_of};
use crate::limits::{CONTAINER_OPTIONS_MAX, NAME_BYTES_MAX};

/// The prefix of the engine labels that announce resources. The kind follows it.
pub const LABEL_PREFIX: &str = "shoal.resource.";

/// The number of units of each kind that a task reserves.
pub type Reservations = BTreeMap<String, u64>;
/// The units of each kind that a node has, or that a task was given.
pub type Supplies = BTreeMap<String, Supply>;

/// Some units of one kind of resource.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Supply {
    /// Interchangeable units, which are only counted.
    Discrete(u64),
    /// Units with distinct names.
    Named(Vec<String>),
}

impl Supply {
    /// Parses a count, or a comma-separated list of names.
    pub fn parse(text: &str) -> Self {
        if let Ok(count) = text.parse() {
            return Self::Discrete(count);
        }

        let mut names: Vec<String> = Vec::new();
        for name in text.split(',') {
            if !name.is_empty() && !names.iter().any(|known| known == name) {
                names.push(name.to_string());
            }
        }
        Self::Named(names)
    }

    /// Returns a node's units of one kind, given its engine labels.
    pub fn of_node(labels: &BTreeMap<String, String>, kind: &str) -> Option<Self> {
        match vendor_in(kind) {
            Some(vendor) => Self::of_node(labels, GPU).map(|gpus| gpus.of_vendor(vendor)),
            None => labels.get(&format!("{LABEL_PREFIX}{kind}")).map(|text| Self::parse(text)),
        }
    }

    /// Removes the CDI devices of other vendors. Units without a CDI name may be of any vendor.
    pub(crate) fn of_vendor(mut self, vendor: &str) -> Self {
        if let Self::Named(names) = &mut self {
            names.retain(|name| DeviceName::parse(name).is_none_or(|device| vendor_of(&device.kind) == vendor));
        }
        self
    }

    pub fn count(&self) -> u64 {
        match self {
            Self::Discrete(count) => *count,
            Self::Named(names) => names.len() as u64,
        }
    }

    /// Removes the units that a task holds.
    pub(crate) fn remove(&mut self, held: &Self) {
        match (self, held) {
            (Self::Discrete(count), _) => *count = count.saturating_sub(held.count()),
            (Self::Named(names), Self::Named(held)) => names.retain(|name| !held.contains(name)),
            // The task started before the node gave names to these units.
            (Self::Named(names), Self::Discrete(count)) => {
                names.truncate(names.len().saturating_sub(usize::try_from(*count).unwrap_or(usize::MAX)));
            }
        }
    }

    /// Returns the first `count` units, or `None` if there are fewer.
    pub(crate) fn first(&self, count: u64) -> Option<Self> {
        match self {
            Self::Discrete(available) => (count <= *available).then_some(Self::Discrete(count)),
            Self::Named(names) => Some(Self::Named(names.get(..usize::try_from(count).ok()?)?.to_vec())),
        }
    }
}

/// Formats the units as [`Supply::parse`] reads them, which is also the value of a task's environment variable.
impl fmt::Display for Supply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Discrete(count) => write!(f, "{count}"),
            Self::Named(names) => f.write_str(&names.join(",")),
        }
    }
}

/// Returns all resources that a node announces in its engine labels.
pub fn declared(labels: &BTreeMap<String, String>) -> Supplies {
    let kinds = labels.iter().filter_map(|(key, value)| Some((key.strip_prefix(LABEL_PREFIX)?, value)));
    kinds.map(|(kind, value)| (kind.to_string(), Supply::parse(value))).collect()
}

/// Validates the name of a kind, which becomes part of the name of an environment variable.
pub fn check_kind(kind: &str) -> Result<(), String> {
    let is_allowed = |byte: u8| byte.is_ascii_graphic() && byte != b'=' && byte != b',';
    if (1..=NAME_BYTES_MAX).contains(&kind.len()) && kind.bytes().all(is_allowed) {
        return Ok(());
    }
    Err(format!("the kind must have 1 to {NAME_BYTES_MAX} printable characters, without spaces, \"=\" and \",\""))
}

pub(super) fn check(reservations: &Reservations) -> Result<(), SpecError> {
    let invalid = |reason| SpecError::Option { what: "generic resource", reason };
    if reservations.len() > CONTAINER_OPTIONS_MAX {
        return Err(invalid(format!("too many kinds; a service may reserve at most {CONTAINER_OPTIONS_MAX}")));
    }
    reservations.keys().try_for_each(|kind| check_kind(kind).map_err(invalid))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn held_units_are_not_available() {
        let mut named = Supply::parse("a,b,a,c");
        named.remove(&Supply::parse("b"));
        assert_eq!(named.first(2).unwrap().to_string(), "a,c");
        assert_eq!(named.first(3), None);

        let mut discrete = Supply::parse("5");
        discrete.remove(&Supply::Discrete(2));
        assert_eq!((discrete.first(3), discrete.first(4)), (Some(Supply::Discrete(3)), None));
    }
}
