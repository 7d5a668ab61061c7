//! The restart history of a slot, which lets the next node that runs the slot continue the restart policy.
//!
//! Every node that runs or used to run a slot reports its history. The report with the most exited tasks applies, even
//! if its node is down. `crate::plan::attempts` reads these reports. See `docs/internals/rollouts.md#restarts`.

use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::Reports;
use super::item::{Item, ItemKey};
use crate::id::ServiceId;
use crate::limits::{ATTEMPTS_COUNTED_MAX, ATTEMPTS_PER_NODE_MAX};
use crate::wire::extension;

/// A service, one of its slots, and the revision of the tasks.
pub type AttemptsKey = (ServiceId, u32, u64);

/// The history of a slot's tasks of one revision, including tasks on other nodes. A longer history compares greater.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Attempts {
    /// The number of tasks that exited by themselves. It never decreases.
    pub ended: u64,
    pub next: Next,
    /// The number of consecutive exits. The restart delay doubles with each.
    pub in_a_row: u64,
    /// The time of the last exit, in milliseconds since the Unix epoch on the clock of the task's node.
    pub since_ms: u64,
    /// For each of the last [`ATTEMPTS_COUNTED_MAX`] restarts, the milliseconds after `since_ms` for which it stays in
    /// the window of the restart policy.
    pub counted_ms: Vec<u64>,
    /// The service version since which the slot has been assigned this revision. Counting restarts if the slot changes
    /// to another revision and back.
    pub version: u64,
}

/// Whether another task will start in a slot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Next {
    /// Another task starts after the delay of the restart policy.
    #[default]
    Another,
    /// The last task has failed or was a server, and the restart policy allows no further attempt.
    GivenUp,
    /// The last task has completed successfully, and the restart policy does not restart it.
    Done,
}

impl Attempts {
    /// Returns `true` if no further task of this revision will start in the slot on any node.
    pub fn is_over(&self) -> bool {
        self.next != Next::Another
    }
}

impl Reports {
    /// Reports the restart history of a slot, or withdraws it if `attempts` is `None`. Does nothing if that would
    /// exceed a limit.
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
