//! Checks that two nodes never run the same slot of a fenced service at once, under any fault.
//!
//! The checker looks at the simulated containers, which outlive their daemon until their lease expires. See
//! `docs/internals/membership.md#one-writer`.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_cluster::{ServiceId, TaskId, TaskOrder};

use super::assertions::Assertion;
use crate::node::Node;

/// How long a container of a fenced service outlives its daemon.
pub(crate) const LEASE: Duration = Duration::from_secs(20);

/// The fenced services. The workload never changes whether a service is fenced.
#[derive(Clone, Debug, Default)]
pub(crate) struct Fenced(BTreeSet<ServiceId>);

impl Fenced {
    /// Records that a node starts a container. A task on a share also has a lease, but its service is not fenced.
    pub(crate) fn starts(&mut self, at_us: u64, node: &mut Node, order: &TaskOrder) {
        if !order.fenced || self.contains(&order.service) {
            return;
        }

        let service = node.read(at_us).and_then(|core| core.intent().service(&order.service));
        if service.is_some_and(|service| service.spec.is_fenced()) {
            self.0.insert(order.service);
        }
    }

    pub(crate) fn contains(&self, service: &ServiceId) -> bool {
        self.0.contains(service)
    }

    /// Returns the running containers on a node that have a lease.
    pub(crate) fn running(&self, node: &Node) -> Vec<TaskId> {
        node.containers
            .running()
            .filter(|order| order.fenced || self.contains(&order.service))
            .map(|order| order.id)
            .collect()
    }

    /// Checks that no other node runs the slot of a fenced container that has just started on node `at`.
    pub(crate) fn runs(&self, nodes: &[Node], at: usize, order: &TaskOrder) -> Result<(), String> {
        if !self.contains(&order.service) {
            return Ok(());
        }

        for (other, machine) in nodes.iter().enumerate().filter(|(other, _)| *other != at) {
            Assertion::Fenced.reach();
            if machine.containers.running().any(|there| (there.service, there.slot) == (order.service, order.slot)) {
                return Err(format!("nodes {other} and {at} both run slot {} of {}", order.slot, order.service_name));
            }
        }
        Ok(())
    }
}
