//! Items are the numbered parts of a report. Items of unknown kinds are stored and relayed without being decoded.

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use core::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::attempts::{Attempts, AttemptsKey};
use super::condition::NodeCondition;
use super::containers::ContainerReport;
use super::host_paths::PathStates;
use super::listening::Listeners;
use super::plugins::PluginStates;
use super::recovery::{SNAPSHOT_TASKS_MAX, Snapshot, SnapshotKey};
use super::stability::Stability;
use super::standing::Failover;
use super::start_failures::{StartFailure, StartFailureKey};
use super::symptoms::Symptom;
use super::task::TaskReport;
use super::usage::Usage;
use super::waits::Waits;
use crate::id::{RolloutDirection, ServiceId, TaskId};
use crate::limits::{
    ATTEMPTS_COUNTED_MAX, ERROR_BYTES_MAX, FAILED_SLOTS_MAX, HOST_ADDRESSES_MAX, IMAGE_BYTES_MAX, ITEM_BYTES_MAX,
    LISTENERS_PER_TASK_MAX, PLUGINS_MAX, USAGES_PER_NODE_MAX,
};
use crate::wire::extension::{self, Extensible};
use crate::wire::{self, WireError};

/// An item in its wire format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Item {
    /// The sequence number of the item's last change.
    pub seq: u64,
    pub kind: u16,
    /// The encoded key. The encoding depends on the kind.
    #[serde(with = "serde_bytes")]
    pub key: Vec<u8>,
    /// The encoded value, or `None` if the item was withdrawn.
    #[serde(with = "serde_bytes")]
    pub value: Option<Vec<u8>>,
}

/// Identifies an item within a report.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ItemKey {
    /// Kind 1. The value is a [`TaskReport`].
    Task(TaskId),
    /// Kind 2. An image on the node, in the notation of [`crate::Input::Images`]. The value is empty.
    Image(String),
    /// Kind 3. The value is [`Failures`].
    Failures(ServiceId, RolloutDirection),
    /// Kind 4. The value is [`Attempts`].
    Attempts(AttemptsKey),
    /// Kind 5. The key is empty, and the value maps tasks to their [`Usage`].
    Usage,
    /// Kind 6. The key is empty, and the value is a list of [`NodeCondition`].
    Conditions,
    /// Kind 7. The value is [`Listeners`].
    Listeners(TaskId),
    /// Kind 8. The key is empty, and the value is a list of IP addresses.
    HostAddresses,
    /// Kind 9. The key is empty, and the value is [`PluginStates`].
    Plugins,
    /// Kind 10. The value is a [`StartFailure`].
    StartFailure(StartFailureKey),
    /// Kind 11. The key is empty, and the value is a [`Stability`].
    Stability,
    /// Kind 12. The key is a host number, and the value is a [`ContainerReport`].
    Container(u8),
    /// Kind 13. The value is a [`Snapshot`].
    Snapshot(SnapshotKey),
    /// Kind 14. The key is empty, and the value is a [`Failover`].
    Failover,
    /// Kind 15. The key is empty, and the value is a set of services.
    AnonymousData,
    /// Kind 16. The value is a description. The key is boxed, so that the keys of other items stay small.
    Symptom(Box<Symptom>),
    /// Kind 17. The key is empty, and the value is [`Waits`].
    Waits,
    /// Kind 18. The key is empty, and the value is [`PathStates`].
    HostPaths,
    /// A kind that this release does not know.
    Other(u16, Vec<u8>),
}

/// The slots whose updated tasks have failed on one node in one direction of a rollout. Slots are only ever added.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failures {
    /// At most [`FAILED_SLOTS_MAX`] slots.
    pub slots: BTreeSet<u32>,
    /// The task that failed first.
    pub task: TaskId,
}

/// The decoded value of an item.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ItemBody {
    Task(TaskReport),
    Image,
    Failures(Failures),
    Attempts(Attempts),
    Usage(BTreeMap<TaskId, Usage>),
    Conditions(Vec<NodeCondition>),
    Listeners(Listeners),
    HostAddresses(Vec<IpAddr>),
    Plugins(PluginStates),
    StartFailure(StartFailure),
    Stability(Stability),
    Container(ContainerReport),
    Snapshot(Snapshot),
    Failover(Failover),
    AnonymousData(BTreeSet<ServiceId>),
    Symptom(String),
    Waits(Waits),
    HostPaths(PathStates),
    Other(Vec<u8>),
    Withdrawn,
}

const TASK: u16 = 1;
const IMAGE: u16 = 2;
const FAILURES: u16 = 3;
const ATTEMPTS: u16 = 4;
const USAGE: u16 = 5;
const CONDITIONS: u16 = 6;
const LISTENERS: u16 = 7;
const HOST_ADDRESSES: u16 = 8;
const PLUGINS: u16 = 9;
const START_FAILURE: u16 = 10;
const STABILITY: u16 = 11;
const CONTAINER: u16 = 12;
const SNAPSHOT: u16 = 13;
const FAILOVER: u16 = 14;
const ANONYMOUS_DATA: u16 = 15;
const SYMPTOM: u16 = 16;
const WAITS: u16 = 17;
const HOST_PATHS: u16 = 18;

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
            Self::Listeners(id) => (LISTENERS, wire::encode(id)),
            Self::HostAddresses => (HOST_ADDRESSES, Vec::new()),
            Self::Plugins => (PLUGINS, Vec::new()),
            Self::AnonymousData => (ANONYMOUS_DATA, Vec::new()),
            Self::StartFailure(key) => (START_FAILURE, wire::encode(key)),
            Self::Stability => (STABILITY, Vec::new()),
            Self::Container(host) => (CONTAINER, wire::encode(host)),
            Self::Snapshot(key) => (SNAPSHOT, wire::encode(key)),
            Self::Failover => (FAILOVER, Vec::new()),
            Self::Symptom(symptom) => (SYMPTOM, wire::encode(symptom)),
            Self::Waits => (WAITS, Vec::new()),
            Self::HostPaths => (HOST_PATHS, Vec::new()),
            Self::Other(kind, key) => (*kind, key.clone()),
        }
    }

    /// Decodes a key. A key that cannot be decoded is treated as being of an unknown kind.
    fn decode(kind: u16, key: &[u8]) -> Self {
        let known = match kind {
            TASK => wire::decode(key).map(Self::Task).ok(),
            IMAGE => wire::decode(key).map(Self::Image).ok(),
            FAILURES => wire::decode(key).map(|(service, direction)| Self::Failures(service, direction)).ok(),
            ATTEMPTS => wire::decode(key).map(Self::Attempts).ok(),
            USAGE if key.is_empty() => Some(Self::Usage),
            CONDITIONS if key.is_empty() => Some(Self::Conditions),
            LISTENERS => wire::decode(key).map(Self::Listeners).ok(),
            HOST_ADDRESSES if key.is_empty() => Some(Self::HostAddresses),
            PLUGINS if key.is_empty() => Some(Self::Plugins),
            ANONYMOUS_DATA if key.is_empty() => Some(Self::AnonymousData),
            START_FAILURE => wire::decode(key).map(Self::StartFailure).ok(),
            STABILITY if key.is_empty() => Some(Self::Stability),
            CONTAINER => wire::decode(key).map(Self::Container).ok(),
            SNAPSHOT => wire::decode(key).map(Self::Snapshot).ok(),
            SYMPTOM => wire::decode(key).map(Self::Symptom).ok(),
            FAILOVER if key.is_empty() => Some(Self::Failover),
            WAITS if key.is_empty() => Some(Self::Waits),
            HOST_PATHS if key.is_empty() => Some(Self::HostPaths),
            _ => None,
        };
        known.unwrap_or_else(|| Self::Other(kind, key.to_vec()))
    }
}

impl Item {
    pub fn task(seq: u64, report: TaskReport) -> Self {
        Self::make(seq, &ItemKey::Task(report.id), Some(extension::encode(&report)))
    }

    pub(super) fn make(seq: u64, key: &ItemKey, value: Option<Vec<u8>>) -> Self {
        let (kind, key) = key.encode();
        Self { seq, kind, key, value }
    }

    /// Returns an upper estimate of the item's size in a message, in bytes.
    pub fn weight(&self) -> usize {
        48 + self.key.len() + self.value.as_ref().map_or(0, Vec::len)
    }

    /// Decodes and validates the item. It is not an error if this release understands the value only in part or not at
    /// all.
    pub(super) fn read(&self) -> Result<DecodedItem, &'static str> {
        if self.key.len() + self.value.as_ref().map_or(0, Vec::len) > ITEM_BYTES_MAX {
            return Err("a report item is too large");
        }

        let key = ItemKey::decode(self.kind, &self.key);
        let Some(value) = &self.value else { return Ok(DecodedItem { key, body: ItemBody::Withdrawn, raw: None }) };
        let (body, fully_understood) = match ItemBody::decode(&key, value) {
            Ok((body, needs)) => (body, needs.is_none()),
            Err(_) => (ItemBody::Withdrawn, false),
        };
        body.check(&key)?;

        Ok(DecodedItem { key, body, raw: (!fully_understood).then(|| value.clone()) })
    }
}

/// An item, decoded as far as this release understands it.
pub(super) struct DecodedItem {
    pub(super) key: ItemKey,
    pub(super) body: ItemBody,
    /// The original value if `body` does not contain all of it. It is kept so that it can be relayed unchanged.
    pub(super) raw: Option<Vec<u8>>,
}

impl ItemBody {
    /// Decodes the value of an item. Also returns the format that the value needs, if that is newer than this release.
    fn decode(key: &ItemKey, value: &[u8]) -> Result<(Self, Option<u16>), WireError> {
        Ok(match key {
            ItemKey::Task(_) => decode_extensible(value, Self::Task)?,
            ItemKey::Image(_) => (Self::Image, None),
            ItemKey::Failures(..) => decode_extensible(value, Self::Failures)?,
            ItemKey::Attempts(_) => decode_extensible(value, Self::Attempts)?,
            ItemKey::Usage => (Self::Usage(wire::decode(value)?), None),
            ItemKey::Conditions => (Self::Conditions(wire::decode(value)?), None),
            ItemKey::Listeners(_) => (Self::Listeners(wire::decode(value)?), None),
            ItemKey::HostAddresses => (Self::HostAddresses(wire::decode(value)?), None),
            ItemKey::Plugins => (Self::Plugins(wire::decode(value)?), None),
            ItemKey::AnonymousData => (Self::AnonymousData(wire::decode(value)?), None),
            ItemKey::StartFailure(_) => decode_extensible(value, Self::StartFailure)?,
            ItemKey::Stability => (Self::Stability(wire::decode(value)?), None),
            ItemKey::Container(_) => decode_extensible(value, Self::Container)?,
            ItemKey::Snapshot(_) => decode_extensible(value, Self::Snapshot)?,
            ItemKey::Failover => decode_extensible(value, Self::Failover)?,
            ItemKey::Symptom(_) => (Self::Symptom(wire::decode(value)?), None),
            ItemKey::Waits => (Self::Waits(wire::decode(value)?), None),
            ItemKey::HostPaths => (Self::HostPaths(wire::decode(value)?), None),
            ItemKey::Other(..) => (Self::Other(value.to_vec()), None),
        })
    }

    /// Rejects values that a correct node never sends.
    fn check(&self, key: &ItemKey) -> Result<(), &'static str> {
        match (key, self) {
            (ItemKey::Task(id), Self::Task(report)) if report.id != *id || report.error.len() > ERROR_BYTES_MAX => {
                Err("a reported task has the wrong id or an error message that is too long")
            }
            (ItemKey::Image(digest), _) if digest.len() > IMAGE_BYTES_MAX => Err("a reported image name is too long"),
            (_, Self::Failures(failures)) if failures.slots.len() > FAILED_SLOTS_MAX => {
                Err("the report lists too many failed slots")
            }
            (_, Self::Attempts(attempts)) if attempts.counted_ms.len() > ATTEMPTS_COUNTED_MAX => {
                Err("the report lists too many restart attempts")
            }
            (_, Self::Usage(usage)) if usage.len() > USAGES_PER_NODE_MAX => {
                Err("the report lists the usage of too many tasks")
            }
            (_, Self::Listeners(listeners)) if listeners.len() > LISTENERS_PER_TASK_MAX => {
                Err("the report lists too many ports for a task")
            }
            (_, Self::HostAddresses(addresses)) if addresses.len() > HOST_ADDRESSES_MAX => {
                Err("the report lists too many host addresses")
            }
            (_, Self::Plugins(plugins)) if plugins.len() > PLUGINS_MAX => Err("the report lists too many plugins"),
            (_, Self::StartFailure(failure)) if failure.error.len() > ERROR_BYTES_MAX => {
                Err("a reported start failure has an error message that is too long")
            }
            (ItemKey::Container(host), Self::Container(container)) if container.addresses.host() != *host => {
                Err("a reported container has the wrong address")
            }
            (_, Self::Snapshot(snapshot)) if snapshot.tasks.len() > SNAPSHOT_TASKS_MAX => {
                Err("a reported snapshot lists too many tasks")
            }
            (_, Self::Symptom(text)) if text.len() > ERROR_BYTES_MAX => Err("a reported symptom is too long"),
            _ => Ok(()),
        }
    }
}

fn decode_extensible<T: Extensible>(
    bytes: &[u8],
    body: impl Fn(T) -> ItemBody,
) -> Result<(ItemBody, Option<u16>), WireError> {
    let (value, needs) = extension::decode(bytes)?;
    Ok((body(value), needs))
}
