//! Tracks the cluster format, which is the newest data format that nodes may write.
//!
//! The cluster format is stored in a register of [`Kind::Format`]. It is raised once every member can read a newer
//! format, and it is never lowered. This module also records the values that this release cannot fully decode. See
//! `docs/internals/protocol.md#the-cluster-format`.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use super::key::{Key, Kind};
use super::{Entry, Intent};
use crate::crdt::Register;
use crate::id::{NodeId, ServiceId};
use crate::wire;
use crate::wire::extension::{FORMAT_FIRST, FORMAT_OLDEST};

/// The decoded format registers.
#[derive(Clone, Debug, Default)]
pub(super) struct Formats {
    raised: Option<u16>,
    held: Option<Written>,
    /// The keys whose winning value this release cannot fully decode, with the format that each value needs.
    newer: BTreeMap<Key, u16>,
}

/// One write to a format register.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Written {
    format: u16,
    wall_ms: u64,
}

/// The progress of a cluster upgrade.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Upgrade {
    /// The format whose rules the cluster follows. See [`Intent::format`].
    pub in_force: u16,
    /// The format that a manager has last activated. See [`Intent::stored_format`].
    pub stored: u16,
    /// The newest format that every member can read. The cluster moves to this format unless it is held.
    pub possible: u16,
    /// The format at which an operator holds the cluster. A hold below [`FORMAT_OLDEST`] applies at that format.
    pub held: Option<u16>,
    /// When the operator set that hold, in milliseconds since the Unix epoch.
    pub held_ms: Option<u64>,
    /// The newest format that each member can read. Removed members are left out.
    pub members: BTreeMap<NodeId, u16>,
    /// The services that this node cannot fully decode, with the format that each needs. This node leaves their tasks
    /// unchanged.
    pub frozen: BTreeMap<ServiceId, u16>,
}

impl Formats {
    /// Updates the cluster format or the hold after its register has changed. Among concurrent writes the greatest
    /// value wins.
    pub(super) fn refresh(&mut self, key: &Key, register: &Register) {
        let writes = register.versions().iter().filter_map(|version| {
            let format = wire::decode(version.value.as_ref()?).ok()?;
            Some(Written { format, wall_ms: version.stamp.wall_ms })
        });
        let greatest = writes.max();
        if *key == Key::format_raised() {
            self.raised = greatest.map(|write| write.format);
        } else if *key == Key::format_held() {
            self.held = greatest;
        }
    }

    /// Records the format that a register's winning value needs. `None` means that this release can decode it fully.
    pub(super) fn note(&mut self, key: &Key, needs: Option<u16>) {
        if let Some(needs) = needs {
            self.newer.insert(key.clone(), needs);
        } else {
            self.newer.remove(key);
        }
    }

    /// Returns the format that [`Self::note`] recorded for a key.
    pub(super) fn needed(&self, key: &Key) -> Option<u16> {
        self.newer.get(key).copied()
    }

    /// Returns the keys of one kind whose values need a newer format.
    pub(super) fn newer(&self, kind: Kind) -> impl Iterator<Item = &Key> {
        self.newer.keys().filter(move |key| key.kind() == Some(kind))
    }
}

impl Intent {
    /// Returns the cluster format. Nodes must not write values that need a newer format.
    pub fn format(&self) -> u16 {
        self.stored_format().max(FORMAT_OLDEST)
    }

    /// Returns the format that a manager has last activated.
    ///
    /// It is below [`FORMAT_OLDEST`] in a new cluster and in the data of an old cluster, until a manager raises it.
    /// Earlier releases follow the rules of this format, so they cannot run next to this release during that time.
    pub fn stored_format(&self) -> u16 {
        self.served.formats.raised.unwrap_or(FORMAT_FIRST).max(FORMAT_FIRST)
    }

    /// Returns `true` if this node has not seen the first raise of the format.
    ///
    /// That also applies to a node that is joining, and to a new cluster during its first turn.
    pub fn is_in_format_1(&self) -> bool {
        self.stored_format() == FORMAT_FIRST
    }

    /// Returns `true` if an operator keeps the cluster from moving to a newer format.
    pub(crate) fn is_format_held(&self) -> bool {
        self.served.formats.held.is_some()
    }

    /// Returns the format that the winning value of a key needs, if this release cannot fully decode that value.
    pub fn needs(&self, key: &Key) -> Option<u16> {
        self.served.formats.needed(key)
    }

    /// Returns `true` if this node cannot fully decode a service and must therefore leave its tasks unchanged.
    pub fn is_frozen(&self, service: &ServiceId) -> bool {
        self.served.is_frozen(service)
    }

    /// Returns the progress of the upgrade. `members` holds the newest format that each member can read.
    pub fn upgrade(&self, members: BTreeMap<NodeId, u16>) -> Upgrade {
        // Start from the few undecodable keys, because there may be thousands of services.
        let frozen = self.served.formats.newer(Kind::Service).filter_map(|key| {
            let service = self.served.service_named(&key.name)?;
            Some((service.id, self.needs(key)?))
        });

        Upgrade {
            in_force: self.format(),
            stored: self.stored_format(),
            possible: members.values().copied().min().unwrap_or(FORMAT_FIRST),
            held: self.served.formats.held.map(|hold| hold.format.max(FORMAT_OLDEST)),
            held_ms: self.served.formats.held.map(|hold| hold.wall_ms),
            members,
            frozen: frozen.collect(),
        }
    }

    /// Raises the cluster format.
    pub fn raise_format(&mut self, wall_ms: u64, to: u16) -> Entry {
        self.write(wall_ms, Key::format_raised(), Some(wire::encode(&to)))
    }

    /// Holds the cluster format at `at`, or releases the hold if `at` is `None`.
    pub fn hold_format(&mut self, wall_ms: u64, at: Option<u16>) -> Entry {
        self.write(wall_ms, Key::format_held(), at.map(|at| wire::encode(&at)))
    }
}

impl Upgrade {
    /// Returns the format that the cluster can move to now, if it is newer than the stored format.
    ///
    /// This release already follows the rules of [`FORMAT_OLDEST`], so neither a hold nor an old member prevents that
    /// format.
    pub fn next(&self) -> Option<u16> {
        let allowed = self.held.map_or(self.possible, |held| self.possible.min(held));
        let next = allowed.max(FORMAT_OLDEST);
        (next > self.stored).then_some(next)
    }

    /// Returns the members that cannot read a format.
    pub fn behind(&self, format: u16) -> Vec<NodeId> {
        self.members.iter().filter(|(_, newest)| **newest < format).map(|(id, _)| *id).collect()
    }
}
