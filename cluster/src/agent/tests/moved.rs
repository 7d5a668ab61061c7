//! Tests for slots that move to another node, come back, or are pinned.

use super::*;
use crate::intent::model::node::{Availability, NodeIntent, NodeSpec};
use crate::intent::model::service::Mode;

#[test]
fn moved_task_waits_for_its_successor() {
    let mut world = World::new(&[service(1, "web", 1, 1)]).recovered(Vec::new());
    world.assigned = Some(id(1));
    world.settle();
    assert_eq!(world.running(), [(1, 1)], "no other node runs the slot yet");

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
    assert_eq!(world.reasons, [StopReason::Succeeded]);
}

#[test]
fn exit_during_a_shutdown_is_neither_a_failure_nor_a_completion() {
    for exit_code in [0, 143] {
        let mut world = World::new(&[service(1, "web", 1, 1)]).recovered(Vec::new());
        world.assigned = Some(id(1));
        world.settle();
        let task = world.the_running();

        world.event(TaskEvent::ShuttingDown);
        assert_eq!(world.in_state(TaskState::Stopping), [(1, 1)]);

        world.end(task, exit_code);
        assert_eq!(world.in_state(TaskState::Shutdown), [(1, 1)]);
        let report = world.own()[0];
        assert_eq!((report.stop_reason, report.error.as_str()), (Some(StopReason::NodeShutdown), ""));
    }
}

/// The successor may run and exit before its node reports it as running.
#[test]
fn moved_task_stops_if_its_slot_has_finished() {
    let mut world = World::new(&[service(1, "web", 1, 1)]).recovered(Vec::new());
    world.assigned = Some(id(1));
    let address = world.plan().blocks[&id(1)].host(2);
    let past = |next| Some(Attempts { ended: 1, next, ..Attempts::default() });
    let ended = |state| [task(50, 1, 1, state, address)];

    report_past(&mut world.reports, 1, 1, ended(TaskState::Failed), past(Next::GivenUp));
    world.settle();
    assert_eq!(world.running(), [(1, 1)], "the new node has given up, so the old task stays");

    report_past(&mut world.reports, 1, 2, ended(TaskState::Complete), past(Next::Another));
    world.settle();
    assert_eq!(world.running(), [(1, 1)], "the new node will restart the task");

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
fn moved_task_waits_for_a_confirmed_report() {
    let mut world = World::new(&[service(1, "web", 1, 1)]).recovered(Vec::new());
    let address = world.plan().blocks[&id(1)].host(2);
    report(&mut world.reports, 1, 1, [task(9, 1, 1, TaskState::Running, address)]);
    world.reports.mark_unconfirmed(id(1), 1, true);
    world.assigned = Some(id(1));
    world.settle();
    assert_eq!(world.running(), [(1, 1)], "node 1 may have lost power since it reported");
    assert_eq!(world.agent.awaited().collect::<Vec<_>>(), [&id(1)], "node 1 is asked to confirm");

    let head = world.reports.head(&id(1));
    world.reports.confirm(&id(1), Head { seq: head.seq + 1, ..head });
    world.settle();
    assert_eq!(world.running(), [(1, 1)], "part of node 1's report has not arrived");

    world.reports.confirm(&id(1), head);
    world.hand_over();
    assert_eq!(world.running(), []);
    assert_eq!(world.agent.awaited().next(), None);
}

#[test]
fn moved_task_ignores_invalid_successors() {
    let mut world = World::new(&[service(1, "web", 1, 2)]).recovered(Vec::new());
    world.assigned = Some(id(1));
    let address = world.plan().blocks[&id(1)].host(2);
    report(&mut world.reports, 1, 1, [task(50, 1, 1, TaskState::Running, address)]);
    world.settle();
    assert_eq!(world.running(), [(1, 2)], "revision 1 is neither the local nor the current revision");

    let mut newer = task(51, 1, 1, TaskState::Running, address);
    newer.revision = 2;
    report(&mut world.reports, 1, 2, [newer]);
    world.membership = membership(&[(1, MemberState::Down)]);
    world.settle();
    assert_eq!(world.running(), [(1, 2)], "the report of a node that is down is ignored");

    world.membership = membership(&[(1, MemberState::Alive)]);
    world.hand_over();
    assert_eq!(world.running(), []);
}

/// After a partition, a write with a lower revision number may win.
#[test]
fn winning_revision_replaces_a_moved_task() {
    let mut world = World::new(&[service(1, "web", 1, 6)]).recovered(Vec::new());
    world.settle();
    assert_eq!(world.running(), [(1, 6)]);

    world.intent.write_service(1, &service(1, "web", 1, 5));
    world.assigned = Some(id(1));
    let address = world.plan().blocks[&id(1)].host(2);
    let mut current = task(50, 1, 1, TaskState::Running, address);
    current.revision = 5;
    report(&mut world.reports, 1, 1, [current]);
    world.hand_over();
    assert_eq!(world.running(), []);
}

/// If the plan changes twice, two nodes could each stop their task because they see the other node's task.
#[test]
fn handover_delay_survives_a_plan_flap() {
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
fn slot_that_returns_early_keeps_its_task() {
    let mut world = World::new(&[service(1, "web", 3, 1)]).recovered(Vec::new());
    for assigned in [id(1), id(0), id(1), id(0)] {
        world.assigned = Some(assigned);
        world.settle();
    }
    assert_eq!((world.running().len(), world.started.len()), (3, 3));
}

/// Otherwise a pinned slot would move whenever its task is replaced or waits for a restart.
#[test]
fn pinned_slot_is_held_between_tasks() {
    let mut web = with_policy(service(1, "web", 1, 1), RestartCondition::Any, None);
    web.spec.labels.insert("shoal.rebalance".into(), "off".into());
    let mut world = World::new(core::slice::from_ref(&web)).recovered(Vec::new());
    let held = |world: &World| -> Vec<(TaskState, bool)> {
        world.own().into_iter().filter(|task| task.state.is_final()).map(|task| (task.state, task.held)).collect()
    };

    world.end(world.the_running(), 1);
    assert_eq!(world.running(), [], "the slot waits for its restart delay");
    assert_eq!(held(&world), [(TaskState::Failed, true)]);
    assert!(world.own()[0].pins_slot());

    world.pass(Duration::from_secs(1));
    let next = Service { version: 2, revision: 2, ..web };
    world.intent.write_service(2, &next);
    world.instant = false;
    world.settle();
    let id = *world.stopping.first().expect("the task is being replaced");
    world.stop(id);
    assert_eq!(
        world.reports.of(&self::id(0)).map(|own| own.tasks[&id].pins_slot()),
        Some(true),
        "the slot is pinned before the next task starts"
    );

    world.assigned = Some(self::id(1));
    world.settle();
    assert_eq!(held(&world), [(TaskState::Failed, false), (TaskState::Shutdown, false)]);
}

/// The oldest task decides the pin. If nodes forgot their oldest tasks quickly, the slot would bounce between them.
#[test]
fn crash_loop_keeps_the_pinning_task() {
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
fn task_limit_keeps_the_pinning_task() {
    let mut db = with_policy(service(1, "db", 1, 1), RestartCondition::Any, None);
    db.spec.labels.insert("shoal.rebalance".into(), "off".into());
    let mut world = World::new(&[db]).recovered(Vec::new());
    let first = world.the_running();
    world.end(first, 1);

    // Only a job runs more slots on one node than placement assigns to it at a time.
    let mut batch =
        with_policy(service(2, "batch", crate::limits::TASKS_PER_NODE_MAX as u32, 1), RestartCondition::None, None);
    batch.spec.mode = Mode::ReplicatedJob { concurrent: 200 };
    world.intent.write_service(2, &batch);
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
