//! Whether a node has been available for long enough to get running tasks from other nodes.
//!
//! The plan has no clock, so each node measures this time itself. See
//! `docs/internals/placement.md#stable-and-settled-nodes`.

use serde::{Deserialize, Serialize};

use super::Reports;
use super::item::{Item, ItemKey};
use crate::wire;

/// The state of a node that has been active and connected for the rebalance delay. Other nodes report no state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stability {
    /// The node gets running tasks only from services that are spread unevenly.
    Stable,
    /// The node has joined or returned, and gets its share of the running tasks of all services.
    WantsShare,
    /// The node gets no running tasks, so a failure elsewhere cannot cause a move to it.
    Settled,
}

impl Reports {
    /// Replaces this node's stability.
    pub fn report_stability(&mut self, stability: Option<Stability>) {
        let own = self.own();
        let effect = match stability {
            Some(_) if stability == own.stability => None,
            Some(stability) => Some(own.put(&Item::make(0, &ItemKey::Stability, Some(wire::encode(&stability))))),
            None => own.withdraw(&ItemKey::Stability),
        };

        if let Some(effect) = effect {
            self.count_change(self.own, effect);
        }
    }
}
