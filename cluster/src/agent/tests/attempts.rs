//! Slots whose tasks have ended before, here or elsewhere.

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

/// The daemon starts again, and finds all containers running.
fn restart(world: World) -> World {
    let (next, live) = reborn(world);
    next.recovered(live)
}

/// Returns a new daemon, which knows what the one before made durable, and the containers that it is to find.
fn reborn(world: World) -> (World, Vec<TaskOrder>) {
    let told = own_past(&world);
    let live = world.containers.values().map(|(order, _)| order.clone()).collect();
    let mut next = World { agent: Agent::new(id(0), 2), reports: Reports::new(id(0), 2), started: Vec::new(), ..world };
    next.reports.report_attempts((ServiceId([1; 16]), 1, 1), told.as_ref());
    next.containers = BTreeMap::new();
    (next, live)
}

fn kept(version: u64, revision: u64, ended: Ended) -> Kept {
    Kept { version, revision, author: id(0), written_ms: 0, ended, spec: migration().spec }
}

#[test]
fn what_is_finished_or_given_up_is_not_started_again_where_its_slot_goes_nor_after_a_restart() {
    for next in [Next::Done, Next::GivenUp] {
        for state in [MemberState::Alive, MemberState::Down] {
            let mut world = World::new(&[migration()]);
            world.membership = membership(&[(1, state)]);
            report_past(&mut world.reports, 1, 1, [], past(1, next, 0));
            let world = world.recovered(Vec::new());
            assert!(world.started.is_empty(), "{next:?} on a node that is {state:?}");
            // It says so itself from now on, for when the other is gone for ever.
            let mut world = restart(world);
            assert_eq!((world.started.len(), own_past(&world)), (0, past(1, next, 0)));
            let again = Service { revision: 2, ..migration() };
            world.intent.write_service(2, &again);
            world.settle();
            assert_eq!(world.running(), [(1, 2)]);
            assert_eq!(own_past(&world), None, "it does not matter any more");
        }
    }
}

#[test]
fn a_crash_loop_goes_on_with_its_delays_after_a_restart_of_the_daemon_and_on_another_node() {
    let mut world = World::new(&[service(1, "web", 1, 1)]).recovered(Vec::new());
    for delay in [1, 2, 4] {
        world.end(world.the_running(), 1);
        assert_eq!(world.running(), []);
        if delay < 4 {
            world.pass(Duration::from_secs(delay));
        }
    }
    let told = own_past(&world);
    assert_eq!(told.as_ref().map(|told| (told.ended, told.in_a_row, told.next)), Some((3, 3, Next::Another)));
    let mut again = restart(world);
    assert_eq!(again.running(), []);
    again.pass(Duration::from_secs(3));
    assert_eq!(again.running(), []);
    again.pass(Duration::from_secs(1));
    assert_eq!(again.running(), [(1, 1)]);

    let mut other = World::new(&[service(1, "web", 1, 1)]);
    report_past(&mut other.reports, 1, 1, [], told.map(|told| Attempts { since_ms: 1_000, ..told }));
    let mut other = other.recovered(Vec::new());
    other.pass(Duration::from_secs(3));
    assert_eq!(other.running(), []);
    other.pass(Duration::from_secs(1));
    assert_eq!(other.running(), [(1, 1)]);
    other.end(other.the_running(), 1);
    assert_eq!(own_past(&other).map(|told| (told.ended, told.in_a_row)), Some((4, 4)));
}

/// Its node learns of the end before it looks at its own report of the slot.
#[test]
fn what_failed_while_its_daemon_was_dead_counts_after_what_failed_before() {
    let web = with_policy(service(1, "web", 1, 1), RestartCondition::OnFailure, Some(1));
    let history = alloc::vec![kept(3, 2, Ended::Completed)];
    let mut world = World::new(&[Service { version: 4, history, ..web }]).recovered(Vec::new());
    world.end(world.the_running(), 1);
    world.pass(SECOND);
    assert_eq!(world.running(), [(1, 1)], "it is tried once more");
    let (mut world, found) = reborn(world);
    let last = found[0].id;
    let found = found.into_iter().map(|order| (order, TaskState::Running)).collect();
    world.agent.handle(world.now, TaskEvent::Recovered(found));
    world.event(TaskEvent::Ended { id: last, exit_code: Some(3), error: String::new() });
    assert_eq!((world.started.len(), world.own()[0].exit_code), (0, Some(3)));
    assert_eq!(own_past(&world).map(|told| (told.ended, told.next)), Some((2, Next::GivenUp)));
}

/// What it was asked to do is not what it did: its slot is another node's, which would start nothing.
#[test]
fn a_task_that_was_asked_to_end_before_its_daemon_died_did_not_do_its_work() {
    let web = with_policy(service(1, "web", 1, 1), RestartCondition::OnFailure, None);
    for (state, next) in [(TaskState::Running, Some(Next::Done)), (TaskState::Stopping, None)] {
        let (mut world, found) = reborn(World::new(core::slice::from_ref(&web)).recovered(Vec::new()));
        let last = found[0].id;
        world.agent.handle(world.now, TaskEvent::Recovered(found.into_iter().map(|order| (order, state)).collect()));
        world.event(TaskEvent::Ended { id: last, exit_code: Some(0), error: String::new() });
        assert_eq!(own_past(&world).map(|told| told.next), next, "{state:?}");
        assert_eq!(world.started.len(), usize::from(next.is_none()));
    }
}

#[test]
fn a_slot_that_runs_here_though_another_node_gave_it_up_goes_on() {
    let mut world = World::new(&[service(1, "web", 1, 1)]).recovered(Vec::new());
    report_past(&mut world.reports, 1, 1, [], past(4, Next::GivenUp, 0));
    world.settle();
    assert_eq!(world.running(), [(1, 1)]);
    assert_eq!(own_past(&world).map(|told| (told.ended, told.next)), Some((5, Next::Another)), "as all others hear");
    world.end(world.the_running(), 1);
    world.pass(Duration::from_secs(1));
    assert_eq!(world.running(), [(1, 1)]);
}

#[test]
fn what_every_slot_has_run_before_begins_anew_when_the_service_goes_back_to_it() {
    for (ended, starts) in [(Ended::Completed, 1), (Ended::RolledBack, 0)] {
        let history = alloc::vec![kept(3, 2, ended), kept(2, 1, Ended::Completed)];
        let mut world = World::new(&[Service { version: 4, history, ..migration() }]);
        report_past(&mut world.reports, 1, 1, [], past(1, Next::Done, 0));
        assert_eq!(world.recovered(Vec::new()).started.len(), starts, "{ended:?}");
    }
}
