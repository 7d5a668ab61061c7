//! Items: the numbered parts of a report. Kinds that are not known here are kept and relayed, not read.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::attempts::{Attempts, AttemptsKey};
use super::condition::NodeCondition;
use super::task::TaskReport;
use super::usage::Usage;
use crate::id::{RolloutDirection, ServiceId, TaskId};
use crate::limits::{
    ATTEMPTS_COUNTED_MAX, ERROR_BYTES_MAX, FAILED_SLOTS_MAX, IMAGE_BYTES_MAX, ITEM_BYTES_MAX, USAGES_PER_NODE_MAX,
};
use crate::wire::extension::{self, Extensible};
use crate::wire::{self, WireError};

/// One part of a report as it travels.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Item {
    /// The number of the change that made it what it is.
    pub seq: u64,
    /// What kind of item.
    pub kind: u16,
    /// The item's key, encoded as the kind prescribes.
    #[serde(with = "crate::bytes")]
    pub key: Vec<u8>,
    /// The item's value, encoded as the kind prescribes; absent if it was withdrawn.
    #[serde(with = "crate::bytes::optional")]
    pub value: Option<Vec<u8>>,
}

/// Which part of a report.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ItemKey {
    /// A task; kind 1, value a [`TaskReport`].
    Task(TaskId),
    /// An image that the node has, as [`crate::Input::Images`] names it; kind 2, value empty.
    Image(String),
    /// Slots of a service that failed in one direction of a rollout; kind 3, value [`Failures`].
    Failures(ServiceId, RolloutDirection),
    /// What came of the tasks in a slot; kind 4, value [`Attempts`].
    Attempts(AttemptsKey),
    /// What the node's tasks use; kind 5, key empty, value a map of [`Usage`] by task.
    Usage,
    /// What is wrong with the node's host; kind 6, key empty, value a list of [`NodeCondition`].
    Conditions,
    /// A kind that this code does not know.
    Other(u16, Vec<u8>),
}

/// The slots whose moved tasks failed on one node in one direction of a rollout. It only grows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failures {
    /// The slots; at most [`FAILED_SLOTS_MAX`].
    pub slots: BTreeSet<u32>,
    /// The task that failed first.
    pub task: TaskId,
}

/// What a part of a report is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ItemBody {
    Task(TaskReport),
    Image,
    Failures(Failures),
    Attempts(Attempts),
    Usage(BTreeMap<TaskId, Usage>),
    Conditions(Vec<NodeCondition>),
    Other(Vec<u8>),
    Withdrawn,
}

const TASK: u16 = 1;
const IMAGE: u16 = 2;
const FAILURES: u16 = 3;
const ATTEMPTS: u16 = 4;
const USAGE: u16 = 5;
const CONDITIONS: u16 = 6;

impl Extensible for TaskReport {}
impl Extensible for Failures {}
impl Extensible for Attempts {}

impl ItemKey {
    /// Returns the kind's number and the encoded key.
    fn encode(&self) -> (u16, Vec<u8>) {
        match self {
            Self::Task(id) => (TASK, wire::encode(id)),
            Self::Image(digest) => (IMAGE, wire::encode(digest)),
            Self::Failures(service, direction) => (FAILURES, wire::encode(&(service, direction))),
            Self::Attempts(key) => (ATTEMPTS, wire::encode(key)),
            Self::Usage => (USAGE, Vec::new()),
            Self::Conditions => (CONDITIONS, Vec::new()),
            Self::Other(kind, key) => (*kind, key.clone()),
        }
    }

    /// Reads an encoded key; one that this code cannot read is of a kind that it does not know.
    fn decode(kind: u16, key: &[u8]) -> Self {
        let known = match kind {
            TASK => wire::decode(key).map(Self::Task).ok(),
            IMAGE => wire::decode(key).map(Self::Image).ok(),
            FAILURES => wire::decode(key).map(|(service, direction)| Self::Failures(service, direction)).ok(),
            ATTEMPTS => wire::decode(key).map(Self::Attempts).ok(),
            USAGE if key.is_empty() => Some(Self::Usage),
            CONDITIONS if key.is_empty() => Some(Self::Conditions),
            _ => None,
        };
        known.unwrap_or_else(|| Self::Other(kind, key.to_vec()))
    }
}

impl Item {
    /// Returns the item of a task.
    pub fn task(seq: u64, report: TaskReport) -> Self {
        Self::make(seq, &ItemKey::Task(report.id), Some(extension::encode(&report)))
    }

    /// Returns an item from its parts.
    pub(super) fn make(seq: u64, key: &ItemKey, value: Option<Vec<u8>>) -> Self {
        let (kind, key) = key.encode();
        Self { seq, kind, key, value }
    }

    /// Returns the bytes that it takes, roughly and never too few in a message.
    pub fn weight(&self) -> usize {
        48 + self.key.len() + self.value.as_ref().map_or(0, Vec::len)
    }

    /// Reads it, or says what is wrong with it. What this code does not understand, or not all of it, is no error.
    pub(super) fn read(&self) -> Result<Read, &'static str> {
        if self.key.len() + self.value.as_ref().map_or(0, Vec::len) > ITEM_BYTES_MAX {
            return Err("a report's item is too long");
        }
        let key = ItemKey::decode(self.kind, &self.key);
        let Some(value) = &self.value else { return Ok(Read { key, body: ItemBody::Withdrawn, bytes: None }) };
        let (body, is_all) = match ItemBody::decode(&key, value) {
            Ok((body, needs)) => (body, needs.is_none()),
            Err(_) => (ItemBody::Withdrawn, false),
        };
        body.check(&key)?;
        Ok(Read { key, body, bytes: (!is_all).then(|| value.clone()) })
    }
}

/// An item as far as this code understands it.
pub(super) struct Read {
    pub(super) key: ItemKey,
    pub(super) body: ItemBody,
    /// Its value as it came, if that is not all in `body`: it is kept and passed on.
    pub(super) bytes: Option<Vec<u8>>,
}

impl ItemBody {
    /// Decodes the value of an item, and tells which format it takes to understand all of it, if that is newer than
    /// this code's.
    fn decode(key: &ItemKey, value: &[u8]) -> Result<(Self, Option<u16>), WireError> {
        Ok(match key {
            ItemKey::Task(_) => of(extension::decode(value)?, Self::Task),
            ItemKey::Image(_) => (Self::Image, None),
            ItemKey::Failures(..) => of(extension::decode(value)?, Self::Failures),
            ItemKey::Attempts(_) => of(extension::decode(value)?, Self::Attempts),
            ItemKey::Usage => (Self::Usage(wire::decode(value)?), None),
            ItemKey::Conditions => (Self::Conditions(wire::decode(value)?), None),
            ItemKey::Other(..) => (Self::Other(value.to_vec()), None),
        })
    }

    /// Refuses what no node can honestly say.
    fn check(&self, key: &ItemKey) -> Result<(), &'static str> {
        match (key, self) {
            (ItemKey::Task(id), Self::Task(report)) if report.id != *id || report.error.len() > ERROR_BYTES_MAX => {
                Err("a report's task contradicts itself")
            }
            (ItemKey::Image(digest), _) if digest.len() > IMAGE_BYTES_MAX => {
                Err("a report's image has too long a name")
            }
            (_, Self::Failures(failures)) if failures.slots.len() > FAILED_SLOTS_MAX => {
                Err("a report tells of too many failures")
            }
            (_, Self::Attempts(attempts)) if attempts.counted_ms.len() > ATTEMPTS_COUNTED_MAX => {
                Err("a report counts too many attempts")
            }
            (_, Self::Usage(usage)) if usage.len() > USAGES_PER_NODE_MAX => {
                Err("a report tells what too many tasks use")
            }
            _ => Ok(()),
        }
    }
}

fn of<T>((value, needs): (T, Option<u16>), body: impl Fn(T) -> ItemBody) -> (ItemBody, Option<u16>) {
    (body(value), needs)
}
