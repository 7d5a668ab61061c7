//! The format in force: how new a release must be to read what is written, and how far an upgrade has come.
//!
//! Input: the registers of kind 11, and what could not be read in full. Output: what may be written now, and which
//! nodes hold up more. It rises and never falls: see `docs/design/0041-formats-that-grow.md`.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use super::key::{Key, Kind};
use super::{Entry, Intent};
use crate::crdt::Register;
use crate::id::{NodeId, ServiceId};
use crate::wire;
use crate::wire::extension::FORMAT_FIRST;

/// What this node knows of formats.
#[derive(Clone, Debug, Default)]
pub(super) struct Formats {
    raised: Option<u16>,
    held: Option<u16>,
    /// The keys of what counts and is not understood in full here, with the format that it takes.
    newer: BTreeMap<Key, u16>,
}

/// How far an upgrade has come.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Upgrade {
    /// The format in force.
    pub in_force: u16,
    /// The newest that every member can read: the one in force next, unless it is held.
    pub possible: u16,
    /// Where operators hold it.
    pub held: Option<u16>,
    /// The newest format of each member that was not removed.
    pub members: BTreeMap<NodeId, u16>,
    /// Services of which this node does not understand all, with the format that it takes: it leaves their tasks as
    /// they are.
    pub frozen: BTreeMap<ServiceId, u16>,
}

impl Formats {
    /// Follows a change of the register of the format in force, or of the one that it is held at. Of concurrent writes
    /// the greatest counts.
    pub(super) fn refresh(&mut self, key: &Key, register: &Register) {
        let formats = register.versions().iter().filter_map(|version| wire::decode(version.value.as_ref()?).ok());
        let greatest = formats.max();
        if *key == Key::format_raised() {
            self.raised = greatest;
        } else if *key == Key::format_held() {
            self.held = greatest;
        }
    }

    /// Notes which format it takes to understand what counts of a register, if this code does not.
    pub(super) fn note(&mut self, key: &Key, needs: Option<u16>) {
        match needs {
            Some(needs) => drop(self.newer.insert(key.clone(), needs)),
            None => drop(self.newer.remove(key)),
        }
    }

    /// Returns what was [noted](Self::note) of a register.
    pub(super) fn needed(&self, key: &Key) -> Option<u16> {
        self.newer.get(key).copied()
    }

    /// Returns the keys of a kind of which something was noted.
    pub(super) fn newer(&self, kind: Kind) -> impl Iterator<Item = &Key> {
        self.newer.keys().filter(move |key| key.kind() == Some(kind))
    }
}

impl Intent {
    /// Returns the format in force: nothing newer may be written.
    pub fn format(&self) -> u16 {
        self.served.formats.raised.unwrap_or(FORMAT_FIRST).max(FORMAT_FIRST)
    }

    /// Returns the format that it takes to understand what counts under a key, if this code does not understand all of
    /// it.
    pub fn needs(&self, key: &Key) -> Option<u16> {
        self.served.formats.needed(key)
    }

    /// Returns `true` if this node must leave the tasks of a service as they are, since it does not understand what is
    /// wanted of them.
    pub fn is_frozen(&self, service: &ServiceId) -> bool {
        self.served.is_frozen(service)
    }

    /// Returns how far an upgrade has come among these members, of each the newest format that it can read.
    pub fn upgrade(&self, members: BTreeMap<NodeId, u16>) -> Upgrade {
        // Few are, and there may be thousands of services.
        let frozen = self.served.formats.newer(Kind::Service).filter_map(|key| {
            let service = self.served.service_named(&key.name)?;
            Some((service.id, self.needs(key)?))
        });
        Upgrade {
            in_force: self.format(),
            possible: members.values().copied().min().unwrap_or(FORMAT_FIRST),
            held: self.served.formats.held,
            members,
            frozen: frozen.collect(),
        }
    }

    /// Puts a newer format in force.
    pub fn raise_format(&mut self, wall_ms: u64, to: u16) -> Entry {
        self.write(wall_ms, Key::format_raised(), Some(wire::encode(&to)))
    }

    /// Holds the format in force at one, or lets go of it.
    pub fn hold_format(&mut self, wall_ms: u64, at: Option<u16>) -> Entry {
        self.write(wall_ms, Key::format_held(), at.map(|at| wire::encode(&at)))
    }
}

impl Upgrade {
    /// Returns the format to put in force now, if it is a newer one.
    pub fn next(&self) -> Option<u16> {
        let next = self.held.map_or(self.possible, |held| self.possible.min(held));
        (next > self.in_force).then_some(next)
    }

    /// Returns the members that cannot read a format.
    pub fn behind(&self, format: u16) -> Vec<NodeId> {
        self.members.iter().filter(|(_, newest)| **newest < format).map(|(id, _)| *id).collect()
    }
}
