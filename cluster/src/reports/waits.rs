//! The reasons why a node's agent starts no task in slots that are assigned to it. The plan does not depend on them.

use alloc::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Reports;
use super::item::{Item, ItemKey};
use crate::id::ServiceId;
use crate::limits::ITEM_BYTES_MAX;
use crate::wire;

/// The most slots that fit in one item. A slot's number and its reason need up to six bytes.
const SLOTS_MAX: usize = ITEM_BYTES_MAX / (size_of::<ServiceId>() + 6) - 1;

/// The reason for each waiting slot.
pub type Waits = BTreeMap<(ServiceId, u32), Wait>;

/// The reason why a slot starts no task now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Wait {
    /// The slot has a live task, and the new task may not start next to it.
    Occupied,
    /// The slot of a job has completed, or may still run on another node.
    Job,
    /// Another node holds one of the volumes. The slot waits until it gets another revision or moves to that node.
    VolumeElsewhere,
    /// One of the volumes is being moved, or the node's copy is outdated.
    VolumeHeld,
    /// The service is fenced, and the node has no majority.
    NoMajority,
    /// The restart delay has not expired, or the restart policy allows no further task.
    RestartPolicy,
    /// The node has no block of addresses, or no free address.
    Addresses,
    /// The slot's previous node may still run it.
    Takeover,
    /// Another node may still write to the slot's data.
    OtherWriter,
    /// A task of a removed service still writes to the slot's data.
    RemovedWriter,
    /// Other tasks hold the host ports or the generic resources that the task needs.
    Resources,
    /// Running tasks of unassigned slots hold the CPU or the memory that the task reserves.
    Room,
    /// An update moves the slot to this node, but has not reached it yet. The old task still runs.
    Turn,
    /// A host path has no home yet. [`HomeChoices::waits`](crate::plan::host_paths::HomeChoices::waits) says why.
    Home,
    /// Another slot of the service writes to one of the host paths.
    SecondWriter,
    /// The node has not received the key of the task's encrypted values.
    Key,
}

impl Reports {
    /// Replaces the waiting slots of this node with the first of these that fit.
    pub(crate) fn report_waits(&mut self, waits: &Waits) {
        let taken_over = waits.iter().filter(|(_, wait)| **wait == Wait::Takeover);
        self.report_waiting(&taken_over.map(|((service, _), _)| *service).collect());

        let waits: Waits = waits.iter().take(SLOTS_MAX).map(|(slot, wait)| (*slot, *wait)).collect();
        let own = self.own();
        if waits.is_empty() {
            own.withdraw(&ItemKey::Waits);
        } else {
            own.put(&Item::make(0, &ItemKey::Waits, Some(wire::encode(&waits))));
        }
        self.changes += 1;
    }
}
