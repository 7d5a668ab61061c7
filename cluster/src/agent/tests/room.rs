//! Tests for nodes that are short of room or no longer meet a service's constraints.

use super::*;
use crate::intent::model::constraint::Constraint;
use crate::intent::model::node::{Availability, NodeIntent, NodeSpec};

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

#[test]
fn running_task_is_not_evicted_for_a_new_one() {
    let mut displaced = 0;
    for number in 1..30 {
        let (mut world, own) = one_of_two(number);
        world.membership = membership(&[(1, MemberState::Down)]);
        world.settle();
        assert_eq!(world.running(), [(own, 1)]);
        let slot = world.plan().assignments.slots(&ServiceId([number; 16])).map(|(slot, _)| slot).collect::<Vec<_>>();
        displaced += usize::from(slot != [own]);

        world.end(world.the_running(), 3);
        world.pass(SECOND * 2);
        let after: Vec<u32> = world.running().iter().map(|(slot, _)| *slot).collect();
        assert_eq!(after, slot, "the assigned slot starts once the room is free");
    }
    assert!(displaced > 0, "the plan never left the running slot unassigned");
}

/// Otherwise a drain would never finish if the destination runs a task for which no node has room.
#[test]
fn drain_does_not_wait_for_a_full_node() {
    let mut displaced = 0;
    for number in 1..30 {
        let (mut world, own) = one_of_two(number);
        let other = task(50, number, 3 - own, TaskState::Running, world.plan().blocks[&id(1)].host(2));
        report(&mut world.reports, 1, 1, [other]);
        world.settle();
        assert_eq!(world.running(), [(own, 1)]);

        let spec = NodeSpec { availability: Availability::Drain, ..NodeSpec::default() };
        world.intent.write_node(1, &NodeIntent { node: id(0), version: 1, index: 0, removed: false, spec });
        world.hand_over();
        assert_eq!(world.running(), [], "slot {own} of service {number}");
        displaced += u32::from(world.plan().assignments.get(&(ServiceId([number; 16]), own)) == Some(&id(1)));
    }
    assert!(displaced > 0, "the plan never assigned the local slot to the other node");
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
