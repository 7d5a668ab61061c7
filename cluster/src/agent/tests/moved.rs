//! Tasks whose slot moves to another node, comes back, or is pinned.

use super::*;
use crate::intent::model::node::{Availability, NodeIntent, NodeSpec};

#[test]
fn a_moved_task_is_kept_until_the_new_one_runs() {
    let mut world = World::new(&[service(1, "web", 1, 1)]).recovered(Vec::new());
    world.assigned = Some(id(1));
    world.settle();
    assert_eq!(world.running(), [(1, 1)], "nobody else runs it yet");
    let address = world.plan().blocks[&id(1)].host(2);
    for (epoch, state, kept) in
        [(1, TaskState::Starting, true), (2, TaskState::Failed, true), (3, TaskState::Running, false)]
    {
        report(&mut world.reports, 1, epoch, [task(50, 1, 1, state, address)]);
        world.hand_over();
        assert_eq!(!world.running().is_empty(), kept, "{state:?}");
    }
    assert_eq!(world.in_state(TaskState::Shutdown), [(1, 1)]);
    assert_eq!(world.started.len(), 1);
}

/// Found by a simulation: the successor of a task ran and ended before its node could report it.
#[test]
fn a_moved_task_ends_when_the_new_one_has_done_its_work_or_when_no_other_will_come_and_it_has_to_go() {
    let mut world = World::new(&[service(1, "web", 1, 1)]).recovered(Vec::new());
    world.assigned = Some(id(1));
    let address = world.plan().blocks[&id(1)].host(2);
    let past = |next| Some(Attempts { ended: 1, next, ..Attempts::default() });
    let ended = |state| [task(50, 1, 1, state, address)];
    report_past(&mut world.reports, 1, 1, ended(TaskState::Failed), past(Next::GivenUp));
    world.settle();
    assert_eq!(world.running(), [(1, 1)], "nothing better will come");
    report_past(&mut world.reports, 1, 2, ended(TaskState::Complete), past(Next::Another));
    world.settle();
    assert_eq!(world.running(), [(1, 1)], "another will follow");
    report_past(&mut world.reports, 1, 3, ended(TaskState::Complete), past(Next::Done));
    world.hand_over();
    assert_eq!(world.running(), []);

    let mut drained = World::new(&[service(1, "web", 1, 1)]).recovered(Vec::new());
    drained.assigned = Some(id(1));
    let spec = NodeSpec { availability: Availability::Drain, ..NodeSpec::default() };
    drained.intent.write_node(1, &NodeIntent { node: id(0), version: 1, index: 0, spec, removed: false });
    report_past(&mut drained.reports, 1, 1, ended(TaskState::Failed), past(Next::GivenUp));
    drained.hand_over();
    assert_eq!(drained.running(), []);
}

#[test]
fn a_moved_task_is_kept_until_a_node_that_came_back_confirms_what_it_said_before() {
    let mut world = World::new(&[service(1, "web", 1, 1)]).recovered(Vec::new());
    let address = world.plan().blocks[&id(1)].host(2);
    report(&mut world.reports, 1, 1, [task(9, 1, 1, TaskState::Running, address)]);
    world.reports.mark_unconfirmed(id(1), 1, true);
    world.assigned = Some(id(1));
    world.settle();
    assert_eq!(world.running(), [(1, 1)], "it may have lost its power");
    assert_eq!(world.agent.awaited().collect::<Vec<_>>(), [&id(1)], "and is to be asked");
    let head = world.reports.head(&id(1));
    world.reports.confirm(&id(1), Head { seq: head.seq + 1, ..head });
    world.settle();
    assert_eq!(world.running(), [(1, 1)], "it has said more, which is not known here");
    world.reports.confirm(&id(1), head);
    world.hand_over();
    assert_eq!(world.running(), []);
    assert_eq!(world.agent.awaited().next(), None);
}

#[test]
fn a_moved_task_is_kept_while_the_new_node_is_down_or_runs_another_revision() {
    let mut world = World::new(&[service(1, "web", 1, 2)]).recovered(Vec::new());
    world.assigned = Some(id(1));
    let address = world.plan().blocks[&id(1)].host(2);
    report(&mut world.reports, 1, 1, [task(50, 1, 1, TaskState::Running, address)]);
    world.settle();
    assert_eq!(world.running(), [(1, 2)], "revision 1 is neither the same nor the present");
    let mut newer = task(51, 1, 1, TaskState::Running, address);
    newer.revision = 2;
    report(&mut world.reports, 1, 2, [newer]);
    world.membership = membership(&[(1, MemberState::Down)]);
    world.settle();
    assert_eq!(world.running(), [(1, 2)], "what a node that is down reports does not count");
    world.membership = membership(&[(1, MemberState::Alive)]);
    world.hand_over();
    assert_eq!(world.running(), []);
}

/// Found by simulation seed 11 with 12 nodes: a write of another half won, whose revision was the lower number.
#[test]
fn a_moved_task_of_a_revision_that_lost_ends_once_the_present_one_runs_elsewhere() {
    let mut world = World::new(&[service(1, "web", 1, 6)]).recovered(Vec::new());
    world.settle();
    assert_eq!(world.running(), [(1, 6)]);
    world.intent.write_service(1, &service(1, "web", 1, 5));
    world.assigned = Some(id(1));
    let address = world.plan().blocks[&id(1)].host(2);
    let mut present = task(50, 1, 1, TaskState::Running, address);
    present.revision = 5;
    report(&mut world.reports, 1, 1, [present]);
    world.hand_over();
    assert_eq!(world.running(), []);
}

/// Found by simulation seed 186 with 8 nodes: the plan changed twice, and each of two nodes ended its task because it
/// heard of the other's.
#[test]
fn a_task_runs_on_for_a_moment_beside_the_one_that_took_over_and_stays_if_its_slot_comes_back() {
    let mut world = World::new(&[service(1, "web", 1, 1)]).recovered(Vec::new());
    let address = world.plan().blocks[&id(1)].host(2);
    report(&mut world.reports, 1, 1, [task(50, 1, 1, TaskState::Running, address)]);
    for _ in 0..2 {
        world.assigned = Some(id(1));
        world.settle();
        world.pass(SECOND / 2);
        world.assigned = Some(id(0));
        world.pass(SECOND / 2);
        assert_eq!((world.running().len(), world.started.len()), (1, 1));
    }
    world.assigned = Some(id(1));
    world.settle();
    assert_eq!(world.agent.poll_timeout(), Some(world.now.mono + SECOND));
    world.pass(SECOND);
    assert_eq!(world.running(), []);
}

#[test]
fn a_slot_that_comes_back_before_it_moved_keeps_its_task() {
    let mut world = World::new(&[service(1, "web", 3, 1)]).recovered(Vec::new());
    for assigned in [id(1), id(0), id(1), id(0)] {
        world.assigned = Some(assigned);
        world.settle();
    }
    assert_eq!((world.running().len(), world.started.len()), (3, 3));
}

/// Or a pinned slot would move whenever its task is replaced or waits to be started again.
#[test]
fn a_slot_that_stays_is_held_between_two_tasks_until_it_is_given_away() {
    let mut web = with_policy(service(1, "web", 1, 1), RestartCondition::Any, None);
    web.spec.labels.insert("shoal.rebalance".into(), "off".into());
    let mut world = World::new(core::slice::from_ref(&web)).recovered(Vec::new());
    let held = |world: &World| -> Vec<(TaskState, bool)> {
        world.own().into_iter().filter(|task| task.state.is_final()).map(|task| (task.state, task.held)).collect()
    };
    world.end(world.the_running(), 1);
    assert_eq!(world.running(), [], "it waits for its delay");
    assert_eq!(held(&world), [(TaskState::Failed, true)]);
    assert!(world.own()[0].pins_slot());
    world.pass(Duration::from_secs(1));
    let next = Service { version: 2, revision: 2, ..web };
    world.intent.write_service(2, &next);
    world.obedient = false;
    world.settle();
    let id = *world.stopping.first().expect("it is replaced");
    world.stop(id);
    assert_eq!(
        world.reports.of(&self::id(0)).map(|own| own.tasks[&id].pins_slot()),
        Some(true),
        "before another starts"
    );
    world.assigned = Some(self::id(1));
    world.settle();
    assert_eq!(held(&world), [(TaskState::Failed, false), (TaskState::Shutdown, false)]);
}

/// Found by a simulation: the oldest task counts, and that of each node was soon younger than what it knew of another.
#[test]
fn a_slot_that_stays_is_held_by_the_same_task_while_others_fail_in_quick_turns() {
    let mut web = with_policy(service(1, "web", 1, 1), RestartCondition::Any, None);
    web.spec.labels.insert("shoal.rebalance".into(), "off".into());
    web.spec.task.restart.delay_ms = 0;
    let mut world = World::new(&[web]).recovered(Vec::new());
    let first = world.the_running();
    for (each, is_kept) in [(Duration::from_millis(100), true), (Duration::from_secs(20), false)] {
        for _ in 0..3 * TASK_HISTORY_PER_SLOT {
            world.end(world.the_running(), 1);
            world.pass(each);
        }
        assert_eq!(world.in_state(TaskState::Failed).len(), TASK_HISTORY_PER_SLOT);
        assert_eq!(world.own().iter().any(|task| task.id == first && task.pins_slot()), is_kept, "{each:?}");
    }
}

#[test]
fn a_slot_that_stays_is_still_held_when_its_node_has_to_make_room_for_tasks() {
    let mut db = with_policy(service(1, "db", 1, 1), RestartCondition::Any, None);
    db.spec.labels.insert("shoal.rebalance".into(), "off".into());
    let mut world = World::new(&[db]).recovered(Vec::new());
    let first = world.the_running();
    world.end(first, 1);
    let slots = crate::limits::TASKS_PER_NODE_MAX as u32;
    world.intent.write_service(2, &with_policy(service(2, "batch", slots, 1), RestartCondition::None, None));
    world.settle();
    while world.removed.is_empty() {
        assert!(!world.containers.is_empty());
        for id in core::mem::take(&mut world.containers).into_keys() {
            world.agent.handle(world.now, TaskEvent::Ended { id, exit_code: Some(0), error: String::new() });
        }
        world.settle();
    }
    assert!(world.own().iter().any(|task| task.id == first && task.pins_slot()));
}
