//! Node conditions are problems that a node has found on its own host.
//!
//! Operators can read them on every node, and the plan avoids a node for the services that it cannot start. See
//! `docs/internals/placement.md#nodes-that-cannot-start-a-service`.

use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::effect::Effect;
use super::item::{Item, ItemKey};
use super::{Reports, truncate};
use crate::id::{NodeId, ServiceId};
use crate::limits::{ERROR_BYTES_MAX, ITEM_BYTES_MAX};
use crate::wire;

/// One problem with a node's host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeCondition {
    /// A description of the problem and of the command that fixes it.
    pub text: String,
    /// The services whose tasks cannot start on the node because of the problem.
    pub blocks: BTreeSet<ServiceId>,
}

impl Reports {
    /// Replaces this node's conditions. If they do not fit in one item, the list is shortened from the end.
    pub fn report_conditions(&mut self, mut conditions: Vec<NodeCondition>) {
        for condition in &mut conditions {
            truncate(&mut condition.text, ERROR_BYTES_MAX);
        }

        while wire::encode(&conditions).len() > ITEM_BYTES_MAX {
            let last = conditions.last_mut().map(|last| &mut last.blocks).filter(|blocks| blocks.len() > 1);
            if last.and_then(BTreeSet::pop_last).is_none() {
                conditions.pop();
            }
        }

        let own = self.own();
        let effect: Option<Effect> = match &conditions[..] {
            same if own.conditions == same => None,
            [] => own.withdraw(&ItemKey::Conditions),
            _ => Some(own.put(&Item::make(0, &ItemKey::Conditions, Some(wire::encode(&conditions))))),
        };
        if let Some(effect) = effect {
            self.count_change(self.own, effect);
        }
    }

    /// Returns each pair of a service and a node that cannot start it, in order of node.
    pub fn blocked(&self) -> impl Iterator<Item = (ServiceId, NodeId)> {
        self.nodes.iter().flat_map(|(node, report)| report.blocked().map(|service| (service, *node)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excess_conditions_are_dropped() {
        let own = NodeId([1; 32]);
        let services = (0..1_000_u128).map(|number| ServiceId(number.to_be_bytes()));
        let full = NodeCondition { text: "é".repeat(1_000), blocks: services.collect() };
        let mut reports = Reports::new(own, 1);

        reports.report_conditions(alloc::vec![full.clone(), full]);
        assert_eq!(reports.of(&own).unwrap().conditions.len(), 1);
        assert!(reports.blocked().count() > 200);

        reports.report_conditions(Vec::new());
        assert_eq!(reports.blocked().count(), 0);
    }
}
