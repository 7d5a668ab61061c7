//! The revisions whose tasks keep failing on a node before their process starts.
//!
//! The failing node draws all conclusions itself (`crate::agent`). Placement and rollouts only read them. See
//! `docs/internals/placement.md#nodes-that-cannot-start-a-service`.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::condition::NodeCondition;
use super::item::{Item, ItemKey};
use super::{NodeReport, Reports, truncate};
use crate::id::{NodeId, ServiceId};
use crate::limits::ERROR_BYTES_MAX;
use crate::wire::extension::{self, Extensible};

/// A service and one of its revisions.
pub type StartFailureKey = (ServiceId, u64);

/// Describes that a node cannot start a revision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartFailure {
    pub cause: Cause,
    /// Whether placement should assign the service's slots to other nodes.
    pub avoid: bool,
    /// Whether the node is still starting the previous revision again in the slots that failed to update.
    pub restoring: bool,
    /// Whether the failure is shown as a condition of the node.
    pub is_condition: bool,
    /// The error of a failed task.
    pub error: String,
}

/// The likely cause of a [`StartFailure`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// No other node has tried the revision yet.
    Unknown,
    /// The revision is known to start, so the problem is on this node.
    Host,
    /// The revision is not known to start. It has failed on another node too, or no other node can try it.
    Revision,
}

impl Extensible for StartFailure {}

impl Reports {
    /// Reports that this node cannot start a revision, or withdraws the report if `failure` is `None`.
    pub fn report_start_failure(&mut self, key: StartFailureKey, failure: Option<StartFailure>) {
        let item = ItemKey::StartFailure(key);
        let effect = match failure {
            Some(mut failure) => {
                truncate(&mut failure.error, ERROR_BYTES_MAX);
                Some(self.own().put(&Item::make(0, &item, Some(extension::encode(&failure)))))
            }
            None => self.own().withdraw(&item),
        };

        if let Some(effect) = effect {
            self.count_change(self.own, effect);
        }
    }

    /// Returns each pair of a service and a node that placement should avoid because of a start failure.
    pub fn avoided(&self) -> impl Iterator<Item = (ServiceId, NodeId)> {
        self.nodes.iter().flat_map(|(node, report)| {
            let avoided = report.start_failures.iter().filter(|(_, failure)| failure.avoid);
            avoided.map(move |((service, _), _)| (*service, *node))
        })
    }
}

impl NodeReport {
    /// Returns `true` if a check of the node's host has found a problem that keeps the service from starting.
    pub fn is_blocked(&self, service: &ServiceId) -> bool {
        self.conditions.iter().any(|condition| condition.blocks.contains(service))
    }

    /// Returns the node's conditions, followed by the start failures that none of those conditions explains.
    pub fn all_conditions(&self) -> Vec<NodeCondition> {
        let mut services_by_error: BTreeMap<&String, BTreeSet<ServiceId>> = BTreeMap::new();
        for ((service, _), failure) in self.start_failures.iter() {
            if failure.is_condition && !self.is_blocked(service) {
                services_by_error.entry(&failure.error).or_default().insert(*service);
            }
        }

        let failures = services_by_error.into_iter().map(|(text, blocks)| NodeCondition { text: text.clone(), blocks });
        self.conditions.iter().cloned().chain(failures).collect()
    }
}
