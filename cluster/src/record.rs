//! Records: what a node makes durable, and what it is made of again after a restart.
//!
//! Input and output: bytes, one record each, in order. Entries are made durable before the vector that vouches for
//! them, so that a vector never claims more than what is there, wherever the node was interrupted.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::RestoreError;
use crate::crdt::{Actor, Context, Dot};
use crate::id::NodeId;
use crate::intent::key::{Key, Kind};
use crate::intent::{Entry, Intent};
use crate::limits::RECORD_BYTES_MAX;
use crate::membership::member::Member;
use crate::mutation::{self, Mutation};
use crate::reports::attempts::{Attempts, AttemptsKey};
use crate::reports::{NodeReport, Reports};
use crate::wire::extension::FORMAT;
use crate::wire::{self, WireError};

/// One durable record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    /// The node started with this epoch; kind 1.
    Start(u64),
    /// An entry of intent was written or learnt; kind 2. One that puts a newer format in force has kind 8: an older
    /// binary that does not know it refuses the data directory before it touches anything.
    Entry(Entry),
    /// All writes of these actors up to these counters are known; kind 3.
    Vector(Vec<(Actor, u64)>),
    /// What is known of a member, this node included; kind 4.
    Member(Member),
    /// Writes up to these counters may have been removed by tombstones that are forgotten; kind 5.
    Collected(Vec<(Actor, u64)>),
    /// These writes were removed by tombstones that others have forgotten; kind 6.
    Gone(Vec<(Key, Dot)>),
    /// What this node says of the attempts in a slot, or that it says nothing of them any more; kind 7.
    Attempts(AttemptsKey, Option<Attempts>),
}

impl Record {
    /// Returns its bytes.
    pub fn encode(&self) -> Vec<u8> {
        match self {
            Self::Start(epoch) => wire::encode_envelope(1, epoch),
            Self::Entry(entry) => encode_entry(entry),
            Self::Vector(counters) => wire::encode_envelope(3, counters),
            Self::Member(member) => wire::encode_envelope(4, member),
            Self::Collected(counters) => wire::encode_envelope(5, counters),
            Self::Gone(dots) => wire::encode_envelope(6, dots),
            Self::Attempts(key, attempts) => wire::encode_envelope(7, &(key, attempts)),
        }
    }

    /// Reads one record, or says what is wrong with it.
    pub fn decode(bytes: &[u8]) -> Result<Self, &'static str> {
        let decode = || -> Result<Option<Self>, WireError> {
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
                _ => return Ok(None),
            }))
        };
        match decode() {
            Ok(Some(record)) => Ok(record),
            Ok(None) => Err("it is of a kind that only a newer shoal knows"),
            Err(WireError::Version) => Err("it was written by a shoal too old for this one"),
            Err(WireError::Length) => Err("it is too long"),
            Err(WireError::Malformed | WireError::Trailing) => Err("it is malformed"),
        }
    }
}

/// Refuses a record by which its shoal has gone on to a format that this code cannot read.
pub fn check_format(record: &[u8]) -> Result<(), RestoreError> {
    let raised = wire::open_envelope(record, RECORD_BYTES_MAX).ok().filter(|envelope| envelope.kind == RAISED);
    let entry = raised.and_then(|envelope| envelope.read::<Entry>().ok());
    match entry.and_then(|entry| wire::decode(entry.version.value.as_ref()?).ok()) {
        Some(needs) if needs > FORMAT => Err(RestoreError::Format { needs }),
        _ => Ok(()),
    }
}

/// Returns the bytes of [`Record::Entry`]: entries may be long, and need not be copied to be recorded.
pub(crate) fn encode_entry(entry: &Entry) -> Vec<u8> {
    let raises = entry.key == Key::format_raised() && entry.version.value.is_some();
    wire::encode_envelope(if raises { RAISED } else { ENTRY }, entry)
}

const ENTRY: u16 = 2;
const RAISED: u16 = 8;

/// What the records of earlier runs say.
#[derive(Clone, Debug, Default)]
pub struct Restored {
    epoch: u64,
    entries: Vec<Entry>,
    vector: BTreeMap<Actor, u64>,
    collected: Context,
    gone: Vec<(Key, Dot)>,
    attempts: BTreeMap<AttemptsKey, Attempts>,
    /// The members, each as it was recorded last.
    pub members: BTreeMap<NodeId, Member>,
}

impl Restored {
    /// Takes in the next record.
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
            Record::Member(member) => drop(self.members.insert(member.id, member)),
            Record::Collected(counters) => self.collected.merge(&counters.into_iter().collect()),
            Record::Gone(dots) => self.gone.extend(dots),
            Record::Attempts(key, Some(attempts)) => drop(self.attempts.insert(key, attempts)),
            Record::Attempts(key, None) => drop(self.attempts.remove(&key)),
        }
    }

    /// Returns the epoch to start with: the one given, unless a run before had the same or a later one, in which
    /// case dots would be used twice.
    pub fn next_epoch(&self, own: &NodeId, given: u64) -> u64 {
        let written = self.entries.iter().map(|entry| entry.version.dot.actor);
        let used = written.chain(self.vector.keys().copied()).filter(|actor| actor.node == *own);
        let used = used.map(|actor| actor.epoch).fold(self.epoch, u64::max);
        if mutation::on(Mutation::EpochReused) {
            return 1;
        }
        given.max(used.saturating_add(1))
    }

    /// Puts what this node said of itself, and is to say again, into its empty report.
    pub fn fill_report(&mut self, reports: &mut Reports) {
        for (key, attempts) in core::mem::take(&mut self.attempts) {
            reports.report_attempts(key, Some(&attempts));
        }
    }

    /// Puts the entries and the vector into an empty plane.
    pub fn fill(&mut self, intent: &mut Intent) {
        for entry in core::mem::take(&mut self.entries) {
            intent.restore(entry);
        }
        intent.end_holding_over();
        intent.take_overruled();
        for (actor, counter) in core::mem::take(&mut self.vector) {
            intent.restore_vector(actor, counter);
        }
        intent.merge_collected(&core::mem::take(&mut self.collected));
        for (key, dot) in core::mem::take(&mut self.gone) {
            intent.drop_gone(&key, &dot);
        }
    }
}

/// Returns the records of a whole node, complete.
pub fn snapshot<'a>(
    epoch: u64,
    members: impl Iterator<Item = &'a Member>,
    intent: &Intent,
    own: Option<&NodeReport>,
) -> Vec<Vec<u8>> {
    let start = core::iter::once(Record::Start(epoch));
    let told = own.into_iter().flat_map(|report| &report.attempts);
    let attempts = told.map(|(key, attempts)| Record::Attempts(*key, Some(attempts.clone())));
    let members = members.map(|member| Record::Member(member.clone()));
    let early = mutation::on(Mutation::TombstoneCollectedEarly);
    // The charter comes first: it says what counts of the rest.
    let is_act = |entry: &Entry| entry.key.kind() == Some(Kind::RoleLog);
    let first = Key::of(Kind::RoleLog, "");
    let acts = intent.entries_from(Some(&first)).take_while(is_act);
    let entries = acts.chain(intent.entries().filter(|entry| !is_act(entry))).chain(intent.revoked_entries());
    let entries = entries.chain(intent.superseded());
    let entries = entries.filter(|entry| !early || entry.version.value.is_some()).map(Record::Entry);
    let counters: Vec<(Actor, u64)> = intent.vector().iter().collect();
    let vector = counters.chunks(VECTOR_ACTORS_MAX).map(|chunk| Record::Vector(chunk.to_vec()));
    let forgotten: Vec<(Actor, u64)> = intent.collected().iter().collect();
    let collected = forgotten.chunks(VECTOR_ACTORS_MAX).map(|chunk| Record::Collected(chunk.to_vec()));
    start
        .chain(members)
        .chain(entries)
        .chain(vector)
        .chain(collected)
        .chain(attempts)
        .map(|record| record.encode())
        .collect()
}

/// Actors in one vector record.
const VECTOR_ACTORS_MAX: usize = 1_024;
const _: () = assert!(VECTOR_ACTORS_MAX * 64 < RECORD_BYTES_MAX, "a vector record fits");
