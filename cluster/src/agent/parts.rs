//! Everything that the agent remembers between two turns.

use super::history::History;
use super::resources::addresses::OwnAddresses;
use super::rivals::Rivals;
use super::storage::LocalStorage;
use super::tasks::Tasks;
use super::updates::Updates;
use crate::id::NodeId;
use crate::reports::waits::Waits;

/// The parts with state. A part changes only its own fields and its arguments.
#[derive(Clone, Debug)]
pub(crate) struct Parts {
    pub(crate) tasks: Tasks,
    pub(crate) addresses: OwnAddresses,
    pub(crate) rivals: Rivals,
    pub(crate) storage: LocalStorage,
    pub(crate) history: History,
    pub(crate) updates: Updates,
    /// The waiting slots, as they were last reported.
    pub(crate) waits: Waits,
    /// Whether the last reconciliation has missed a key. The arrival of a key does not change the plan.
    pub(crate) awaits_key: bool,
}

impl Parts {
    pub(crate) fn new(own: NodeId, epoch: u64) -> Self {
        Self {
            tasks: Tasks::default(),
            addresses: OwnAddresses::default(),
            rivals: Rivals::default(),
            storage: LocalStorage::default(),
            history: History::new(own, epoch),
            updates: Updates::default(),
            waits: Waits::new(),
            awaits_key: false,
        }
    }
}
