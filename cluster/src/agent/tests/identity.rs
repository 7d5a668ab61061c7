//! A task has the id and the creation time of the pending task, and no id is used twice.

use super::*;
use crate::plan::next_task::NextTask;

/// Returns a world whose only service was written on `author`. No task starts before [`World::recovered`].
fn world(author: u8) -> (World, Service) {
    let web = Service { author: id(author), ..with_policy(service(1, "web", 1, 1), RestartCondition::Any, None) };
    let mut world = World::new(core::slice::from_ref(&web));
    world.now.wall_ms = web.updated_ms + 60_000;
    (world, web)
}

fn pending(world: &World, service: &Service, node: u8) -> NextTask {
    NextTask::of(service, 1, &world.membership.members()[&id(node)], &world.own())
}

#[test]
fn each_task_of_a_slot_is_the_one_that_was_pending() {
    let (world, web) = world(0);
    let mut expected = pending(&world, &web, 0);
    let mut world = world.recovered(Vec::new());

    // The history of the slot overflows on the way.
    let mut seen = BTreeSet::new();
    for _ in 0..TASK_HISTORY_PER_SLOT + 3 {
        world.pass(SECOND * 600);
        let started = world.started.last().unwrap().clone();
        let origin = started.origin.unwrap();
        assert_eq!((started.id, origin.created_ms, origin.unassigned_id), (expected.id, expected.created_ms, None));
        assert!(seen.insert(started.id));

        world.end(started.id, 1);
        expected = pending(&world, &web, 0);
    }
}

#[test]
fn task_is_dated_after_its_predecessor_unless_the_clock_goes_back_very_far() {
    const HOUR_MS: u64 = 3_600_000;

    for (step_ms, is_later) in [(HOUR_MS, true), (365 * 24 * HOUR_MS, false)] {
        let mut world = world(0).0.recovered(Vec::new());
        let replace = |world: &mut World| {
            world.end(world.the_running(), 1);
            world.pass(SECOND * 600);
            world.started.last().unwrap().origin.unwrap().created_ms
        };

        world.now.wall_ms += step_ms;
        let before_ms = replace(&mut world);
        world.now.wall_ms -= step_ms;
        let after_ms = replace(&mut world);
        assert_eq!(after_ms > before_ms, is_later, "{step_ms}");
    }
}

#[test]
fn task_on_another_node_than_the_author_remembers_its_first_id() {
    let (world, web) = world(1);
    let unassigned = pending(&world, &web, 1);
    let assigned = pending(&world, &web, 0);
    assert_ne!(unassigned.id, assigned.id, "both nodes could start the slot during a partition");

    let world = world.recovered(Vec::new());
    assert_eq!(world.the_running(), assigned.id);
    assert_eq!(world.own()[0].origin.unwrap().unassigned_id, Some(unassigned.id));
}

#[test]
fn id_of_a_forgotten_task_is_not_used_again() {
    let (world, _) = world(0);
    let mut world = world.recovered(Vec::new());
    let first = world.the_running();

    world.end(first, 1);
    world.agent.parts.tasks.forget(first, &mut world.agent.outbox);
    world.pass(SECOND * 600);
    assert_ne!(world.the_running(), first);
}

#[test]
fn adopted_task_keeps_its_id_and_origin() {
    let (first, _) = world(0);
    let order = first.recovered(Vec::new()).started[0].clone();
    let of_earlier_release = TaskOrder { id: TaskId([7; 16]), origin: None, ..order.clone() };

    for order in [order, of_earlier_release] {
        let restarted = world(0).0.recovered(alloc::vec![order.clone()]);
        assert_eq!((restarted.the_running(), restarted.own()[0].origin), (order.id, order.origin));
        assert!(restarted.started.is_empty());
    }
}
