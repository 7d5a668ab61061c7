//! The ports on which tasks listen, and the addresses of each node's host.
//!
//! DNS and load balancing use both, but the plan does not. See `docs/internals/network.md#address-families`.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::Reports;
use super::item::{Item, ItemKey};
use crate::address::Protocol;
use crate::id::TaskId;
use crate::limits::{HOST_ADDRESSES_MAX, LISTENERS_PER_TASK_MAX, LISTENING_TASKS_MAX};
use crate::wire;

/// A set of address families.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Families {
    pub v4: bool,
    pub v6: bool,
}

impl Families {
    pub const NONE: Self = Self { v4: false, v6: false };
    pub const V4: Self = Self { v4: true, v6: false };
    pub const V6: Self = Self { v4: false, v6: true };
    pub const BOTH: Self = Self { v4: true, v6: true };

    pub fn union(self, other: Self) -> Self {
        Self { v4: self.v4 || other.v4, v6: self.v6 || other.v6 }
    }

    pub fn intersection(self, other: Self) -> Self {
        Self { v4: self.v4 && other.v4, v6: self.v6 && other.v6 }
    }

    /// Returns `true` if the set contains the family of `address`.
    pub fn contains(self, address: IpAddr) -> bool {
        if address.is_ipv4() { self.v4 } else { self.v6 }
    }
}

/// A port on which a task accepts clients from outside its network namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Listener {
    pub protocol: Protocol,
    pub port: u16,
    pub families: Families,
}

/// All ports on which one task listens. Cloning is cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Ports", into = "Ports")]
pub struct Listeners(Arc<Ports>);

type Ports = BTreeMap<(u16, Protocol), Families>;

impl From<Ports> for Listeners {
    fn from(ports: Ports) -> Self {
        Self(Arc::new(ports))
    }
}

impl From<Listeners> for Ports {
    fn from(listeners: Listeners) -> Self {
        Arc::unwrap_or_clone(listeners.0)
    }
}

impl Listeners {
    /// Returns the families on which the task accepts clients at this port. The set is empty if nothing is known to
    /// listen there.
    pub fn families(&self, protocol: Protocol, port: u16) -> Families {
        self.0.get(&(port, protocol)).copied().unwrap_or_default()
    }

    /// Returns `true` if the task accepts clients at this port, or has too many ports to tell.
    pub fn serves(&self, (protocol, port): (Protocol, u16)) -> bool {
        self.families(protocol, port) != Families::NONE || self.len() >= LISTENERS_PER_TASK_MAX
    }

    /// Returns the listeners in order of port.
    pub fn iter(&self) -> impl Iterator<Item = Listener> + Clone {
        self.0.iter().map(|(&(port, protocol), &families)| Listener { protocol, port, families })
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Merges the listeners of each port, and keeps the lowest [`LISTENERS_PER_TASK_MAX`] ports.
impl FromIterator<Listener> for Listeners {
    fn from_iter<T: IntoIterator<Item = Listener>>(listeners: T) -> Self {
        let mut ports = Ports::new();
        for listener in listeners.into_iter().filter(|listener| listener.families != Families::NONE) {
            let families = ports.entry((listener.port, listener.protocol)).or_default();
            *families = families.union(listener.families);

            if ports.len() > LISTENERS_PER_TASK_MAX {
                ports.pop_last();
            }
        }
        ports.into()
    }
}

impl Reports {
    /// Replaces the listeners of this node's tasks. Each task is a separate item, so only the differences are sent.
    pub fn report_listening(&mut self, listening: &BTreeMap<TaskId, Listeners>) {
        let own = self.own();
        let before = own.head();

        let gone: Vec<TaskId> = own.listening.keys().filter(|task| !listening.contains_key(task)).copied().collect();
        for task in gone {
            own.withdraw(&ItemKey::Listeners(task));
        }
        for (task, listeners) in listening.iter().take(LISTENING_TASKS_MAX) {
            if own.listening.get(task) != Some(listeners) {
                own.put(&Item::make(0, &ItemKey::Listeners(*task), Some(wire::encode(listeners))));
            }
        }

        if own.head() != before {
            self.changes += 1;
        }
    }

    /// Replaces the addresses of this node's host. Only the first [`HOST_ADDRESSES_MAX`] are reported.
    pub fn report_host_addresses(&mut self, mut addresses: Vec<IpAddr>) {
        addresses.truncate(HOST_ADDRESSES_MAX);

        let own = self.own();
        if own.host_addresses.as_ref() != Some(&addresses) {
            own.put(&Item::make(0, &ItemKey::HostAddresses, Some(wire::encode(&addresses))));
            self.changes += 1;
        }
    }
}
