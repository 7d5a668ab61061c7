//! Promise 4: no slot is pending, or waits behind the tasks of pending slots, while a node could run it.

use shoal_cluster::intent::model::service::RestartCondition;
use shoal_cluster::plan::placement::{Amounts, Binding, NodeInput, ServiceInput};
use shoal_cluster::{Cluster, ServiceId};

use super::assertions::Assertion;
use super::exceptions::Exception;
use super::replicas;
use crate::world::World;

type Slot = (ServiceId, u32);

/// Checks the slots that are free to move. Slots with pins, volumes or exclusive needs are not.
pub(super) fn check(world: &mut World) -> Result<(), String> {
    let Some((_, core)) = world.up().next() else { return Err("no node is up".to_owned()) };
    let inputs = core.plan().inputs();
    if inputs.services.iter().any(|job| Exception::StrandedIdleRoom.when(holds_idle_room(core, job))) {
        return Ok(());
    }

    let crowded = replicas::crowded(&world.nodes, core);
    for service in inputs
        .services
        .iter()
        .filter(|service| !service.global && !Exception::StrandedTied.when(!service.exclusive.is_empty()))
    {
        for number in due_slots(service) {
            let slot = (service.id, number);
            let is_bound = service.binding(number).is_some_and(|binding| binding != Binding::New);
            let assigned = core.plan().assignments.get(&slot);
            if Exception::StrandedTied.when(is_bound)
                || assigned.is_some_and(|at| {
                    !crowded.contains(at) || Exception::StrandedTied.when(inputs.pinned.contains_key(&slot))
                })
            {
                continue;
            }

            if Exception::StrandedFinished.when(may_have_finished(world, core, slot)) {
                continue;
            }

            let can_start = inputs.nodes.iter().find(|node| Some(&node.id) == assigned).is_some_and(|node| {
                let mut present = running(world, node);
                present.retain(|slot| core.plan().assignments.get(slot).is_none_or(|at| *at == node.id));
                present.contains(&slot) || fits(world, core, service, node, &present)
            });
            Assertion::Stranded.reach_if(!can_start);
            if !can_start && let Some(node) = inputs.nodes.iter().find(|node| could_run(world, core, service, node)) {
                return Err(format!("slot {number} of service {} waits, but {} has room", service.id, node.hostname));
            }
        }
    }
    Ok(())
}

/// Returns `true` if a slot's task has exited by itself, and its restart policy may not replace it.
fn may_have_finished(world: &World, core: &Cluster, slot: Slot) -> bool {
    let Some(service) = core.intent().service(&slot.0) else { return false };
    let restart = &service.spec.task.restart;
    let may_finish = restart.condition != RestartCondition::Any || restart.attempts_max.is_some();
    may_finish && !service.spec.mode.is_job() && world.watch.may_be_over(slot, Some(service.revision))
}

/// Returns the slots of a service that should have a task now.
fn due_slots(service: &ServiceInput) -> Vec<u32> {
    let slot = |number| service.job.as_ref().map_or(Some(number), |job| job.turn(service.replicas, number));
    (1..=service.replicas).filter_map(slot).collect()
}

/// Returns `true` if a job is held up by one runner, while the places of its finished runners stay reserved.
fn holds_idle_room(core: &Cluster, service: &ServiceInput) -> bool {
    let due = due_slots(service);
    let holds_up = |slot: &u32| {
        core.plan().assignments.get(&(service.id, *slot)).is_some()
            || service.binding(*slot).is_some_and(|binding| binding != Binding::New)
    };
    !service.global && due.len() < service.replicas as usize && due.iter().any(holds_up)
}

/// Returns `true` if a node is eligible for a service, and has room next to its assigned slots and other tasks.
fn could_run(world: &World, core: &Cluster, service: &ServiceInput, node: &NodeInput) -> bool {
    let assignments = &core.plan().assignments;
    let mut slots = running(world, node);
    slots.retain(|slot| assignments.get(slot) != Some(&node.id));
    slots.extend(assignments.of(&node.id));

    let is_eligible = node.active && service.may_run_on(node) && !service.avoided.contains(&node.id);
    is_eligible && fits(world, core, service, node, &slots)
}

/// Returns the slots of a node's running containers.
fn running(world: &World, node: &NodeInput) -> Vec<Slot> {
    let orders = world.nodes.iter().filter(|one| one.id == node.id).flat_map(|one| one.containers.running());
    orders.map(|order| (order.service, order.slot)).collect()
}

/// Returns `true` if a task of a service fits on a node next to these slots.
fn fits(world: &World, core: &Cluster, service: &ServiceInput, node: &NodeInput, slots: &[Slot]) -> bool {
    let Some(machine) = world.nodes.iter().find(|machine| machine.id == node.id) else { return false };
    let mut free = node.capacity;
    for slot in slots {
        let Some(other) = core.intent().service(&slot.0) else { continue };
        let task = machine.containers.running().find(|order| (order.service, order.slot) == *slot);
        let held = task.map_or(other.spec.reserved, |task| super::room::held(machine, core, other, &task.id));
        free = Amounts {
            nano_cpus: free.nano_cpus.saturating_sub(held.nano_cpus),
            memory_bytes: free.memory_bytes.saturating_sub(held.memory_bytes),
        };
    }

    let replicas = slots.iter().filter(|(id, _)| *id == service.id).count() as u32;
    service.reserved.fits(&free) && (service.replicas_per_node_max == 0 || replicas < service.replicas_per_node_max)
}
