//! Keeps the placement fixed while the slots of a lost node move. See `docs/internals/placement.md#recovery`.

use alloc::sync::Arc;
use alloc::vec::Vec;

use super::forecast;
use super::placement::{Inputs, NodeInput, Placement, ServiceInput};
use crate::membership::Membership;
use crate::reports::Reports;
use crate::reports::recovery::{RecoveryId, SnapshotKey};
use crate::reports::stability::Stability;
use crate::{hash, wire};

/// A recovery that is in progress.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Recovery {
    /// The inputs with the tasks from before the recovery.
    initial: Inputs,
    /// The inputs as they will be when all slots have arrived.
    pub(super) result: Inputs,
}

impl Recovery {
    /// Forecasts the result, unless an `earlier` plan has already done so for the same inputs.
    pub(super) fn of(mut initial: Inputs, earlier: Option<Self>) -> Self {
        // Skipping to the result of rebalancing would ignore the services' parallelism.
        for stability in initial.stability.values_mut() {
            *stability = Stability::Settled;
        }
        initial.sort();
        if let Some(earlier) = earlier.filter(|earlier| earlier.initial == initial) {
            return earlier;
        }

        let mut result = initial.clone();
        forecast::settle(&mut result, &mut Vec::new());
        // A slot is bound to a node only when its volumes really exist.
        result.services = Arc::clone(&initial.services);
        Self { initial, result }
    }
}

/// Returns `true` if a task that starts on its assigned node can change other assignments.
pub(super) fn depends_on_start_order(placement: &Placement) -> bool {
    let inputs = placement.inputs();
    let assignments = placement.assignments();
    let gains_pin = |service: &ServiceInput| {
        assignments.slots(&service.id).any(|(slot, node)| inputs.pinned.get(&(service.id, slot)) != Some(&node))
    };

    placement.makes_room()
        || placement.lacks_room()
        || inputs.services.iter().filter(|service| service.pinned).any(gains_pin)
}

/// Returns the id of a recovery with these services and nodes.
pub(crate) fn id(services: &[ServiceInput], nodes: &[Arc<NodeInput>], membership: &Membership) -> RecoveryId {
    let mut parts = Vec::new();
    for node in nodes.iter().filter(|node| node.active) {
        // A daemon that restarts loses its snapshots.
        let epoch = membership.members().get(&node.id).map(|member| member.meta.epoch);
        parts.push(wire::encode(&(node.id, epoch, node.manager, &node.labels)));
    }

    for service in services {
        let size = (service.replicas, service.reserved.nano_cpus, service.reserved.memory_bytes);
        let rules = (&service.constraints, &service.platforms, &service.spread, service.replicas_per_node_max);
        parts.push(wire::encode(&(service.id, size, rules, service.pinned, &service.avoided)));
    }

    parts.sort_unstable();
    hash::rank64("recovery", &[&parts.concat()])
}

/// Returns the id of the recovery that the active nodes have begun and not ended.
pub(super) fn in_progress(
    services: &[ServiceInput],
    nodes: &[Arc<NodeInput>],
    membership: &Membership,
    reports: &Reports,
) -> Option<RecoveryId> {
    if reports.iter().all(|(_, report)| report.snapshots.keys().all(|key| *key == SnapshotKey::End)) {
        return None;
    }

    let id = id(services, nodes, membership);
    let mut active = nodes.iter().filter(|node| node.active).filter_map(|node| reports.of(&node.id));
    let has_begun = active.any(|report| report.snapshots.values().any(|snapshot| snapshot.recovery == id));
    (has_begun && !has_ended(id, nodes, reports)).then_some(id)
}

/// Returns `true` if an active node has ended a recovery.
pub(crate) fn has_ended(id: RecoveryId, nodes: &[Arc<NodeInput>], reports: &Reports) -> bool {
    let mut active = nodes.iter().filter(|node| node.active).filter_map(|node| reports.of(&node.id));
    active.any(|report| report.has_snapshot(SnapshotKey::End, id))
}
