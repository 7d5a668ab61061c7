//! Checks that no node is overcommitted: its assigned tasks reserve no more than the node has.

use shoal_cluster::intent::model::node::Availability;
use shoal_cluster::intent::model::service::{Reserved, Service};
use shoal_cluster::plan::placement::Assignments;
use shoal_cluster::{Cluster, NodeId, ServiceId, TaskId};

use super::assertions::Assertion;
use super::exceptions::Exception;
use crate::node::Node;
use crate::world::World;

/// Sums the reservations of tasks that run on their assigned node. Paused nodes are skipped, because their tasks stay
/// even if the reservations grow.
pub(super) fn check(world: &mut World) -> Result<(), String> {
    let Some((_, core)) = world.up().next() else { return Err("no node is up".to_owned()) };

    for (index, node) in world.nodes.iter().enumerate() {
        let wanted = core.intent().nodes().get(&node.id).map(|wanted| wanted.spec.availability);
        let Some(member) = core.membership().members().get(&node.id) else { continue };
        if Exception::NodeIsPaused.when(wanted == Some(Availability::Pause)) {
            continue;
        }

        let mut nano_cpus = 0_u64;
        let mut memory_bytes = 0_u64;
        for order in node.containers.running() {
            let here = core.plan().assignments.get(&(order.service, order.slot)) == Some(&node.id);
            if let Some(service) = core.intent().service(&order.service).filter(|_| here) {
                nano_cpus += service.spec.reserved.nano_cpus;
                memory_bytes += service.spec.reserved.memory_bytes;
            }
        }

        let has_cpus = member.meta.nano_cpus;
        let has_bytes = member.meta.memory_bytes;
        Assertion::Room.reach_if(nano_cpus > 0 || memory_bytes > 0);
        if nano_cpus > has_cpus || memory_bytes > has_bytes {
            return Err(format!(
                "{nano_cpus} nano-CPUs and {memory_bytes} bytes are reserved on node {index}, \
                 which has {has_cpus} and {has_bytes}"
            ));
        }
    }

    Ok(())
}

/// Returns the most that a task may hold. If its service now asks for more than the whole machine has, the task still
/// has the reservation with which it started.
pub(super) fn held(machine: &Node, core: &Cluster, service: &Service, task: &TaskId) -> Reserved {
    let wanted = service.spec.reserved;
    let meta = core.membership().members().get(&machine.id).map(|member| &member.meta);
    let fits = meta.is_none_or(|has| wanted.nano_cpus <= has.nano_cpus && wanted.memory_bytes <= has.memory_bytes);
    if fits {
        return wanted;
    }
    machine.containers.find(task).map_or(wanted, |container| container.reserved)
}

/// Returns `true` if unassigned tasks use so many resources that the machine's assigned slots do not fit.
pub(super) fn is_full(
    machine: &Node,
    core: &Cluster,
    assignments: &Assignments,
    tasks: impl Iterator<Item = (TaskId, ServiceId, u32)>,
) -> bool {
    let mut needed = Vec::new();
    let mut is_limited = false;
    for (task, id, slot) in tasks.filter(|(_, id, slot)| assignments.get(&(*id, *slot)).is_none()) {
        if let Some(service) = core.intent().service(&id).filter(|service| service.spec.has_slot(slot)) {
            is_limited |= service.spec.placement.replicas_per_node_max > 0;
            needed.push(held(machine, core, service, &task));
        }
    }
    if needed.is_empty() {
        return false;
    }

    let assigned = assignments.of(&machine.id).filter_map(|(id, _)| core.intent().service(&id));
    needed.extend(assigned.map(|service| service.spec.reserved));
    let fits = core.membership().members().get(&machine.id).is_some_and(|member| {
        needed.iter().map(|one| one.nano_cpus).sum::<u64>() <= member.meta.nano_cpus
            && needed.iter().map(|one| one.memory_bytes).sum::<u64>() <= member.meta.memory_bytes
    });
    Exception::NodeIsFull.when(is_limited || !fits)
}

/// Like [`is_full`], for the tasks that a node has reported to `core`. They may have exited since.
pub(super) fn is_reported_full(nodes: &[Node], core: &Cluster, assignments: &Assignments, node: &NodeId) -> bool {
    let reported = core.reports().of(node).into_iter().flat_map(|report| report.tasks.values());
    let tasks = reported.filter(|task| !task.state.is_final()).map(|task| (task.id, task.service, task.slot));
    nodes.iter().find(|machine| machine.id == *node).is_none_or(|machine| is_full(machine, core, assignments, tasks))
}
