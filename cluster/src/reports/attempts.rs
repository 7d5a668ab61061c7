//! Attempts: what came of the tasks in a slot so far, so that whichever node has the slot next goes on from there.
//!
//! Input: what a node reports that has, or had, a slot. Output: the same, for all others. Of several reports on a slot
//! the one with the most ends counts, whether its node is up or not. Who reads them is `crate::plan::attempts`. See
//! `docs/scheduling.md#restarts`.

use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::Reports;
use super::item::{Item, ItemKey};
use crate::id::ServiceId;
use crate::limits::{ATTEMPTS_COUNTED_MAX, ATTEMPTS_PER_NODE_MAX};
use crate::wire::extension;

/// Whose attempts: a service, a slot of it, and the revision of the tasks.
pub type AttemptsKey = (ServiceId, u32, u64);

/// What came of a slot's tasks of one revision, those included that ended on other nodes. Ordered by how much it
/// knows.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Attempts {
    /// How many of them ended by themselves. It only grows.
    pub ended: u64,
    /// Whether another follows.
    pub next: Next,
    /// How many of them ended in a row: the delay doubles with each.
    pub in_a_row: u64,
    /// When the last one ended, in milliseconds since the Unix epoch by its node's clock.
    pub since_ms: u64,
    /// For how long after that each restart counts within the window of the restart policy, in milliseconds; the last
    /// [`ATTEMPTS_COUNTED_MAX`] of them.
    pub counted_ms: Vec<u64>,
    /// The version of the service since which the slot is to run this revision. If it was to run another later, and
    /// this one again, counting starts again.
    pub version: u64,
}

/// Whether another task follows in a slot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Next {
    /// One does, after the restart policy's delay.
    #[default]
    Another,
    /// None does: they failed, and the policy wants no other.
    GivenUp,
    /// None does: the last one did its work, and the policy wants no other.
    Done,
}

impl Attempts {
    /// Returns `true` if no other task of this revision follows in the slot, on any node.
    pub fn is_over(&self) -> bool {
        self.next != Next::Another
    }
}

impl Reports {
    /// Reports what came of the tasks in a slot, as far as this node knows; `None` withdraws the report. Does nothing
    /// if that is more than a node may report.
    pub fn report_attempts(&mut self, key: AttemptsKey, attempts: Option<&Attempts>) {
        let known = &self.own().attempts;
        let full = known.len() >= ATTEMPTS_PER_NODE_MAX && !known.contains_key(&key);
        if attempts.is_some_and(|attempts| full || attempts.counted_ms.len() > ATTEMPTS_COUNTED_MAX) {
            return;
        }
        let item = ItemKey::Attempts(key);
        let effect = match attempts {
            Some(attempts) => Some(self.own().put(&Item::make(0, &item, Some(extension::encode(attempts))))),
            None => self.own().withdraw(&item),
        };
        if let Some(effect) = effect {
            self.count_change(self.own, effect);
        }
    }
}
