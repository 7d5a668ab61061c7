use super::*;
use crate::id::RolloutId;
use crate::intent::model::history::{Ended, Kept};
use crate::intent::model::update::{FailureAction, Rollout, Ruling, UpdateConfig, UpdateOrder, Verdict};
use crate::plan::rollout;
use crate::wire::extension::FORMAT;

const MONITOR: Duration = Duration::from_millis(400);
const ROLLOUT: RolloutId = RolloutId(7);

/// A service of so many slots that is to move from revision 1 to revision 2.
fn moving(replicas: u32, edit: impl FnOnce(&mut UpdateConfig)) -> Service {
    let before = service(1, "web", replicas, 1);
    let mut after = service(1, "web", replicas, 2);
    after.spec.update = UpdateConfig { monitor_ms: 400, ..UpdateConfig::default() };
    edit(&mut after.spec.update);
    after.spec.rollback = UpdateConfig { monitor_ms: 400, ..UpdateConfig::default() };
    after.rollout = Some(Rollout { id: ROLLOUT, started_ms: 1, backward: false });
    after.history = alloc::vec![Kept {
        version: 1,
        revision: 1,
        author: id(0),
        written_ms: 1,
        ended: Ended::Completed,
        spec: before.spec,
    }];
    after
}

/// All slots run revision 1, then the service is to move.
fn world(replicas: u32, edit: impl FnOnce(&mut UpdateConfig)) -> World {
    let mut world = World::new(&[service(1, "web", replicas, 1)]).recovered(Vec::new());
    world.beside = true;
    world.intent.write_service(1, &moving(replicas, edit));
    world.settle();
    world
}

fn rule(world: &mut World, verdict: Verdict) {
    let ruling = Ruling { service: ServiceId([1; 16]), rollout: ROLLOUT, verdict, task: None };
    world.intent.write_ruling(1, &ruling);
    world.settle();
}

fn newest(world: &World, revision: u64) -> TaskId {
    world.started.iter().rev().find(|order| order.revision == revision).expect("one was started").id
}

/// Returns what nodes say of the slots that failed on their way to the new revision.
fn failures(world: &World) -> Vec<Failures> {
    world.reports.failures(&ServiceId([1; 16]), ROLLOUT.there()).map(|(_, told)| told.clone()).collect()
}

#[test]
fn the_next_slots_move_when_those_before_have_run_for_the_monitor_time_and_the_delay() {
    let mut world = world(4, |config| (config.parallelism, config.delay_ms) = (2, 600));
    assert_eq!(world.running(), [(1, 2), (2, 2), (3, 1), (4, 1)]);
    world.pass(MONITOR);
    assert_eq!(world.running(), [(1, 2), (2, 2), (3, 1), (4, 1)], "the delay is not over");
    world.pass(Duration::from_millis(600));
    assert_eq!(world.running(), [(1, 2), (2, 2), (3, 2), (4, 2)]);
    assert!(world.own().iter().filter(|task| task.stable == Some(ROLLOUT.there())).count() == 2);
}

#[test]
fn a_slot_that_fails_is_told_and_the_others_stay_until_a_verdict() {
    let mut world = world(3, |_| ());
    world.end(newest(&world, 2), 1);
    assert_eq!(failures(&world), [Failures { slots: BTreeSet::from([1]), task: newest(&world, 2) }]);
    world.pass(Duration::from_secs(2));
    world.pass(MONITOR);
    assert_eq!(world.running(), [(1, 2), (2, 1), (3, 1)], "the slot is tried again, and no other moves");
    rule(&mut world, Verdict::Paused);
    world.pass(MONITOR * 10);
    assert_eq!(world.running(), [(1, 2), (2, 1), (3, 1)]);
    // A task of a slot that has not moved dies, and its successor is not of the revision that failed.
    let old =
        world.own().into_iter().find(|task| task.slot == 3 && task.state == TaskState::Running).expect("it runs").id;
    world.end(old, 1);
    world.pass(Duration::from_secs(2));
    assert_eq!(world.running(), [(1, 2), (2, 1), (3, 1)]);
    rule(&mut world, Verdict::RolledBack);
    assert_eq!(world.running(), [(1, 1), (2, 1), (3, 1)]);
}

/// The first slots prove the revision; the others are watched while the next ones move, and the rollout ends when all
/// were.
#[test]
fn once_one_task_has_run_for_the_monitor_time_the_others_move_after_the_delay() {
    let mut world = world(4, |config| config.delay_ms = 100);
    world.pass(MONITOR);
    assert_eq!(world.running(), [(1, 2), (2, 1), (3, 1), (4, 1)], "none is proven yet");
    world.pass(Duration::from_millis(100));
    assert_eq!(world.running(), [(1, 2), (2, 2), (3, 1), (4, 1)]);
    world.pass(Duration::from_millis(100));
    assert_eq!(world.running(), [(1, 2), (2, 2), (3, 2), (4, 1)]);
    world.pass(Duration::from_millis(100));
    assert_eq!(world.running(), [(1, 2), (2, 2), (3, 2), (4, 2)]);
    world.pass(Duration::from_millis(100));
    let web = world.intent.service(&ServiceId([1; 16])).expect("it is there").clone();
    assert!(world.own().iter().all(|task| task.state.is_final() || task.stable == Some(ROLLOUT.there())));
    let ruling = |world: &World| {
        let plan = world.plan();
        rollout::ruling(&web, Verdict::Progressing, world.planes(&plan)).map(|ruling| ruling.verdict)
    };
    assert_eq!(ruling(&world), None, "the last is watched still");
    world.pass(MONITOR);
    assert_eq!(ruling(&world), Some(Verdict::Completed));
}

#[test]
fn what_fails_within_the_monitor_time_counts_though_the_next_slot_has_moved() {
    let mut world = world(4, |_| ());
    world.pass(MONITOR);
    assert_eq!(world.running(), [(1, 2), (2, 2), (3, 2), (4, 2)], "no delay, and all run at once here");
    world.end(newest(&world, 2), 1);
    assert_eq!(failures(&world)[0].slots, BTreeSet::from([4]));
}

#[test]
fn what_fails_after_the_monitor_time_is_no_failure_of_the_rollout() {
    let mut world = world(2, |config| config.delay_ms = 60_000);
    world.pass(MONITOR * 2);
    world.end(newest(&world, 2), 1);
    assert!(failures(&world).is_empty());
}

#[test]
fn a_node_that_says_that_slots_of_others_failed_stops_no_rollout() {
    let mut world = world(3, |_| ());
    let mut liar = Reports::new(id(7), 1);
    liar.begin();
    let lie = Failures { slots: (1..=3).collect(), task: TaskId([7; 16]) };
    liar.report_failures(ServiceId([1; 16]), ROLLOUT.there(), Some(&lie));
    world.reports.follow(&liar.range(&id(7), Head::default(), usize::MAX).expect("it says something"));
    assert_eq!(failures(&world), [lie]);
    world.pass(MONITOR);
    assert_eq!(world.running(), [(1, 2), (2, 2), (3, 2)]);
}

#[test]
fn failures_that_may_be_hold_up_nobody() {
    let mut world =
        world(2, |config| (config.failure_ratio_max_ppm, config.failure_action) = (0, FailureAction::Continue));
    world.end(newest(&world, 2), 1);
    assert_eq!(world.running(), [(2, 2)], "the second slot moves while the first waits to be tried again");
}

#[test]
fn start_first_the_old_task_stays_until_the_new_one_has_run_for_the_monitor_time() {
    let mut world = world(2, |config| (config.order, config.delay_ms) = (UpdateOrder::StartFirst, 400));
    assert_eq!(world.running(), [(1, 1), (1, 2), (2, 1)]);
    world.pass(MONITOR);
    assert_eq!(world.running(), [(1, 2), (2, 1)]);
    world.pass(MONITOR);
    assert_eq!(world.running(), [(1, 2), (2, 2)], "it is proven");
}

#[test]
fn start_first_a_new_task_that_fails_never_takes_the_old_one_away() {
    let mut world = world(2, |config| config.order = UpdateOrder::StartFirst);
    world.end(newest(&world, 2), 1);
    assert_eq!(world.running(), [(1, 1), (2, 1)]);
    for verdict in [Verdict::RolledBack, Verdict::RollbackCompleted] {
        rule(&mut world, verdict);
        assert_eq!(world.running(), [(1, 1), (2, 1)]);
    }
}

/// Found by a simulation: beside a task that no node has room for, a rollout that starts first waited for ever.
#[test]
fn start_first_the_new_task_takes_the_room_of_the_old_one() {
    let mut world = World::new(&[service(1, "web", 1, 1), service(2, "large", 1, 1)]).recovered(Vec::new());
    world.beside = true;
    let mut large = service(2, "large", 1, 1);
    large.spec.reserved.nano_cpus = u64::MAX;
    world.intent.write_service(1, &large);
    let mut web = moving(1, |config| config.order = UpdateOrder::StartFirst);
    web.spec.placement.replicas_per_node_max = 1;
    world.intent.write_service(1, &web);
    world.settle();
    assert_eq!(world.running(), [(1, 1), (1, 1), (1, 2)], "the large one runs on");
    world.pass(MONITOR);
    assert_eq!(world.running(), [(1, 1), (1, 2)]);
}

#[test]
fn a_full_node_keeps_what_it_runs_and_replaces_it_start_first() {
    let mut world = World::new(&[service(1, "web", 260, 1)]);
    (world.membership, world.assigned, world.beside) = (membership(&[(1, MemberState::Down)]), None, true);
    let mut world = world.recovered(Vec::new());
    assert_eq!(world.running().len(), 253, "by the rules of earlier formats");
    world.intent.raise_format(1, FORMAT);
    world.settle();
    assert_eq!(world.running().len(), 253, "nothing ends for the new rule");
    let start_first = |config: &mut UpdateConfig| (config.order, config.parallelism) = (UpdateOrder::StartFirst, 0);
    world.intent.write_service(1, &moving(260, start_first));
    world.settle();
    (0..3).for_each(|_| world.pass(MONITOR));
    let new = world.running().into_iter().filter(|(_, revision)| *revision == 2).count();
    assert!(new >= 6, "only {new} were replaced");
}

#[test]
fn on_the_way_back_its_own_parallelism_holds() {
    let mut world = world(4, |config| config.parallelism = 0);
    assert_eq!(world.running(), [(1, 2), (2, 2), (3, 2), (4, 2)], "all at once");
    let mut service = moving(4, |config| config.parallelism = 0);
    service.spec.rollback.delay_ms = 400;
    world.intent.write_service(1, &service);
    rule(&mut world, Verdict::RolledBack);
    assert_eq!(world.running(), [(1, 1), (2, 2), (3, 2), (4, 2)], "one at a time");
    world.pass(MONITOR);
    for back in 2..=4 {
        world.pass(MONITOR);
        assert_eq!(world.running().iter().filter(|(_, revision)| *revision == 1).count(), back);
    }
}

#[test]
fn scaled_up_on_the_way_new_slots_run_the_base_until_it_is_their_turn() {
    let mut world = world(2, |_| ());
    world.intent.write_service(1, &moving(4, |_| ()));
    world.settle();
    assert_eq!(world.running(), [(1, 2), (2, 1), (3, 1), (4, 1)]);
    for _ in 0..3 {
        world.pass(MONITOR);
    }
    assert_eq!(world.running(), [(1, 2), (2, 2), (3, 2), (4, 2)]);
}

/// Found by a simulation: nothing was said between the order to start and the end.
#[test]
fn a_task_that_does_not_even_start_has_failed_too() {
    let mut world = World::new(&[service(1, "web", 2, 1)]).recovered(Vec::new());
    world.obedient = false;
    world.intent.write_service(1, &moving(2, |_| ()));
    world.settle();
    let stopped = *world.stopping.first().expect("one stops");
    world.stop(stopped);
    world.settle();
    let started = newest(&world, 2);
    world.containers.remove(&started);
    world.event(TaskEvent::Ended { id: started, exit_code: None, error: "no such image".into() });
    assert_eq!(failures(&world)[0].slots, BTreeSet::from([1]));
}

/// Found by `shoal-simulations steps`: the daemon dies with two tasks in a slot, and none is known to have arrived
/// after.
#[test]
fn a_slot_that_moved_stays_moved_when_its_daemon_starts_again() {
    let start_first = |config: &mut UpdateConfig| config.order = UpdateOrder::StartFirst;
    let earlier = world(2, |config| (config.parallelism, config.order) = (2, UpdateOrder::StartFirst));
    assert_eq!(earlier.running(), [(1, 1), (1, 2), (2, 1), (2, 2)]);
    let mut again = World::new(&[moving(2, start_first)]);
    again.agent = Agent::new(id(0), 2);
    again.beside = true;
    again.intent.claim_block(1, earlier.block().expect("it was claimed"));
    let mut again = again.recovered(earlier.containers.into_values().map(|(order, _)| order).collect());
    assert_eq!(again.running(), [(1, 1), (1, 2), (2, 1), (2, 2)], "the newer of the two is not taken away");
    again.pass(MONITOR);
    assert_eq!(again.running(), [(1, 2), (2, 2)]);
}

/// Found by a simulation: what the daemon found running counted as moved, since its slot was to go back.
#[test]
fn start_first_a_slot_goes_back_in_its_turn_when_its_daemon_starts_again() {
    let start_first = |config: &mut UpdateConfig| (config.parallelism, config.order) = (0, UpdateOrder::StartFirst);
    let mut earlier = world(3, start_first);
    earlier.pass(MONITOR);
    assert_eq!(earlier.running(), [(1, 2), (2, 2), (3, 2)]);
    let mut service = moving(3, start_first);
    service.spec.rollback.order = UpdateOrder::StartFirst;
    let mut again = World::new(&[service]);
    again.agent = Agent::new(id(0), 2);
    again.beside = true;
    again.intent.claim_block(1, earlier.block().expect("it was claimed"));
    rule(&mut again, Verdict::RolledBack);
    let mut again = again.recovered(earlier.containers.into_values().map(|(order, _)| order).collect());
    again.settle();
    assert_eq!(again.running(), [(1, 1), (1, 2), (2, 2), (3, 2)], "one at a time");
    again.pass(MONITOR);
    assert_eq!(again.running(), [(1, 1), (2, 1), (3, 1)]);
}

/// A node that does not know yet that a slot was moved forward must not take it for one that was moved back.
#[test]
fn what_a_task_showed_before_a_rollback_is_shown_anew_on_the_way_back() {
    let mut service = moving(4, |config| config.parallelism = 2);
    service.spec.rollback.delay_ms = 400;
    let mut world = World::new(&[super::service(1, "web", 4, 1)]).recovered(Vec::new());
    world.pass(MONITOR * 2);
    world.intent.write_service(1, &service);
    world.settle();
    assert_eq!(world.running(), [(1, 2), (2, 2), (3, 1), (4, 1)]);
    rule(&mut world, Verdict::RolledBack);
    let arrived = |world: &World| {
        let (plan, goal) = (world.plan(), rollout::Goal::of(&service, Verdict::RolledBack));
        rollout::Progress::of(&service, &goal, world.planes(&plan)).arrived
    };
    assert_eq!(arrived(&world), BTreeSet::from([3, 4]), "what has not moved has run for long enough");
    world.pass(MONITOR);
    assert_eq!(arrived(&world), BTreeSet::from([1, 3, 4]));
    let mut early = world.own().into_iter().find(|task| task.slot == 3).expect("it runs").clone();
    early.stable = Some(ROLLOUT.there());
    world.reports.report_task(early);
    assert_eq!(arrived(&world), BTreeSet::from([1, 4]));
}

/// Found by a simulation: the old task ran on for ever, since the new one never ran for the monitor time.
#[test]
fn start_first_a_new_task_that_did_its_work_takes_over_too() {
    let mut world = World::new(&[service(1, "web", 2, 1)]).recovered(Vec::new());
    world.beside = true;
    let after = moving(2, |config| config.order = UpdateOrder::StartFirst);
    world.intent.write_service(1, &with_policy(after, RestartCondition::OnFailure, None));
    world.settle();
    assert_eq!(world.running(), [(1, 1), (1, 2), (2, 1)]);
    world.end(newest(&world, 2), 0);
    assert_eq!(world.running(), [(2, 1), (2, 2)], "the slot has arrived, and the next one moves");
}

/// Found by a simulation: a rollout to what a slot had given up before waited for it for ever.
#[test]
fn a_slot_whose_task_ended_for_good_has_arrived_until_another_follows() {
    let never = |service| with_policy(service, RestartCondition::None, None);
    let mut world = World::new(&[never(service(1, "web", 2, 2))]).recovered(Vec::new());
    world.end(newest(&world, 2), 1);
    let after = never(moving(2, |_| ()));
    world.intent.write_service(1, &after);
    world.settle();
    let arrived = |world: &World, service: &Service| {
        let (plan, goal) = (world.plan(), rollout::Goal::of(service, Verdict::Progressing));
        rollout::Progress::of(service, &goal, world.planes(&plan)).arrived
    };
    world.pass(MONITOR);
    assert_eq!(arrived(&world, &after), BTreeSet::from([1, 2]));
    // The same image once more: there is a task to come.
    let again = Service { revision: 3, ..after.clone() };
    world.intent.write_service(1, &again);
    world.settle();
    assert!(!arrived(&world, &again).contains(&2));
}
