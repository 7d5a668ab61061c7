use super::*;
use crate::id::RolloutId;
use crate::intent::model::history::{Ended, Kept};
use crate::intent::model::update::{FailureAction, Rollout, Ruling, UpdateConfig, UpdateOrder, Verdict};
use crate::plan::rollout;

const MONITOR: Duration = Duration::from_millis(400);
const ROLLOUT: RolloutId = RolloutId(7);

/// Returns a service with a rollout from revision 1 to revision 2.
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

/// Returns a world in which all slots ran revision 1 and the rollout has just begun.
fn world(replicas: u32, edit: impl FnOnce(&mut UpdateConfig)) -> World {
    let mut world = World::new(&[service(1, "web", replicas, 1)]).recovered(Vec::new());
    world.beside = true;
    world.intent.write_service(1, &moving(replicas, edit));
    world.settle();
    world
}

fn rule(world: &mut World, verdict: Verdict) {
    let ruling = Ruling {
        service: ServiceId([1; 16]),
        rollout: ROLLOUT,
        verdict,
        task: None,
        canary: Default::default(),
        basis: None,
        is_unproven: false,
        has_worked_early: false,
    };
    world.intent.write_ruling(1, &ruling);
    world.settle();
}

fn newest(world: &World, revision: u64) -> TaskId {
    world.started.iter().rev().find(|order| order.revision == revision).expect("a task of the revision was started").id
}

/// Returns the failures that nodes report for the rollout.
fn failures(world: &World) -> Vec<Failures> {
    world.reports.failures(&ServiceId([1; 16]), ROLLOUT.forward()).map(|(_, reported)| reported.clone()).collect()
}

fn arrived_slots(tally: &rollout::Tally) -> BTreeSet<u32> {
    let arrived = tally.steps.iter().filter(|(_, step)| matches!(step, rollout::Step::Stable | rollout::Step::Passed));
    arrived.map(|(slot, _)| *slot).collect()
}

#[test]
fn next_slots_wait_for_monitor_and_delay() {
    let mut world = world(4, |config| {
        config.parallelism = 2;
        config.delay_ms = 600;
    });
    assert_eq!(world.running(), [(1, 2), (2, 2), (3, 1), (4, 1)]);
    world.pass(MONITOR);
    assert_eq!(world.running(), [(1, 2), (2, 2), (3, 1), (4, 1)], "the delay is not over");
    world.pass(Duration::from_millis(600));
    assert_eq!(world.running(), [(1, 2), (2, 2), (3, 2), (4, 2)]);
    assert!(world.own().iter().filter(|task| task.stable == Some(ROLLOUT.forward())).count() == 2);
}

#[test]
fn failed_slot_is_reported_and_blocks_others() {
    let mut world = world(3, |_| ());
    world.end(newest(&world, 2), 1);
    assert_eq!(failures(&world), [Failures { slots: BTreeSet::from([1]), task: newest(&world, 2) }]);

    world.pass(Duration::from_secs(2));
    world.pass(MONITOR);
    assert_eq!(world.running(), [(1, 2), (2, 1), (3, 1)], "the slot is retried, and no other slot is updated");

    rule(&mut world, Verdict::Paused);
    world.pass(MONITOR * 10);
    assert_eq!(world.running(), [(1, 2), (2, 1), (3, 1)]);

    // A task in a slot that has not been updated exits. Its replacement must run the old revision.
    let old = world
        .own()
        .into_iter()
        .find(|task| task.slot == 3 && task.state == TaskState::Running)
        .expect("the task runs")
        .id;
    world.end(old, 1);
    world.pass(Duration::from_secs(2));
    assert_eq!(world.running(), [(1, 2), (2, 1), (3, 1)]);

    rule(&mut world, Verdict::RolledBack);
    assert_eq!(world.running(), [(1, 1), (2, 1), (3, 1)]);
}

/// The first slots prove the revision. Later slots are monitored while the rollout continues, and the rollout
/// completes once every slot has been monitored.
#[test]
fn only_first_slots_wait_for_the_monitor() {
    let mut world = world(4, |config| config.delay_ms = 100);
    world.pass(MONITOR);
    assert_eq!(world.running(), [(1, 2), (2, 1), (3, 1), (4, 1)], "no task is proven yet");
    world.pass(Duration::from_millis(100));
    assert_eq!(world.running(), [(1, 2), (2, 2), (3, 1), (4, 1)]);
    world.pass(Duration::from_millis(100));
    assert_eq!(world.running(), [(1, 2), (2, 2), (3, 2), (4, 1)]);
    world.pass(Duration::from_millis(100));
    assert_eq!(world.running(), [(1, 2), (2, 2), (3, 2), (4, 2)]);
    world.pass(Duration::from_millis(100));

    let web = world.intent.service(&ServiceId([1; 16])).expect("the service exists").clone();
    assert!(world.own().iter().all(|task| task.state.is_final() || task.stable == Some(ROLLOUT.forward())));
    let ruling = |world: &World| {
        let plan = world.plan();
        rollout::ruling(&web, world.cluster(&plan)).map(|ruling| ruling.verdict)
    };
    assert_eq!(ruling(&world), None, "the last slot is still monitored");

    world.pass(MONITOR);
    assert_eq!(ruling(&world), Some(Verdict::Completed));
}

#[test]
fn failure_during_the_monitor_time_counts() {
    let mut world = world(4, |_| ());
    world.pass(MONITOR);
    assert_eq!(world.running(), [(1, 2), (2, 2), (3, 2), (4, 2)], "there is no delay, and tasks start immediately");
    world.end(newest(&world, 2), 1);
    assert_eq!(failures(&world)[0].slots, BTreeSet::from([4]));
}

#[test]
fn failure_after_the_monitor_time_is_ignored() {
    let mut world = world(2, |config| config.delay_ms = 60_000);
    world.pass(MONITOR * 2);
    world.end(newest(&world, 2), 1);
    assert!(failures(&world).is_empty());
}

#[test]
fn failures_of_foreign_slots_are_ignored() {
    let mut world = world(3, |_| ());
    let mut liar = Reports::new(id(7), 1);
    liar.begin();
    let lie = Failures { slots: (1..=3).collect(), task: TaskId([7; 16]) };
    liar.report_failures(ServiceId([1; 16]), ROLLOUT.forward(), Some(&lie));
    world.reports.follow(&liar.range(&id(7), Head::default(), usize::MAX).expect("the report is not empty"));
    assert_eq!(failures(&world), [lie]);

    world.pass(MONITOR);
    assert_eq!(world.running(), [(1, 2), (2, 2), (3, 2)]);
}

#[test]
fn tolerated_failure_does_not_block_rollout() {
    let mut world = world(2, |config| {
        config.failure_ratio_max_ppm = 0;
        config.failure_action = FailureAction::Continue;
    });
    world.end(newest(&world, 2), 1);
    assert_eq!(world.running(), [(2, 2)], "the second slot is updated while the first waits for its restart");
}

#[test]
fn start_first_keeps_old_task_until_proven() {
    let mut world = world(2, |config| {
        config.order = UpdateOrder::StartFirst;
        config.delay_ms = 400;
    });
    assert_eq!(world.running(), [(1, 1), (1, 2), (2, 1)]);
    world.pass(MONITOR);
    assert_eq!(world.running(), [(1, 2), (2, 1)]);
    world.pass(MONITOR);
    assert_eq!(world.running(), [(1, 2), (2, 2)], "the revision is proven");
}

/// With a short monitor period, the new task takes over before the plan lists it in DNS.
#[test]
fn start_first_drains_the_old_task_before_the_plan_knows_the_new_one() {
    let mut world = World::new(&[service(1, "web", 1, 1)]).recovered(Vec::new());
    let old = newest(&world, 1);
    let plan = world.plan();

    world.beside = true;
    world.intent.write_service(1, &moving(1, |config| config.order = UpdateOrder::StartFirst));
    world.settle();
    let cluster =
        StateRef { intent: &world.intent, membership: &world.membership, reports: &world.reports, plan: &plan };
    let turn = Turn::new(world.now, id(0), cluster);
    act::drain::stop_task(&turn, &mut world.agent.parts.tasks, old, StopReason::Updated, &mut world.agent.outbox);
    world.settle();

    assert_eq!(world.drained, [old]);
}

#[test]
fn start_first_keeps_old_task_on_failure() {
    let mut world = world(2, |config| config.order = UpdateOrder::StartFirst);
    world.end(newest(&world, 2), 1);
    assert_eq!(world.running(), [(1, 1), (2, 1)]);
    for verdict in [Verdict::RolledBack, Verdict::RollbackCompleted] {
        rule(&mut world, verdict);
        assert_eq!(world.running(), [(1, 1), (2, 1)]);
    }
}

/// Otherwise a start-first rollout would wait forever next to a task for which no node has room.
#[test]
fn start_first_reuses_the_old_tasks_room() {
    let mut world = World::new(&[service(1, "web", 1, 1), service(2, "large", 1, 1)]).recovered(Vec::new());
    world.beside = true;
    let mut large = service(2, "large", 1, 1);
    large.spec.reserved.nano_cpus = u64::MAX;
    world.intent.write_service(1, &large);

    let mut web = moving(1, |config| config.order = UpdateOrder::StartFirst);
    web.spec.placement.replicas_per_node_max = 1;
    world.intent.write_service(1, &web);
    world.settle();
    assert_eq!(world.running(), [(1, 1), (1, 1), (1, 2)], "the large task keeps running");

    world.pass(MONITOR);
    assert_eq!(world.running(), [(1, 1), (1, 2)]);
}

#[test]
fn full_node_can_still_update_start_first() {
    let mut world = World::new(&[service(1, "web", 260, 1)]);
    world.beside = true;
    // Placement never fills a block, but the tasks from a cluster in format 1 can.
    let mut world = world.recovered(Vec::new());
    assert_eq!(world.running().len(), 253);

    world.membership = membership(&[(1, MemberState::Down)]);
    world.assigned = None;
    world.settle();
    assert_eq!(world.running().len(), 253, "the limit of placement stops no task");

    let start_first = |config: &mut UpdateConfig| {
        config.order = UpdateOrder::StartFirst;
        config.parallelism = 0;
    };
    world.intent.write_service(1, &moving(260, start_first));
    world.settle();
    for _ in 0..3 {
        world.pass(MONITOR);
    }
    let new = world.running().into_iter().filter(|(_, revision)| *revision == 2).count();
    assert!(new >= 6, "only {new} were replaced");
}

#[test]
fn rollback_uses_its_own_parallelism() {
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
fn slots_added_mid_rollout_wait_their_turn() {
    let mut world = world(2, |_| ());
    world.intent.write_service(1, &moving(4, |_| ()));
    world.settle();
    assert_eq!(world.running(), [(1, 2), (2, 1), (3, 1), (4, 1)]);
    for _ in 0..3 {
        world.pass(MONITOR);
    }
    assert_eq!(world.running(), [(1, 2), (2, 2), (3, 2), (4, 2)]);
}

/// The executor may report the exit without reporting any earlier state.
#[test]
fn task_that_never_starts_counts_as_failed() {
    let mut world = World::new(&[service(1, "web", 2, 1)]).recovered(Vec::new());
    world.instant = false;
    world.intent.write_service(1, &moving(2, |_| ()));
    world.settle();
    let stopped = *world.stopping.first().expect("a task is stopping");
    world.stop(stopped);
    world.settle();

    let started = newest(&world, 2);
    world.containers.remove(&started);
    world.event(TaskEvent::Ended { id: started, exit_code: None, error: "no such image".into() });
    assert_eq!(failures(&world)[0].slots, BTreeSet::from([1]));
}

/// The daemon crashes while slots have two tasks. After the restart, no slot is known to have arrived.
#[test]
fn updated_slot_survives_a_daemon_restart() {
    let start_first = |config: &mut UpdateConfig| config.order = UpdateOrder::StartFirst;
    let earlier = world(2, |config| {
        config.parallelism = 2;
        config.order = UpdateOrder::StartFirst;
    });
    assert_eq!(earlier.running(), [(1, 1), (1, 2), (2, 1), (2, 2)]);

    let mut again = World::new(&[moving(2, start_first)]);
    again.agent = Agent::new(id(0), 2);
    again.beside = true;
    again.intent.claim_block(1, earlier.block().expect("a block was claimed"));
    let mut again = again.recovered(earlier.containers.into_values().map(|(order, _)| order).collect());
    assert_eq!(again.running(), [(1, 1), (1, 2), (2, 1), (2, 2)], "the newer tasks are not stopped");

    again.pass(MONITOR);
    assert_eq!(again.running(), [(1, 2), (2, 2)]);
}

/// An adopted task must not count as rolled back just because its slot is due to be rolled back.
#[test]
fn rollback_keeps_order_after_a_restart() {
    let start_first = |config: &mut UpdateConfig| {
        config.parallelism = 0;
        config.order = UpdateOrder::StartFirst;
    };
    let mut earlier = world(3, start_first);
    earlier.pass(MONITOR);
    assert_eq!(earlier.running(), [(1, 2), (2, 2), (3, 2)]);

    let mut service = moving(3, start_first);
    service.spec.rollback.order = UpdateOrder::StartFirst;
    let mut again = World::new(&[service]);
    again.agent = Agent::new(id(0), 2);
    again.beside = true;
    again.intent.claim_block(1, earlier.block().expect("a block was claimed"));
    rule(&mut again, Verdict::RolledBack);
    let mut again = again.recovered(earlier.containers.into_values().map(|(order, _)| order).collect());
    again.settle();

    assert_eq!(again.running(), [(1, 1), (1, 2), (2, 2), (3, 2)], "one at a time");
    again.pass(MONITOR);
    assert_eq!(again.running(), [(1, 1), (2, 1), (3, 1)]);
}

/// A node that has not yet seen a slot's update must not mistake the slot for one that was already rolled back.
#[test]
fn rollback_needs_its_own_stability_marks() {
    let mut service = moving(4, |config| config.parallelism = 2);
    service.spec.rollback.delay_ms = 400;
    let mut world = World::new(&[super::service(1, "web", 4, 1)]).recovered(Vec::new());
    world.pass(MONITOR * 2);
    world.intent.write_service(1, &service);
    world.settle();
    assert_eq!(world.running(), [(1, 2), (2, 2), (3, 1), (4, 1)]);

    rule(&mut world, Verdict::RolledBack);
    let arrived = |world: &World| {
        let plan = world.plan();
        let service = world.intent.service(&service.id).expect("the service exists");
        let goal = rollout::Goal::of(service, Verdict::RolledBack.into());
        arrived_slots(&rollout::Tally::of(service, &goal, world.cluster(&plan)))
    };
    assert_eq!(arrived(&world), BTreeSet::from([3, 4]), "the slots that were never updated have run long enough");

    world.pass(MONITOR);
    assert_eq!(arrived(&world), BTreeSet::from([1, 3, 4]));

    let mut early = world.own().into_iter().find(|task| task.slot == 3).expect("the task runs").clone();
    early.stable = Some(ROLLOUT.forward());
    early.proven = Some(ROLLOUT.forward());
    world.reports.report_task(early);
    assert_eq!(arrived(&world), BTreeSet::from([1, 4]));
}

/// The service runs once, as its third slot shows. The old task would otherwise run forever, because the new task
/// never runs for the monitor time.
#[test]
fn completed_start_first_task_takes_over() {
    let before = with_policy(service(1, "web", 3, 1), RestartCondition::OnFailure, None);
    let mut world = World::new(&[before]).recovered(Vec::new());
    world.end(newest(&world, 1), 0);
    world.beside = true;
    let after = moving(3, |config| config.order = UpdateOrder::StartFirst);
    world.intent.write_service(1, &with_policy(after, RestartCondition::OnFailure, None));
    world.settle();
    assert_eq!(world.running(), [(1, 1), (1, 2), (2, 1)]);

    world.end(newest(&world, 2), 0);
    assert_eq!(world.running(), [(2, 1), (2, 2)], "the slot has arrived, and the next one moves");
}

/// Otherwise a rollout to a revision that a slot has already completed would wait forever.
#[test]
fn finished_slot_counts_as_arrived() {
    let never = |service| with_policy(service, RestartCondition::None, None);
    let mut world = World::new(&[never(service(1, "web", 2, 2))]).recovered(Vec::new());
    world.end(newest(&world, 2), 0);
    let after = never(moving(2, |_| ()));
    world.intent.write_service(1, &after);
    world.settle();

    let arrived = |world: &World, service: &Service| {
        let plan = world.plan();
        let goal = rollout::Goal::of(service, Verdict::Progressing.into());
        arrived_slots(&rollout::Tally::of(service, &goal, world.cluster(&plan)))
    };
    world.pass(MONITOR);
    assert_eq!(arrived(&world, &after), BTreeSet::from([1, 2]));

    // A new revision of the same image starts another task.
    let again = Service { revision: 3, ..after.clone() };
    world.intent.write_service(1, &again);
    world.settle();
    assert!(!arrived(&world, &again).contains(&2));
}

/// Returns a world in which a stop-first update to another image has just begun.
fn with_new_image() -> World {
    let mut world = World::new(&[service(1, "web", 2, 1)]).recovered(Vec::new());
    let mut updated = moving(2, |_| ());
    updated.spec.task.image.reference = "web:2".into();

    world.beside = true;
    world.intent.write_service(1, &updated);
    world.settle();
    world
}

#[test]
fn old_task_runs_until_the_new_image_is_here() {
    let mut world = with_new_image();
    world.pass(SECOND * 600);
    assert_eq!(world.running(), [(1, 1), (2, 1)]);
    assert_eq!(world.in_state(TaskState::Preparing), [(1, 2)]);

    world.event(TaskEvent::Prepared(world.preparing[0]));
    world.pass(MONITOR);
    assert_eq!(world.running(), [(1, 2), (2, 2)]);
    assert_eq!(world.preparing.len(), 1, "the first new task shows that the image is here");
    assert_eq!(world.own().len(), 4, "the preparation is not in the history");
}

#[test]
fn missing_image_stops_no_task() {
    let mut world = with_new_image();
    let old = world.started[0].id;
    world.event(TaskEvent::StartFailed { id: world.preparing[0], exit_code: None, error: "no image".into() });
    assert_eq!(world.in_state(TaskState::Failed), [(1, 2)]);
    assert_eq!(world.running(), [(1, 1), (2, 1)]);

    rule(&mut world, Verdict::Paused);
    world.end(old, 1);
    world.pass(SECOND * 10);
    assert_eq!(world.running(), [(1, 1), (2, 1)], "the slot restarts the revision that works");
}

#[test]
fn overdue_task_fails_the_update_and_runs_until_a_rollback() {
    let mut world = World::new(&[service(1, "web", 1, 1)]).recovered(Vec::new());
    let old = world.the_running();
    world.instant = false;
    world.intent.write_service(1, &moving(1, |_| ()));
    world.settle();
    world.stop(old);
    world.settle();

    let task = newest(&world, 2);
    world.event(TaskEvent::Starting(task));
    world.event(TaskEvent::Overdue(task));
    assert_eq!(failures(&world).len(), 1);
    rule(&mut world, Verdict::Paused);
    assert_eq!(world.in_state(TaskState::Starting), [(1, 2)]);

    rule(&mut world, Verdict::RolledBack);
    let stopping = world.own().into_iter().find(|report| report.id == task).expect("the task is reported");
    assert_eq!((stopping.state, stopping.pins_slot()), (TaskState::Stopping, true));
}
