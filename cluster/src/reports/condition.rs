//! Troubles: what is wrong with a node's host, as that node reports it.
//!
//! Input: what the node has found. Output: sentences for operators on every node, and for the plan the services that
//! this node cannot start. See `docs/scheduling.md#nodes-that-cannot-start-a-service`.

use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::effect::Effect;
use super::item::{Item, ItemKey};
use super::{Reports, cut};
use crate::id::{NodeId, ServiceId};
use crate::limits::{ERROR_BYTES_MAX, ITEM_BYTES_MAX};
use crate::wire;

/// One thing that is wrong with a node's host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeCondition {
    /// What is wrong and what to type, for operators.
    pub text: String,
    /// The services whose tasks cannot start there because of it.
    pub blocks: BTreeSet<ServiceId>,
}

impl Reports {
    /// Replaces this node's troubles. What does not fit into one item is left out, from the end.
    pub fn report_conditions(&mut self, mut conditions: Vec<NodeCondition>) {
        conditions.iter_mut().for_each(|condition| cut(&mut condition.text, ERROR_BYTES_MAX));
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

    /// Returns each service that a node cannot start, with that node, in order of node.
    pub fn blocked(&self) -> impl Iterator<Item = (ServiceId, NodeId)> {
        self.nodes.iter().flat_map(|(node, report)| report.blocked().map(|service| (service, *node)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn more_troubles_than_an_item_holds_are_left_out_from_the_end() {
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
