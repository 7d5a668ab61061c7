//! Symptoms are failures that only one node can observe, such as OOM kills or the errors that its proxy has counted.
//!
//! Every node turns them into the same list of problems. They have no effect on the plan. See
//! `docs/internals/operations.md#problems`.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::item::{Item, ItemKey};
use super::{Reports, truncate};
use crate::id::{NodeId, ServiceId, TaskId};
use crate::limits::{ERROR_BYTES_MAX, ITEM_BYTES_MAX, SYMPTOMS_PER_NODE_MAX};
use crate::wire;

/// The symptoms of one node. Each has a description for operators, which is untrusted text.
pub type Symptoms = BTreeMap<Symptom, String>;

/// The label of a service or a container that lists the codes of the problems that are not reported for it.
pub const IGNORE_LABEL: &str = "shoal.problems.ignore";

/// The code of the problem that also fails an update.
pub const PORT_NOT_LISTENING: &str = "port-not-listening";

/// Returns `true` if these labels list the code of a problem in [`IGNORE_LABEL`].
pub fn is_ignored(labels: &BTreeMap<String, String>, code: &str) -> bool {
    labels.get(IGNORE_LABEL).is_some_and(|codes| codes.split(',').any(|listed| listed.trim() == code))
}

/// Identifies a symptom. Append new variants: a release relays the variants that it cannot decode.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Symptom {
    /// A published port or a port of the HTTPS proxy is not served.
    PortsClosed,
    AuditLogIncomplete,
    /// The identity of that member is in use on two machines.
    Duplicate(NodeId),
    /// That member is rate limited.
    Throttled(NodeId),
    /// The tasks of one slot keep failing.
    Crashes(ServiceId),
    OomKills(ServiceId),
    /// Many requests for a route of the service fail. One manager judges the requests of all nodes.
    RouteErrors(ServiceId),
    /// The standalone container with this name keeps failing.
    ContainerRestarts(String),
    ContainerUnhealthy(String),
    /// The task keeps reaching its limit on processes and threads.
    ProcessLimit(TaskId),
    /// The task listens only at a loopback address on the ports that its service publishes, or else its image exposes.
    LoopbackOnly(TaskId),
    /// The secrets and configs of the task could not be updated in place.
    ReloadFailed(TaskId),
    /// The last task of a slot has exited with code 0 as soon as it had started.
    ExitsAtOnce(ServiceId),
    /// The service's tasks have a health check from their image. This is no failure, but only their node knows it.
    CheckedByImage(ServiceId),
    /// The task fails the requests that this node's HTTPS proxy sends to it.
    RequestsFail(TaskId),
    /// The sockets of this local task show that it refuses its clients, or leaves them waiting.
    ConnectionsFail(TaskId),
    /// The cause of the service's [`Self::OomKills`] is a full node, and not the service's own limit.
    NodeFull(ServiceId),
    /// The node's processes wait for memory. This is no failure, but it can explain failures.
    MemoryPressure,
    /// The same for processor time.
    CpuPressure,
    /// Nearly all requests for a route of the service fail. It accompanies [`Self::RouteErrors`].
    RouteDown(ServiceId),
    /// This route of the service, or else one of its tasks, has failed, and too few requests have succeeded since.
    /// The description is the time of the last failure, in milliseconds since the Unix epoch.
    RouteInDoubt(ServiceId, Option<String>),
    /// This manager judges the routes, so a route without a symptom works. This is no failure. It comes after the
    /// symptoms of routes, so that the limit on symptoms drops it first.
    RoutesJudged,
}

impl Reports {
    /// Replaces this node's symptoms. Each symptom is a separate item, so only the differences are sent.
    pub fn report_symptoms(&mut self, symptoms: Symptoms) {
        let valid = symptoms.into_iter().filter(|(symptom, _)| wire::encode(symptom).len() < ITEM_BYTES_MAX / 2);
        let mut valid: Vec<(Symptom, String)> = valid.collect();
        // At the limit, failures have priority.
        valid.sort_by_key(|(symptom, _)| matches!(symptom, Symptom::CheckedByImage(_)));
        let wanted: Symptoms = valid.into_iter().take(SYMPTOMS_PER_NODE_MAX).collect();
        let own = self.own();
        let before = own.head();

        let gone: Vec<Symptom> = own.symptoms.keys().filter(|known| !wanted.contains_key(known)).cloned().collect();
        for symptom in gone {
            own.withdraw(&ItemKey::Symptom(symptom.into()));
        }
        for (symptom, mut text) in wanted {
            truncate(&mut text, ERROR_BYTES_MAX);
            if own.symptoms.get(&symptom) != Some(&text) {
                own.put(&Item::make(0, &ItemKey::Symptom(symptom.into()), Some(wire::encode(&text))));
            }
        }

        if own.head() != before {
            self.changes += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString;

    use super::*;

    #[test]
    fn symptoms_are_limited_and_withdrawn() {
        let own = NodeId([1; 32]);
        let names = (0..1_000).map(|number| number.to_string()).chain(["0".repeat(ITEM_BYTES_MAX)]);
        let mut reports = Reports::new(own, 1);

        reports.report_symptoms(names.map(|name| (Symptom::ContainerRestarts(name), "é".repeat(9_999))).collect());
        assert_eq!(reports.of(&own).unwrap().symptoms.len(), SYMPTOMS_PER_NODE_MAX);

        reports.report_symptoms(Symptoms::new());
        assert!(reports.of(&own).unwrap().symptoms.is_empty());
    }
}
