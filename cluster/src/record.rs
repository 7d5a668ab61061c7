//! The records that a node persists, and from which it is restored after a restart.
//!
//! Entries are persisted before the version vector that covers them. The vector on disk therefore never claims a write
//! that is missing, no matter when the node was interrupted.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use crate::RestoreError;
use crate::crdt::{Actor, Context, Dot};
use crate::id::{NodeId, ServiceId};
use crate::intent::key::{Key, Kind};
use crate::intent::{Entry, Intent};
use crate::limits::RECORD_BYTES_MAX;
use crate::membership::member::Member;
use crate::mutation::{self, Mutation};
use crate::reports::attempts::{Attempts, AttemptsKey};
use crate::reports::{NodeReport, Reports};
use crate::wire::extension::FORMAT;
use crate::wire::{self, WireError};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    /// Kind 1. The node has started with this epoch.
    Start(u64),
    /// Kind 2. An intent entry that was written or received.
    ///
    /// An entry that activates a newer format has kind 8 instead. An older binary does not know that kind, so it
    /// rejects the data directory before changing anything.
    Entry(Entry),
    /// Kind 3. This node has all writes of these actors up to these counters.
    Vector(Vec<(Actor, u64)>),
    /// Kind 4. The record of a member, which may be this node.
    Member(Member),
    /// Kind 5. Writes up to these counters may have been removed by tombstones that have been collected.
    Collected(Vec<(Actor, u64)>),
    /// Kind 6. These writes were removed by tombstones that other nodes have already collected.
    Gone(Vec<(Key, Dot)>),
    /// Kind 7. The restart history that this node reports for a slot, or `None` if it was withdrawn.
    Attempts(AttemptsKey, Option<Attempts>),
    /// Kind 9. Whether this node is new or has been away, and has yet to get its share of the tasks.
    Absence(bool),
    /// Kind 10. The members that an operator has confirmed to be off, each with the epoch of its last start.
    ConfirmedOff(BTreeMap<NodeId, u64>),
    /// Kind 11. The slots whose tasks this node stopped when it shut down, because no other node had taken them over.
    StoppedSlots(BTreeSet<(ServiceId, u32)>),
}

impl Record {
    pub fn encode(&self) -> Vec<u8> {
        match self {
            Self::Start(epoch) => wire::encode_envelope(1, epoch),
            Self::Entry(entry) => encode_entry(entry),
            Self::Vector(counters) => wire::encode_envelope(3, counters),
            Self::Member(member) => wire::encode_envelope(4, member),
            Self::Collected(counters) => wire::encode_envelope(5, counters),
            Self::Gone(dots) => wire::encode_envelope(6, dots),
            Self::Attempts(key, attempts) => wire::encode_envelope(7, &(key, attempts)),
            Self::Absence(is_pending) => wire::encode_envelope(9, is_pending),
            Self::ConfirmedOff(members) => wire::encode_envelope(10, members),
            Self::StoppedSlots(slots) => wire::encode_envelope(11, slots),
        }
    }

    /// Decodes a record, or returns the reason why that is not possible.
    pub fn decode(bytes: &[u8]) -> Result<Self, &'static str> {
        match Self::decode_known(bytes) {
            Ok(Some(record)) => Ok(record),
            Ok(None) => Err("it was written by a newer release of shoal"),
            Err(WireError::Version) => Err("it was written by a release of shoal that is no longer supported"),
            Err(WireError::Length) => Err("it is too long"),
            Err(WireError::Malformed | WireError::Trailing) => Err("it is malformed"),
        }
    }

    /// Returns `None` for a kind that this release does not know.
    fn decode_known(bytes: &[u8]) -> Result<Option<Self>, WireError> {
        let envelope = wire::open_envelope(bytes, RECORD_BYTES_MAX)?;
        Ok(Some(match envelope.kind {
            1 => Self::Start(envelope.read()?),
            ENTRY | RAISED => Self::Entry(envelope.read()?),
            3 => Self::Vector(envelope.read()?),
            4 => Self::Member(envelope.read()?),
            5 => Self::Collected(envelope.read()?),
            6 => Self::Gone(envelope.read()?),
            7 => {
                let (key, attempts) = envelope.read()?;
                Self::Attempts(key, attempts)
            }
            9 => Self::Absence(envelope.read()?),
            10 => Self::ConfirmedOff(envelope.read()?),
            11 => Self::StoppedSlots(envelope.read()?),
            _ => return Ok(None),
        }))
    }
}

/// Returns the format that a record activates, if any.
pub fn raised_format(record: &[u8]) -> Option<u16> {
    let envelope = wire::open_envelope(record, RECORD_BYTES_MAX).ok().filter(|envelope| envelope.kind == RAISED)?;
    let entry: Entry = envelope.read().ok()?;
    wire::decode(&entry.version.value?).ok()
}

/// Returns an error if the record activates a format that this release cannot read.
pub fn check_format(record: &[u8]) -> Result<(), RestoreError> {
    match raised_format(record) {
        Some(needs) if needs > FORMAT => Err(RestoreError::Format { needs }),
        _ => Ok(()),
    }
}

/// Encodes a [`Record::Entry`] from a reference, which avoids cloning a large entry.
pub(crate) fn encode_entry(entry: &Entry) -> Vec<u8> {
    let raises = entry.key == Key::format_raised() && entry.version.value.is_some();
    wire::encode_envelope(if raises { RAISED } else { ENTRY }, entry)
}

const ENTRY: u16 = 2;
const RAISED: u16 = 8;

/// The records that can still be read from a damaged log, in their original order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DamagedLog {
    pub records: Vec<FoundRecord>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoundRecord {
    pub bytes: Vec<u8>,
    /// Whether a checksum shows that the record is intact. Otherwise it is used only if it has a valid signature.
    pub is_verified: bool,
}

/// The combined contents of the records from earlier runs.
#[derive(Clone, Debug, Default)]
pub struct Restored {
    epoch: u64,
    entries: Vec<Entry>,
    vector: BTreeMap<Actor, u64>,
    collected: Context,
    gone: Vec<(Key, Dot)>,
    attempts: BTreeMap<AttemptsKey, Attempts>,
    /// The latest record of each member.
    pub members: BTreeMap<NodeId, Member>,
    /// The value of the latest [`Record::Absence`].
    pub was_absent: bool,
    /// The value of the latest [`Record::ConfirmedOff`].
    pub confirmed_off: BTreeMap<NodeId, u64>,
    /// The value of the latest [`Record::StoppedSlots`].
    pub stopped_slots: BTreeSet<(ServiceId, u32)>,
}

impl Restored {
    /// Adds the next record.
    pub fn add(&mut self, record: Record) {
        match record {
            Record::Start(epoch) => self.epoch = self.epoch.max(epoch),
            Record::Entry(entry) => self.entries.push(entry),
            Record::Vector(counters) => {
                for (actor, counter) in counters {
                    let known = self.vector.entry(actor).or_default();
                    *known = counter.max(*known);
                }
            }
            Record::Member(member) => {
                self.members.insert(member.id, member);
            }
            Record::Collected(counters) => self.collected.merge(&counters.into_iter().collect()),
            Record::Gone(dots) => self.gone.extend(dots),
            Record::Attempts(key, Some(attempts)) => {
                self.attempts.insert(key, attempts);
            }
            Record::Attempts(key, None) => {
                self.attempts.remove(&key);
            }
            Record::Absence(is_pending) => self.was_absent = is_pending,
            Record::ConfirmedOff(members) => self.confirmed_off = members,
            Record::StoppedSlots(slots) => self.stopped_slots = slots,
        }
    }

    /// Returns the epoch for this start.
    ///
    /// This is `given`, unless an earlier run has used that epoch or a later one. Reusing an epoch would reuse dots.
    pub fn next_epoch(&self, own: &NodeId, given: u64) -> u64 {
        let written = self.entries.iter().map(|entry| entry.version.dot.actor);
        let used = written.chain(self.vector.keys().copied()).filter(|actor| actor.node == *own);
        let used = used.map(|actor| actor.epoch).fold(self.epoch, u64::max);

        if mutation::on(Mutation::EpochReused) {
            return 1;
        }
        given.max(used.saturating_add(1))
    }

    /// Restores the persisted restart histories into this node's empty report.
    pub fn fill_report(&mut self, reports: &mut Reports) {
        for (key, attempts) in core::mem::take(&mut self.attempts) {
            reports.report_attempts(key, Some(&attempts));
        }
    }

    /// Restores the entries and the version vector into an empty intent store.
    pub fn fill(&mut self, intent: &mut Intent) {
        for entry in core::mem::take(&mut self.entries) {
            intent.restore(entry);
        }
        intent.end_holding_over();
        intent.take_revoked_authors();

        for (actor, counter) in core::mem::take(&mut self.vector) {
            intent.restore_vector(actor, counter);
        }
        intent.merge_collected(&core::mem::take(&mut self.collected));
        for (key, dot) in core::mem::take(&mut self.gone) {
            intent.drop_gone(&key, &dot);
        }
    }
}

/// Returns the records from which a node's current state can be restored.
pub fn snapshot<'a>(
    epoch: u64,
    members: impl Iterator<Item = &'a Member>,
    intent: &Intent,
    own: Option<&NodeReport>,
) -> Vec<Vec<u8>> {
    let mut records = Vec::new();
    let mut add = |record: Record| records.push(record.encode());

    add(Record::Start(epoch));
    for member in members {
        add(Record::Member(member.clone()));
    }

    // The role log comes first, because it decides which of the other entries are valid.
    let is_role_change = |entry: &Entry| entry.key.kind() == Some(Kind::RoleLog);
    let role_log_start = Key::of(Kind::RoleLog, "");
    let role_changes = intent.entries_from(Some(&role_log_start)).take_while(is_role_change);
    let others = intent.entries().filter(|entry| !is_role_change(entry));
    for entry in role_changes.chain(others).chain(intent.revoked_entries()).chain(intent.superseded()) {
        if entry.version.value.is_some() || !mutation::on(Mutation::TombstoneCollectedEarly) {
            add(Record::Entry(entry));
        }
    }

    let vector: Vec<(Actor, u64)> = intent.vector().iter().collect();
    for chunk in vector.chunks(VECTOR_ACTORS_MAX) {
        add(Record::Vector(chunk.to_vec()));
    }
    let collected: Vec<(Actor, u64)> = intent.collected().iter().collect();
    for chunk in collected.chunks(VECTOR_ACTORS_MAX) {
        add(Record::Collected(chunk.to_vec()));
    }

    for (key, attempts) in own.into_iter().flat_map(|report| &report.attempts) {
        add(Record::Attempts(*key, Some(attempts.clone())));
    }
    records
}

/// The maximum number of actors in one vector record.
const VECTOR_ACTORS_MAX: usize = 1_024;
const _: () = assert!(VECTOR_ACTORS_MAX * 64 < RECORD_BYTES_MAX, "a vector record must fit the record limit");
