//! Tests for slots with a restart history from this node or from another node.

use super::*;
use crate::intent::model::history::{Ended, Kept};

fn migration() -> Service {
    with_policy(service(1, "migrate", 1, 1), RestartCondition::None, None)
}

fn past(ended: u64, next: Next, since_ms: u64) -> Option<Attempts> {
    Some(Attempts { ended, next, in_a_row: ended, since_ms, ..Attempts::default() })
}

fn own_past(world: &World) -> Option<Attempts> {
    world.reports.of(&id(0)).and_then(|own| own.attempts.get(&(ServiceId([1; 16]), 1, 1)).cloned())
}

/// Restarts the daemon, which then finds all containers running.
fn restart(world: World) -> World {
    let (next, live) = new_daemon(world);
    next.recovered(live)
}

/// Returns a new daemon with the previous daemon's durable state, and the containers that it will find.
fn new_daemon(world: World) -> (World, Vec<TaskOrder>) {
    let reported = own_past(&world);
    let live = world.containers.values().map(|(order, _)| order.clone()).collect();
    let mut next = World { agent: Agent::new(id(0), 2), reports: Reports::new(id(0), 2), started: Vec::new(), ..world };
    next.reports.report_attempts((ServiceId([1; 16]), 1, 1), reported.as_ref());
    next.containers = BTreeMap::new();
    (next, live)
}

fn kept(version: u64, revision: u64, ended: Ended) -> Kept {
    Kept { version, revision, author: id(0), written_ms: 0, ended, spec: migration().spec }
}

#[test]
fn finished_slot_is_never_started_again() {
    for next in [Next::Done, Next::GivenUp] {
        for state in [MemberState::Alive, MemberState::Down] {
            let mut world = World::new(&[migration()]);
            world.membership = membership(&[(1, state)]);
            report_past(&mut world.reports, 1, 1, [], past(1, next, 0));
            let world = world.recovered(Vec::new());
            assert!(world.started.is_empty(), "{next:?} on a node that is {state:?}");

            // This node now reports the history itself, in case the other node never returns.
            let mut world = restart(world);
            assert_eq!((world.started.len(), own_past(&world)), (0, past(1, next, 0)));

            let again = Service { revision: 2, ..migration() };
            world.intent.write_service(2, &again);
            world.settle();
            assert_eq!(world.running(), [(1, 2)]);
            assert_eq!(own_past(&world), None, "the old revision's history is retracted");
        }
    }
}

#[test]
fn backoff_survives_a_restart_or_a_move() {
    let mut world = World::new(&[service(1, "web", 1, 1)]).recovered(Vec::new());
    for delay in [1, 2, 4] {
        world.end(world.the_running(), 1);
        assert_eq!(world.running(), []);
        if delay < 4 {
            world.pass(Duration::from_secs(delay));
        }
    }
    let reported = own_past(&world);
    assert_eq!(
        reported.as_ref().map(|reported| (reported.ended, reported.in_a_row, reported.next)),
        Some((3, 3, Next::Another))
    );

    let mut again = restart(world);
    assert_eq!(again.running(), []);
    again.pass(Duration::from_secs(3));
    assert_eq!(again.running(), []);
    again.pass(Duration::from_secs(1));
    assert_eq!(again.running(), [(1, 1)]);

    let mut other = World::new(&[service(1, "web", 1, 1)]);
    report_past(&mut other.reports, 1, 1, [], reported.map(|reported| Attempts { since_ms: 1_000, ..reported }));
    let mut other = other.recovered(Vec::new());
    other.pass(Duration::from_secs(3));
    assert_eq!(other.running(), []);
    other.pass(Duration::from_secs(1));
    assert_eq!(other.running(), [(1, 1)]);

    other.end(other.the_running(), 1);
    assert_eq!(own_past(&other).map(|reported| (reported.ended, reported.in_a_row)), Some((4, 4)));
}

/// The daemon learns of the exit before it has read its own report of the slot.
#[test]
fn exit_while_daemon_is_down_is_counted() {
    let web = with_policy(service(1, "web", 1, 1), RestartCondition::OnFailure, Some(1));
    let history = alloc::vec![kept(3, 2, Ended::Completed)];
    let mut world = World::new(&[Service { version: 4, history, ..web }]).recovered(Vec::new());
    world.end(world.the_running(), 1);
    world.pass(SECOND);
    assert_eq!(world.running(), [(1, 1)], "the task is restarted once");

    let (mut world, found) = new_daemon(world);
    let last = found[0].id;
    let found = found.into_iter().map(|order| (order, TaskState::Running)).collect();
    world.agent.handle(world.now, TaskEvent::Recovered(found));
    world.event(TaskEvent::Ended { id: last, exit_code: Some(3), error: String::new() });
    assert_eq!((world.started.len(), world.own()[0].exit_code), (0, Some(3)));
    assert_eq!(own_past(&world).map(|reported| (reported.ended, reported.next)), Some((2, Next::GivenUp)));
}

/// A power loss must not use up the attempts of a slot.
#[test]
fn restored_history_is_pruned_and_not_counted() {
    let web = with_policy(service(1, "web", 1, 1), RestartCondition::None, None);
    let (mut world, found) = new_daemon(World::new(&[web]).recovered(Vec::new()));
    let finished = (0..=TASK_HISTORY_PER_SLOT as u8).map(|number| {
        let order = TaskOrder { id: TaskId([number; 16]), ..found[0].clone() };
        let since_ms = u64::from(number);
        (
            order,
            TaskOutcome { state: TaskState::Failed, since_ms, exit_code: None, error: "interrupted".into(), end: None },
        )
    });
    world.agent.handle(world.now, TaskEvent::History(finished.collect()));
    world.event(TaskEvent::Recovered(Vec::new()));

    assert_eq!(world.running(), [(1, 1)]);
    assert_eq!(own_past(&world), None);
    assert_eq!(world.in_state(TaskState::Failed).len(), TASK_HISTORY_PER_SLOT);
    assert_eq!(world.removed, [TaskId([0; 16])]);
    assert!(world.own().iter().any(|task| (task.since_ms, task.error.as_str()) == (2, "interrupted")));
}

/// If the exit counted as a completion, the slot's next node would never start a task.
#[test]
fn requested_stop_is_not_a_completion() {
    let web = with_policy(service(1, "web", 1, 1), RestartCondition::OnFailure, None);
    for (state, next) in [(TaskState::Running, Some(Next::Done)), (TaskState::Stopping, None)] {
        let (mut world, found) = new_daemon(World::new(core::slice::from_ref(&web)).recovered(Vec::new()));
        let last = found[0].id;
        world.agent.handle(world.now, TaskEvent::Recovered(found.into_iter().map(|order| (order, state)).collect()));
        world.event(TaskEvent::Ended { id: last, exit_code: Some(0), error: String::new() });
        assert_eq!(own_past(&world).map(|reported| reported.next), next, "{state:?}");
        assert_eq!(world.started.len(), usize::from(next.is_none()));
    }
}

#[test]
fn running_task_overrides_remote_give_up() {
    let mut world = World::new(&[service(1, "web", 1, 1)]).recovered(Vec::new());
    report_past(&mut world.reports, 1, 1, [], past(4, Next::GivenUp, 0));
    world.settle();
    assert_eq!(world.running(), [(1, 1)]);
    assert_eq!(
        own_past(&world).map(|reported| (reported.ended, reported.next)),
        Some((5, Next::Another)),
        "the override is reported"
    );

    world.end(world.the_running(), 1);
    world.pass(Duration::from_secs(1));
    assert_eq!(world.running(), [(1, 1)]);
}

#[test]
fn returning_to_a_revision_resets_its_history() {
    for (ended, starts) in [(Ended::Completed, 1), (Ended::RolledBack, 0)] {
        let history = alloc::vec![kept(3, 2, ended), kept(2, 1, Ended::Completed)];
        let mut world = World::new(&[Service { version: 4, history, ..migration() }]);
        report_past(&mut world.reports, 1, 1, [], past(1, Next::Done, 0));
        assert_eq!(world.recovered(Vec::new()).started.len(), starts, "{ended:?}");
    }
}
