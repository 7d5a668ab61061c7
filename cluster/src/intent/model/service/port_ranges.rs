//! Stores long lists of published ports as ranges.
//!
//! The base of a spec holds the first [`BASE_PORTS_MAX`] ports, which is all that earlier releases accept. An
//! extension field holds the others.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::network::{Outside, Port};
use super::{Service, ServiceSpec};
use crate::limits::{BASE_PORTS_MAX, NAME_BYTES_MAX, PORTS_MAX};
use crate::wire::extension::{Field, encode_field};
use crate::wire::{self, WireError};

/// Consecutive published ports that differ only in their numbers.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct PortRange {
    pub(super) first: Port,
    /// The number of ports after the first.
    more: u16,
    /// Whether the target port increases too. Otherwise all ports have the same target.
    targets_increase: bool,
}

impl PortRange {
    /// Returns the published and the target number at an offset, or `None` if one of them overflows.
    fn numbers(&self, offset: u16, targets_increase: bool) -> Option<(u16, u16)> {
        let published = if self.first.published == 0 { 0 } else { self.first.published.checked_add(offset)? };
        let target = if targets_increase { self.first.target.checked_add(offset)? } else { self.first.target };
        Some((published, target))
    }

    /// Adds a port if it continues the range.
    fn extend(&mut self, port: &Port) -> bool {
        let Some(offset) = self.more.checked_add(1) else { return false };
        let targets_increase = if self.more == 0 { port.target != self.first.target } else { self.targets_increase };
        let continues = (&port.name, port.protocol, port.mode)
            == (&self.first.name, self.first.protocol, self.first.mode)
            && self.numbers(offset, targets_increase) == Some((port.published, port.target));

        if continues {
            self.more = offset;
            self.targets_increase = targets_increase;
        }
        continues
    }
}

/// Returns the ports that do not fit into the base, as ranges.
pub(super) fn beyond_base(ports: &[Port]) -> Vec<PortRange> {
    let mut ranges: Vec<PortRange> = Vec::new();
    for port in ports.iter().skip(BASE_PORTS_MAX) {
        if !ranges.last_mut().is_some_and(|last| last.extend(port)) {
            ranges.push(PortRange { first: port.clone(), more: 0, targets_increase: false });
        }
    }
    ranges
}

pub(super) const FIELD: Field<ServiceSpec> = Field {
    number: 3,
    write: |spec| encode_field(7, &beyond_base(&spec.endpoint.ports)),
    read: |spec, bytes| {
        let ports = &mut spec.endpoint.ports;
        for range in wire::decode::<Vec<PortRange>>(bytes)? {
            let is_too_long = ports.len() + usize::from(range.more) >= PORTS_MAX;
            if is_too_long || range.first.name.len() > NAME_BYTES_MAX {
                return Err(WireError::Malformed);
            }

            for offset in 0..=range.more {
                let (published, target) = range.numbers(offset, range.targets_increase).ok_or(WireError::Malformed)?;
                ports.push(Port { published, target, ..range.first.clone() });
            }
        }
        Ok(None)
    },
};

/// Serde helpers for the ports in the base. Human-readable formats have all ports.
pub(super) mod base {
    use serde::de::Error;
    use serde::{Deserializer, Serializer};

    use super::{BASE_PORTS_MAX, Deserialize, Port, Serialize, Vec};

    pub(crate) fn serialize<S: Serializer>(ports: &[Port], serializer: S) -> Result<S::Ok, S::Error> {
        let count = if serializer.is_human_readable() { ports.len() } else { ports.len().min(BASE_PORTS_MAX) };
        ports[..count].serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Port>, D::Error> {
        let has_all = deserializer.is_human_readable();
        let ports = Vec::deserialize(deserializer)?;
        if has_all || ports.len() <= BASE_PORTS_MAX { Ok(ports) } else { Err(D::Error::custom("too many ports")) }
    }
}

impl Service {
    /// Returns the time at which the service published a port, in milliseconds since the Unix epoch.
    pub fn published_ms(&self, outside: Outside) -> u64 {
        // The times have the form that the last write has given them.
        let written = self.failed_update().map_or(&self.spec, |failed| &failed.spec);
        let added_ms = if written.endpoint.ports.len() > BASE_PORTS_MAX {
            self.ports_ms.range(..=outside).next_back().map(|(_, added_ms)| added_ms)
        } else {
            self.ports_ms.get(&outside)
        };
        added_ms.copied().unwrap_or(self.created_ms)
    }
}

/// Shortens the times of all ports of a long list to the ports at which the time changes. If there are too many
/// changes, the highest ports all count as published at the latest of their times.
pub(crate) fn time_steps(times: &BTreeMap<Outside, u64>) -> BTreeMap<Outside, u64> {
    let mut steps: Vec<(Outside, u64)> = Vec::new();
    for (outside, time_ms) in times {
        let is_full = steps.len() == BASE_PORTS_MAX;
        match steps.last_mut() {
            Some((_, last_ms)) if is_full || last_ms == time_ms => *last_ms = *time_ms.max(last_ms),
            _ => steps.push((*outside, *time_ms)),
        }
    }
    steps.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use alloc::string::String;

    use proptest::prelude::*;

    use super::*;
    use crate::intent::model::service::network::{Protocol, PublishMode};
    use crate::wire::extension::{self, Extensible};

    proptest! {
        #[test]
        fn ports_survive_encoding(
            runs in proptest::collection::vec((0_u16..3, 65_400_u16.., 1_u16..90, any::<[bool; 2]>()), 0..5),
        ) {
            let mut spec = crate::plan::tests::service(1, "web", 1, 1).spec;
            for (start, target, count, [targets_increase, is_udp]) in runs {
                spec.endpoint.ports.extend((0..count).map(|offset| Port {
                    name: String::new(),
                    protocol: if is_udp { Protocol::Udp } else { Protocol::Tcp },
                    target: target.saturating_add(offset * u16::from(targets_increase)),
                    published: start * (100 + offset),
                    mode: PublishMode::Ingress,
                }));
            }

            prop_assert_eq!(spec.format() == 7, spec.endpoint.ports.len() > BASE_PORTS_MAX);
            prop_assert_eq!(extension::decode(&extension::encode(&spec)), Ok((spec, None)));
        }
    }

    #[test]
    fn times_of_many_ports_stay_small() {
        let alternating = (1..=1_000).map(|number| ((Protocol::Tcp, number), u64::from(number % 2)));
        let steps = time_steps(&alternating.collect());
        assert_eq!(steps.len(), BASE_PORTS_MAX);
        assert_eq!(steps.last_key_value(), Some((&(Protocol::Tcp, 64), &1)));
    }
}
