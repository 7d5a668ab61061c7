use super::*;
use crate::intent::model::service::{Mode, PARTITION_LABEL};

const SECOND: Duration = Duration::from_secs(1);

/// Returns a job with `replicas` slots, of which `concurrent` run at once.
fn job(replicas: u32, concurrent: u32) -> Service {
    let mut job = with_policy(service(1, "job", replicas, 1), RestartCondition::OnFailure, None);
    job.spec.mode = Mode::ReplicatedJob { concurrent };
    job
}

/// Makes the running task of a slot exit.
fn end(world: &mut World, slot: u32, exit_code: i32) {
    let runs = |task: &&TaskReport| (task.slot, task.state) == (slot, TaskState::Running);
    let task = world.own().into_iter().find(runs).expect("the slot runs").id;
    world.end(task, exit_code);
}

fn slots(world: &World, state: TaskState) -> Vec<u32> {
    world.in_state(state).into_iter().map(|(slot, _)| slot).collect()
}

#[test]
fn job_slots_run_once_within_concurrency() {
    let mut world = World::new(&[job(5, 2)]).recovered(Vec::new());
    assert_eq!(slots(&world, TaskState::Running), [0, 1]);
    end(&mut world, 1, 0);
    assert_eq!(slots(&world, TaskState::Running), [0, 3], "the second runner continues independently of the first");
    end(&mut world, 3, 0);
    assert_eq!(slots(&world, TaskState::Running), [0]);

    for slot in [0, 2, 4] {
        end(&mut world, slot, 0);
    }
    world.pass(100 * SECOND);
    assert_eq!((slots(&world, TaskState::Running), world.started.len()), (Vec::new(), 5));
    assert_eq!(slots(&world, TaskState::Complete), [0, 1, 2, 3, 4]);
    let job = world.intent.jobs().next().unwrap();
    assert!(world.intent.is_done(job) && world.intent.completed(job).count() == 5);
}

#[test]
fn failed_job_task_is_retried() {
    let mut world = World::new(&[job(2, 1)]).recovered(Vec::new());
    end(&mut world, 0, 7);
    assert_eq!(slots(&world, TaskState::Running), []);
    world.pass(SECOND);
    assert_eq!(slots(&world, TaskState::Running), [0]);

    end(&mut world, 0, 0);
    assert_eq!(slots(&world, TaskState::Running), [1]);
}

#[test]
fn new_revision_restarts_the_job() {
    let mut world = World::new(&[job(3, 2)]).recovered(Vec::new());
    end(&mut world, 0, 0);

    let updated = Service { version: 2, revision: 2, ..job(3, 2) };
    world.intent.write_service(2, &updated);
    world.settle();
    assert_eq!(world.running(), [(0, 2), (1, 2)]);
    assert_eq!(world.in_state(TaskState::Shutdown), [(1, 1), (2, 1)]);

    for slot in [0, 1, 2] {
        end(&mut world, slot, 0);
    }
    let updated = world.intent.jobs().next().unwrap();
    assert!(world.intent.is_done(updated));
}

#[test]
fn completions_last_as_long_as_the_job() {
    let mut world = World::new(&[job(2, 2)]).recovered(Vec::new());
    end(&mut world, 0, 0);

    // Restart the node without any of its tasks.
    world.agent = Agent::new(id(0), 2);
    world.reports = Reports::new(id(0), 2);
    world.containers.clear();
    let mut world = world.recovered(Vec::new());
    assert_eq!(slots(&world, TaskState::Running), [1]);

    world.intent.remove_service(2, &job(2, 2).spec.name);
    world.settle();
    assert!(world.intent.outlived().is_empty() && slots(&world, TaskState::Running).is_empty());
}

#[test]
fn running_job_task_is_not_moved() {
    let mut world = World::new(&[job(1, 1)]).recovered(Vec::new());
    world.assigned = Some(id(1));
    world.settle();
    assert_eq!(slots(&world, TaskState::Running), [0]);
    let address = world.plan().blocks[&id(1)].host(2);

    let mut world = World::new(&[job(1, 1)]);
    report(&mut world.reports, 1, 1, [task(50, 1, 0, TaskState::Running, address)]);
    let mut world = world.recovered(Vec::new());
    assert!(world.started.is_empty(), "node 1 runs it");

    report(&mut world.reports, 1, 2, [task(50, 1, 0, TaskState::Failed, address)]);
    world.settle();
    assert_eq!(slots(&world, TaskState::Running), [0]);
}

#[test]
fn job_task_that_is_not_healthy_yet_is_not_moved() {
    let mut world = World::new(&[job(1, 1)]);
    world.instant = false;
    let mut world = world.recovered(Vec::new());
    let own = world.started[0].id;
    world.event(TaskEvent::Starting(own));

    world.assigned = Some(id(1));
    world.hand_over();
    assert_eq!(slots(&world, TaskState::Starting), [0]);

    let address = world.plan().blocks[&id(1)].host(2);
    report(&mut world.reports, 1, 1, [task(50, 1, 0, TaskState::Starting, address)]);
    world.settle();
    assert_eq!(slots(&world, TaskState::Stopping), [0], "node 1 has started the slot too");
}

#[test]
fn running_task_of_a_fenced_job_is_not_moved() {
    let mut fenced = job(1, 1);
    let mut world = World::new(&[fenced.clone()]).recovered(Vec::new());
    fenced.version += 1;
    fenced.spec.labels.insert(PARTITION_LABEL.into(), "fenced".into());
    world.intent.write_service(2, &fenced);

    world.assigned = Some(id(1));
    world.hand_over();
    assert_eq!(slots(&world, TaskState::Running), [0]);
}

#[test]
fn global_job_runs_once_per_node() {
    let mut global = job(1, 1);
    global.spec.mode = Mode::GlobalJob;
    let mut world = World::new(&[global]);
    world.assigned = None;
    let mut world = world.recovered(Vec::new());
    assert_eq!(world.running().len(), 1, "this node runs one of the two slots");

    let task = world.the_running();
    world.end(task, 0);
    world.pass(100 * SECOND);
    assert_eq!((world.running().len(), world.started.len()), (0, 1));
    let job = world.intent.jobs().next().unwrap();
    assert_eq!(world.intent.completed(job).count(), 1);
}
