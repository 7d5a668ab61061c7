//! Tasks where room is short, or where they may run no longer.

use super::*;
use crate::intent::model::constraint::Constraint;
use crate::intent::model::node::{Availability, NodeIntent, NodeSpec};

/// Node 0 of two with one CPU each, one of the two replicas of a service that takes a CPU, and which of them.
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
fn what_runs_is_not_ended_for_what_does_not_run_yet_and_no_node_is_filled_beyond_what_it_has() {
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
        assert_eq!(after, slot, "with its room free the slot starts that the plan has here");
    }
    assert!(displaced > 0, "the plan never left the slot that ran without a node");
}

/// Found by a simulation: a node was drained for ever, since the one that should run its task ran another for which no
/// node had room.
#[test]
fn a_task_that_has_to_go_does_not_wait_for_a_node_that_runs_what_has_no_room() {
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
    assert!(displaced > 0, "the plan never gave the other node the slot that ran here");
}

/// A label is taken off the only node that had it: no node may run the task any more, and this one does not go on. But
/// what has no node for a moment only, as while many nodes come back, runs on: it was stopped, and nothing ran in its
/// place.
#[test]
fn a_task_ends_where_its_constraints_are_met_no_longer_though_no_node_takes_it() {
    let mut web = service(1, "web", 1, 1);
    web.spec.placement.constraints = alloc::vec![Constraint::parse("node.labels.disk==ssd").expect("it is one")];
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

/// Found by a simulation: the old tasks ran on, as no node had room for them, and the new ones waited for theirs.
#[test]
fn an_update_to_fewer_tasks_on_a_node_ends_those_for_which_there_is_no_room_any_more() {
    for rebalance in [true, false] {
        let web = |revision| {
            let mut web = service(1, "web", 5, revision);
            let off = (!rebalance).then(|| ("shoal.rebalance".into(), "off".into()));
            web.spec.labels.extend(off);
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
