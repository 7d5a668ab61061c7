//! Tests for nodes that are short of room or no longer meet a service's constraints.

use super::*;
use crate::intent::model::constraint::Constraint;
use crate::intent::model::node::{Availability, NodeIntent, NodeSpec};
use crate::intent::model::service::Reserved;

/// Returns two nodes with one CPU each and a service whose two replicas need one CPU each, and the slot on node 0.
fn one_of_two(number: u8) -> (World, u32) {
    let mut web = service(number, "web", 2, 1);
    web.spec.reserved.nano_cpus = 1;
    let mut world = World::new(&[web]);
    world.assigned = None;
    let world = world.recovered(Vec::new());
    let running = world.running();
    assert_eq!(running.len(), 1, "each of two nodes has one CPU");
    (world, running[0].0)
}

/// Returns a service whose only replica needs a whole node.
fn filling(number: u8, name: &str) -> Service {
    let mut service = service(number, name, 1, 1);
    service.spec.reserved.nano_cpus = 1;
    service
}

/// Raises a service's reservation beyond the size of a node, so that its task is stranded.
fn too_large(mut service: Service) -> Service {
    service.reserved_before = Some(service.spec.reserved);
    service.spec.reserved = Reserved { nano_cpus: 2, ..service.spec.reserved };
    service
}

#[test]
fn running_task_is_not_evicted_for_a_new_one() {
    for number in 1..30 {
        let (mut world, own) = one_of_two(number);
        let first = world.the_running();
        world.membership = membership(&[(1, MemberState::Down)]);
        world.hand_over();

        assert_eq!((world.running(), world.the_running()), (Vec::from([(own, 1)]), first));
        assert_eq!(world.plan().assignments.iter().collect::<Vec<_>>(), [((ServiceId([number; 16]), own), id(0))]);
    }
}

#[test]
fn new_task_waits_for_the_room_of_a_stranded_task() {
    let large = filling(1, "large");
    let web = filling(2, "web");
    let mut world = World::new(core::slice::from_ref(&large));
    world.membership = membership(&[(1, MemberState::Down)]);
    world.assigned = None;
    let mut world = world.recovered(Vec::new());
    let stranded = world.the_running();

    world.intent.write_service(2, &too_large(large));
    world.intent.write_service(2, &web);
    world.hand_over();
    assert_eq!(world.plan().assignments.iter().collect::<Vec<_>>(), [((web.id, 1), id(0))]);
    assert!(world.containers.keys().eq([&stranded]));

    world.end(stranded, 3);
    world.pass(SECOND * 2);
    let services: Vec<ServiceId> = world.containers.values().map(|(order, _)| order.service).collect();
    assert_eq!(services, [web.id], "the assigned slot starts once the room is free");
}

/// Otherwise a drain would never finish if the destination runs a task for which no node has room.
#[test]
fn drain_does_not_wait_for_a_full_node() {
    let web = filling(1, "web");
    let mut world = World::new(&[web.clone(), too_large(filling(2, "large"))]);
    world.assigned = None;
    let stranded = task(50, 2, 1, TaskState::Running, world.plan().blocks[&id(1)].host(2));
    report(&mut world.reports, 1, 1, [stranded]);
    let mut world = world.recovered(Vec::new());
    assert_eq!(world.running(), [(1, 1)]);

    drain_node_0(&mut world);
    assert_eq!(world.plan().assignments.iter().collect::<Vec<_>>(), [((web.id, 1), id(1))]);
    assert_eq!(world.running(), []);
    assert_eq!(world.reasons, [StopReason::NodeDrained]);
}

#[test]
fn drain_stops_a_task_that_fits_nowhere_else() {
    for number in 1..30 {
        let (mut world, own) = one_of_two(number);
        let other = task(50, number, 3 - own, TaskState::Running, world.plan().blocks[&id(1)].host(2));
        report(&mut world.reports, 1, 1, [other]);
        world.settle();
        assert_eq!(world.running(), [(own, 1)]);

        drain_node_0(&mut world);
        assert_eq!(world.running(), [], "slot {own} of service {number}");
    }
}

fn drain_node_0(world: &mut World) {
    let spec = NodeSpec { availability: Availability::Drain, ..NodeSpec::default() };
    world.intent.write_node(1, &NodeIntent { node: id(0), version: 1, index: 0, removed: false, spec });
    world.hand_over();
}

/// The label is removed from the only node that had it, so the task must stop. A slot that is unassigned only briefly,
/// as when many nodes return, must keep its task.
#[test]
fn task_stops_when_no_node_meets_constraints() {
    let mut web = service(1, "web", 1, 1);
    web.spec.placement.constraints =
        alloc::vec![Constraint::parse("node.labels.disk==ssd").expect("the constraint is valid")];
    let mut world = World::new(&[web]);
    world.assigned = None;
    let label = |labels: &[(&str, &str)], version| NodeIntent {
        node: id(0),
        version,
        index: 0,
        removed: false,
        spec: NodeSpec {
            availability: Availability::Active,
            labels: labels.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect(),
        },
    };

    world.intent.write_node(1, &label(&[("disk", "ssd")], 1));
    let mut world = world.recovered(Vec::new());
    world.settle();
    assert_eq!(world.running().len(), 1);

    world.intent.write_node(2, &label(&[], 2));
    world.settle();
    assert_eq!(world.running().len(), 1);

    world.intent.write_node(3, &label(&[("disk", "ssd")], 3));
    world.hand_over();
    assert_eq!(world.running().len(), 1);

    world.intent.write_node(4, &label(&[], 4));
    world.hand_over();
    assert_eq!(world.running(), []);
    assert_eq!(world.reasons, [StopReason::NodeUnsuitable]);
}

/// Otherwise the old tasks would keep running unassigned, and the new tasks would wait for their room forever.
#[test]
fn lower_per_node_limit_stops_surplus_tasks() {
    for rebalance in [true, false] {
        let web = |revision| {
            let mut web = service(1, "web", 5, revision);
            if !rebalance {
                web.spec.labels.insert("shoal.rebalance".into(), "off".into());
            }
            web
        };

        let mut world = World::new(&[web(1)]);
        world.membership = membership(&[(1, MemberState::Down)]);
        world.assigned = None;
        let mut world = world.recovered(Vec::new());
        assert_eq!(world.running().len(), 5);

        let mut after = web(2);
        after.spec.placement.replicas_per_node_max = 2;
        world.intent.write_service(1, &after);
        world.settle();
        for _ in 0..20 {
            world.pass(SECOND);
        }
        let revisions: Vec<u64> = world.running().iter().map(|(_, revision)| *revision).collect();
        assert_eq!(revisions, [2, 2], "rebalancing: {rebalance}");
    }
}
