use super::*;
use crate::id::RolloutId;
use crate::intent::model::service::Mode;
use crate::intent::model::service::container::{Mount, VolumeName};
use crate::intent::model::update::Rollout;
use crate::signer::HashSigner;

#[test]
fn nothing_starts_before_recovery() {
    let mut world = World::new(&[service(1, "web", 2, 1)]);
    world.settle();
    assert!(world.started.is_empty());
    let world = world.recovered(Vec::new());
    assert_eq!(world.running(), [(1, 1), (2, 1)]);
}

#[test]
fn task_is_reported_in_every_state() {
    let mut world = World::new(&[service(1, "web", 1, 1)]);
    world.instant = false;
    let mut world = world.recovered(Vec::new());
    let task = world.started[0].id;
    assert_eq!(world.in_state(TaskState::Preparing), [(1, 1)]);

    world.event(TaskEvent::Starting(task));
    assert_eq!(world.in_state(TaskState::Starting), [(1, 1)]);
    world.now.wall_ms = 7_000;
    world.event(TaskEvent::Running(task));
    world.event(TaskEvent::Starting(task));
    assert_eq!(world.running(), [(1, 1)]);
    assert_eq!(world.own()[0].since_ms, 7_000);

    world.intent.remove_service(2, &service(1, "web", 1, 1).spec.name);
    world.settle();
    assert_eq!(world.in_state(TaskState::Stopping), [(1, 1)]);
    world.stop(task);
    world.settle();
    assert!(world.own().is_empty(), "tasks of a removed service are forgotten");
    assert_eq!(world.removed, [task]);
    assert_eq!(world.reasons, [StopReason::ServiceRemoved]);
}

#[test]
fn unhealthy_task_fails_with_any_exit_code() {
    let mut world = World::new(&[service(1, "web", 1, 1)]).recovered(Vec::new());
    let task = world.the_running();
    world.event(TaskEvent::Unhealthy(task));
    assert_eq!(world.in_state(TaskState::Stopping), [(1, 1)]);
    assert_eq!(world.started.len(), 1, "the slot is not free until the task has exited");
    world.event(TaskEvent::Running(task));
    assert_eq!(world.running(), []);

    world.end(task, 0);
    let failed = world.own().into_iter().find(|report| report.id == task).expect("the task is reported");
    assert_eq!((failed.state, failed.exit_code), (TaskState::Failed, Some(0)));

    world.pass(Duration::from_secs(1));
    assert_eq!((world.running(), world.started.len()), ([(1, 1)].into(), 2));
    assert_eq!(world.reasons, [StopReason::Unhealthy]);
}

#[test]
fn stopping_task_does_not_become_unhealthy() {
    let mut world = World::new(&[service(1, "web", 1, 1)]);
    world.instant = false;
    let mut world = world.recovered(Vec::new());
    let task = world.started[0].id;
    world.event(TaskEvent::Running(task));

    let name = service(1, "web", 1, 1).spec.name;
    world.intent.write_service(2, &service(1, "web", 0, 1));
    world.settle();
    assert_eq!(world.in_state(TaskState::Stopping), [(1, 1)], "{name}");

    world.event(TaskEvent::Unhealthy(task));
    world.end(task, 137);
    assert_eq!(world.own().iter().filter(|report| report.state == TaskState::Failed).count(), 0);
    assert_eq!(world.reasons, [StopReason::ScaledDown]);
}

#[test]
fn adopted_task_waits_for_its_health_check() {
    let world = World::new(&[service(1, "web", 1, 1)]).recovered(Vec::new());
    let order = world.started[0].clone();

    let mut again = World::new(&[service(1, "web", 1, 1)]);
    again.intent.claim_block(1, world.block().expect("a block was claimed"));
    again.event(TaskEvent::Recovered([(order.clone(), TaskState::Starting)].into()));
    assert_eq!((again.in_state(TaskState::Starting), again.started.len()), ([(1, 1)].into(), 0));

    again.event(TaskEvent::Running(order.id));
    assert_eq!(again.running(), [(1, 1)]);
}

/// If the claim were not durable first, a volume could hold data that no node knows about.
#[test]
fn volume_is_claimed_before_the_task_starts() {
    let name = VolumeName::new("data").expect("the name is valid");
    let mounting = |mode| {
        let mut service = service(1, "web", 2, 1);
        service.spec.mode = mode;
        service.spec.task.container.mounts = [Mount::volume(name.clone())].into();
        let mut world = World::new(&[service]).recovered(Vec::new());
        // The second slot is assigned only after the first slot has claimed the volume.
        world.confirm_arrivals();
        world.confirm_arrivals();
        world
    };

    let world = mounting(Mode::Replicated);
    assert_eq!(world.intent.volumes().get(&name), Some(&id(0)));
    assert_eq!(world.started.len(), 2, "the second slot follows once the first has claimed it");

    let global = mounting(Mode::Global);
    assert!(global.intent.volumes().is_empty() && global.started.len() == 2);
}

#[test]
fn each_slot_claims_and_mounts_its_own_volume() {
    let mut service = service(1, "web", 2, 1);
    crate::intent::model::service::volume_template::tests::mount(&mut service.spec, &["data-#"]);
    let mut world = World::new(&[service]).recovered(Vec::new());
    world.confirm_arrivals();

    let names = ["data-1", "data-2"].map(|name| VolumeName::new(name).expect("the name is valid"));
    assert!(world.intent.volumes().keys().eq(&names));
    assert!(world.started.iter().flat_map(|order| order.spec.container.volumes()).eq(&names));
}

/// While an update removes a volume, slots that still run the old revision may be assigned to nodes without it.
#[test]
fn slot_does_not_start_without_its_data() {
    let name = VolumeName::new("data").expect("the name is valid");
    let mut service = service(1, "web", 1, 1);
    service.spec.task.container.mounts = [Mount::volume(name.clone())].into();
    let mut world = World::new(&[service]);
    let theirs = Intent::new(Actor { node: id(1), epoch: 1 }, HashSigner::manager()).claim_volume(1, &name);
    world.intent.learn(theirs);

    let mut world = world.recovered(Vec::new());
    world.confirm_arrivals();
    assert!(world.started.is_empty());

    world.intent.release_volume(2, &name);
    world.confirm_arrivals();
    assert_eq!(world.running(), [(1, 1)]);

    // An operator who does not know about the task releases the volume. Without a new claim, the next task would start
    // elsewhere with an empty volume.
    world.intent.release_volume(3, &name);
    world.settle();
    assert_eq!(world.intent.volumes().get(&name), Some(&id(0)));
}

#[test]
fn crash_loop_backs_off_with_bounded_history() {
    let mut world = World::new(&[service(1, "web", 1, 1)]).recovered(Vec::new());
    let mut waits = Vec::new();
    for _ in 0..9 {
        world.end(world.the_running(), 3);
        assert_eq!(world.running(), []);
        let failed = world.own().into_iter().max_by_key(|task| task.since_ms).expect("the task is reported");
        assert_eq!((failed.state, failed.exit_code), (TaskState::Failed, Some(3)));
        assert_eq!(failed.error, "task: non-zero exit (3)");
        let due = world.agent.poll_timeout().expect("the slot waits");
        let wait = due.since(world.now.mono);
        waits.push(wait.as_secs());
        world.pass(wait - Duration::from_millis(1));
        assert_eq!(world.running(), [], "the delay has not expired");
        world.pass(Duration::from_millis(1));
        assert_eq!(world.running(), [(1, 1)]);
    }

    assert_eq!(waits, [1, 2, 4, 8, 16, 32, 60, 60, 60]);
    assert_eq!(world.in_state(TaskState::Failed).len(), TASK_HISTORY_PER_SLOT);
    assert_eq!(world.removed.len(), 9 - TASK_HISTORY_PER_SLOT);
    // The first task pins the slot, so it stays for as long as the later tasks exit in quick succession.
    assert_eq!(world.removed, [1, 2, 0, 3, 4].map(|index| world.started[index].id), "the oldest tasks are removed");

    world.pass(SECOND * 30);
    world.end(world.the_running(), 3);
    let failures = world.events.iter().filter(|event| matches!(event, Event::TaskFailed { .. })).count();
    assert_eq!(failures, 10);
    assert_eq!(world.agent.poll_timeout().map(|due| due.since(world.now.mono)), Some(SECOND));
}

#[test]
fn update_cancels_the_restart_delay() {
    let mut world = World::new(&[service(1, "web", 1, 1)]).recovered(Vec::new());
    for _ in 0..5 {
        world.end(world.the_running(), 1);
        world.pass(SECOND * 60);
    }

    world.end(world.the_running(), 1);
    assert_eq!(world.running(), []);
    world.intent.write_service(1, &service(1, "web", 1, 2));
    world.settle();
    assert_eq!(world.running(), [(1, 2)]);
}

#[test]
fn restart_conditions_are_respected() {
    for (condition, exit_code, restarts) in [
        (RestartCondition::None, 1, false),
        (RestartCondition::None, 0, false),
        (RestartCondition::OnFailure, 0, false),
        (RestartCondition::OnFailure, 1, true),
        (RestartCondition::Any, 0, true),
        (RestartCondition::Any, 1, true),
    ] {
        let service = with_policy(service(1, "web", 1, 1), condition, None);
        let mut world = World::new(&[service]).recovered(Vec::new());
        world.end(world.the_running(), exit_code);
        world.pass(SECOND * 3_600);
        assert_eq!(!world.running().is_empty(), restarts, "{condition:?} {exit_code}");
        let state = if exit_code == 0 { TaskState::Complete } else { TaskState::Failed };
        assert_eq!(world.in_state(state), [(1, 1)]);
    }
}

#[test]
fn slot_gives_up_after_the_attempt_limit() {
    let mut world = World::new(&[with_policy(service(1, "web", 1, 1), RestartCondition::Any, Some(2))]);
    world.instant = false;
    let mut world = world.recovered(Vec::new());
    for count in 1..=3 {
        assert_eq!(world.started.len(), count);
        world.end(world.started[count - 1].id, 1);
        world.pass(SECOND * 60);
    }
    assert_eq!(world.started.len(), 3);
    assert!(world.events.ends_with(&[Event::TaskFailed { id: world.started[2].id, retry_ms: None }]));
}

#[test]
fn long_error_is_cut_at_a_char_boundary() {
    let mut world = World::new(&[service(1, "web", 1, 1)]).recovered(Vec::new());
    let task = world.the_running();
    world.containers.remove(&task);
    world.event(TaskEvent::Ended { id: task, exit_code: None, error: "é".repeat(ERROR_BYTES_MAX) + "x" });
    let failed = world.own()[0].clone();
    assert_eq!(failed.state, TaskState::Failed);
    assert!(failed.error.len() <= ERROR_BYTES_MAX && failed.error.chars().all(|character| character == 'é'));
}

#[test]
fn scaling_down_stops_the_highest_slots() {
    let mut world = World::new(&[service(1, "web", 5, 1)]).recovered(Vec::new());
    world.intent.write_service(1, &service(1, "web", 2, 1));
    world.settle();
    assert_eq!(world.running(), [(1, 1), (2, 1)]);
    assert_eq!(world.own().len(), 2);

    world.intent.write_service(1, &service(1, "web", 4, 1));
    world.settle();
    assert_eq!(world.running().len(), 4);
    assert_eq!(world.started.len(), 7);
}

#[test]
fn stop_first_update_goes_slot_by_slot() {
    let mut world = World::new(&[service(1, "web", 3, 1), service(2, "db", 1, 1)]).recovered(Vec::new());
    world.instant = false;
    world.intent.write_service(1, &service(1, "web", 3, 2));
    world.settle();

    for _ in 0..3 {
        assert_eq!(world.stopping.len(), 1, "one task stops at a time");
        assert_eq!(world.running().len(), 3, "two of web, one of db");
        let stopped = *world.stopping.first().expect("a task is stopping");
        world.stop(stopped);
        world.settle();
        let started = world.started.last().expect("a replacement was started").id;
        assert!(world.stopping.is_empty(), "the next slot waits until the new task runs");
        world.run(started);
        world.settle();
    }
    assert_eq!(world.running(), [(1, 1), (1, 2), (2, 2), (3, 2)]);
}

#[test]
fn failing_update_leaves_other_slots_alone() {
    let rolled = |revision| {
        let mut service = service(1, "web", 3, revision);
        service.rollout = Some(Rollout { id: RolloutId(revision), started_ms: 1, backward: false });
        service
    };

    let mut world = World::new(&[service(1, "web", 3, 1)]).recovered(Vec::new());
    world.instant = false;
    world.intent.write_service(1, &rolled(2));
    world.settle();
    let stopped = *world.stopping.first().expect("a task is stopping");
    world.stop(stopped);
    world.settle();

    for _ in 0..5 {
        world.end(world.started.last().expect("a task was started").id, 127);
        world.pass(SECOND * 60);
    }
    assert_eq!(world.running().len(), 2);

    world.instant = true;
    world.intent.write_service(1, &rolled(3));
    world.settle();
    for _ in 0..3 {
        world.pass(SECOND * 5);
    }
    assert_eq!(world.running(), [(1, 3), (2, 3), (3, 3)]);
}

#[test]
fn wanted_tasks_are_adopted_after_a_restart() {
    let earlier = World::new(&[service(1, "web", 2, 1), service(2, "db", 1, 1)]).recovered(Vec::new());
    let orders = earlier.started.clone();
    let mut world = World::new(&[service(1, "web", 2, 1)]);
    world.agent = Agent::new(id(0), 2);
    world.intent.claim_block(1, earlier.block().expect("a block was claimed"));

    let mut world = world.recovered(orders.clone());
    assert!(world.started.is_empty(), "nothing new is needed");
    assert_eq!(world.running(), [(1, 1), (2, 1)]);
    assert_eq!(world.containers.len(), 2, "the task of the removed service is stopped");

    world.end(orders[0].id, 1);
    world.pass(SECOND);
    let ids: BTreeSet<TaskId> = orders.iter().map(|order| order.id).collect();
    assert!(!ids.contains(&world.started[0].id), "task ids differ between epochs");
}

#[test]
fn unwanted_adopted_tasks_are_stopped() {
    let earlier = World::new(&[service(1, "web", 2, 1)]).recovered(Vec::new());
    let mut orders = earlier.started.clone();
    let mut double = orders[0].clone();
    double.id = TaskId([77; 16]);
    double.addresses = earlier.plan().blocks[&id(0)].host(99);
    orders.push(double);
    let claim = |world: &mut World| {
        world.intent.claim_block(1, earlier.block().expect("a block was claimed"));
    };

    let mut world = World::new(&[service(1, "web", 2, 1)]);
    claim(&mut world);
    world.assigned = Some(id(1));
    let address = world.plan().blocks[&id(1)].host(2);
    report(&mut world.reports, 1, 1, [task(50, 1, 2, TaskState::Running, address)]);
    let mut world = world.recovered(orders.clone());
    world.hand_over();
    assert_eq!(world.running(), [(1, 1)], "one of the two in slot 1 is kept, slot 2 runs elsewhere");

    let mut world = World::new(&[service(1, "web", 2, 2)]);
    world.agent = Agent::new(id(0), 2);
    claim(&mut world);
    let world = world.recovered(orders);
    assert_eq!(world.running(), [(1, 2), (2, 2)]);
}

#[test]
fn unknown_containers_are_removed() {
    let mut world = World::new(&[]).recovered(Vec::new());
    let stranger = TaskId([66; 16]);
    world.instant = false;
    world.event(TaskEvent::Running(stranger));
    assert!(world.stopping.contains(&stranger));
    world.stop(stranger);
    world.settle();
    assert_eq!(world.removed, [stranger]);
}

#[test]
fn leaving_node_waits_for_successors() {
    let mut world = World::new(&[service(1, "web", 2, 1)]).recovered(Vec::new());
    world.assigned = None;
    world.membership.leave(world.now.mono);
    world.settle();
    assert_eq!(world.running().len(), 2);

    let block = world.plan().blocks[&id(1)];
    let tasks = [1, 2].map(|slot| task(50 + slot as u8, 1, slot, TaskState::Running, block.host(1 + slot as u8)));
    report(&mut world.reports, 1, 1, tasks);
    world.hand_over();
    assert_eq!(world.running(), []);
    assert!(world.containers.is_empty());
}

#[test]
fn lower_revision_can_win_after_a_split() {
    let mut world = World::new(&[service(1, "web", 2, 5)]).recovered(Vec::new());
    world.intent.write_service(1, &service(1, "web", 2, 4));
    world.settle();
    assert_eq!(world.running(), [(1, 4), (2, 4)]);

    world.intent.write_service(1, &service(1, "web", 2, 3));
    world.assigned = Some(id(1));
    let block = world.plan().blocks[&id(1)];
    let tasks = [1, 2].map(|slot| {
        let report = task(50 + slot as u8, 1, slot, TaskState::Running, block.host(1 + slot as u8));
        TaskReport { revision: 3, ..report }
    });
    report(&mut world.reports, 1, 1, tasks);
    world.hand_over();
    assert_eq!(world.running(), []);
}

#[test]
fn task_drains_only_if_others_serve_its_name() {
    for (from, to, drained) in [(3, 2, 1), (3, 1, 2), (1, 0, 0)] {
        let mut world = World::new(&[service(1, "web", from, 1)]).recovered(Vec::new());
        assert_eq!(world.running().len(), from as usize);
        world.intent.write_service(2, &service(1, "web", to, 1));
        world.settle();
        assert_eq!((world.running().len(), world.drained.len()), (to as usize, drained), "{from} to {to}");
    }
}
