//! Tests that scheduled jobs run once for each tick, through failures, partitions, updates and wrong clocks.

use std::assert_matches;
use std::time::Duration;

use crate::support::{World, spec};
use shoal_cluster::intent::key::Key;
use shoal_cluster::intent::model::runs::{Outcome, Run};
use shoal_cluster::intent::model::schedule::{OVERLAP_LABEL, SCHEDULE_LABEL};
use shoal_cluster::intent::model::service::container::{Mount, VolumeName};
use shoal_cluster::intent::model::service::{Mode, RestartCondition, Service, ServiceSpec};
use shoal_cluster::knowledge::ClockCheck;
use shoal_cluster::{Command, CommandError, Event, Input, Now, TaskEvent, TaskOrder};

const MINUTE_MS: u64 = 60_000;
const YEAR_MS: i64 = 365 * 24 * 3_600_000;

fn every_minute(overlap: &str) -> ServiceSpec {
    let mut spec = spec("backup", 1);
    spec.mode = Mode::ReplicatedJob { concurrent: 1 };
    spec.task.restart.condition = RestartCondition::None;
    spec.labels.insert(SCHEDULE_LABEL.to_owned(), "* * * * *".to_owned());
    spec.labels.insert(OVERLAP_LABEL.to_owned(), overlap.to_owned());
    spec
}

fn with_job(nodes: usize, spec: ServiceSpec) -> World {
    let mut world = World::settled(nodes);
    world.apply(0, Command::CreateService(spec)).unwrap();
    wait(&mut world, 3);
    world
}

fn wait(world: &mut World, seconds: u64) {
    world.run(Duration::from_secs(seconds));
}

/// Advances the clock until three seconds after the next tick.
fn tick(world: &mut World) {
    world.run(Duration::from_millis(MINUTE_MS - world.now().wall_ms % MINUTE_MS + 3_000));
}

fn job(world: &World, node: usize) -> Service {
    world.core(node).intent().jobs().next().unwrap().clone()
}

fn runs(world: &World, node: usize) -> Vec<Run> {
    job(world, node).scheduled.unwrap().runs.recent
}

fn outcomes(world: &World, node: usize) -> Vec<Option<Outcome>> {
    runs(world, node).iter().map(|run| run.end.map(|(outcome, _)| outcome)).collect()
}

fn tasks(world: &World) -> Vec<TaskOrder> {
    world.nodes.iter().flat_map(|node| node.containers.values().cloned()).collect()
}

/// Lets all running tasks exit with this code. Returns their number.
fn finish(world: &mut World, exit_code: i32) -> usize {
    let count = tasks(world).len();
    for node in 0..world.nodes.len() {
        for id in std::mem::take(&mut world.nodes[node].containers).into_keys() {
            world.input(node, Input::Task(TaskEvent::Ended { id, exit_code: Some(exit_code), error: String::new() }));
        }
    }
    wait(world, 3);
    count
}

fn update(world: &mut World, node: usize, edit: impl FnOnce(&mut ServiceSpec)) -> Result<(), CommandError> {
    let Service { id, index, mut spec, .. } = job(world, node);
    edit(&mut spec);
    world.apply(node, Command::UpdateService { id, version: index, spec }).map(drop)
}

#[test]
fn each_tick_runs_once_without_writing_the_service() {
    let mut world = with_job(3, every_minute("skip"));
    let created = job(&world, 0);
    assert_eq!(tasks(&world), []);

    for exit_code in [0, 1, 0] {
        tick(&mut world);
        assert_eq!(finish(&mut world, exit_code), 1);
        assert_eq!(tasks(&world), []);
    }

    assert_eq!(outcomes(&world, 2), [Outcome::Succeeded, Outcome::Failed, Outcome::Succeeded].map(Some));
    assert_eq!((job(&world, 1).index, job(&world, 1).history.len()), (created.index, 0));
    assert_eq!(world.views(0).tasks.len(), 3, "the tasks of earlier runs are kept");
}

#[test]
fn last_manager_starts_the_tick_on_request() {
    for survivor in 0..3 {
        let mut world = with_job(3, every_minute("skip"));
        for node in (0..3).filter(|node| *node != survivor) {
            world.crash(node);
        }

        tick(&mut world);
        assert_eq!(tasks(&world), []);

        world.apply(survivor, Command::TakeOver).unwrap();
        wait(&mut world, 5);
        assert_eq!(finish(&mut world, 0), 1);
        assert_eq!(outcomes(&world, survivor), [Some(Outcome::Succeeded)]);
    }
}

#[test]
fn partition_keeps_one_run_and_a_concurrent_update() {
    let mut spec = every_minute("skip");
    spec.labels.insert("shoal.partition".to_owned(), "available".to_owned());
    let mut world = with_job(2, spec);
    world.side.insert(1);
    update(&mut world, 1, |spec| spec.task.env.push("NEW=1".to_owned())).unwrap();

    tick(&mut world);
    assert_eq!(finish(&mut world, 0), 2, "each side runs the tick");
    world.side.clear();
    world.run_until("all agree", World::agreed);

    assert_eq!(world.views(0).services[0].spec.task.env, ["NEW=1"]);
    assert_eq!(world.core(0).conflicts(), []);
    let ticks: Vec<_> = runs(&world, 0).iter().map(|run| run.tick_ms).collect();
    assert!(ticks.is_sorted_by(|newer, older| newer > older), "{ticks:?}");
    assert_eq!(outcomes(&world, 0).last(), Some(&Some(Outcome::Succeeded)));
}

#[test]
fn newest_missed_tick_runs_late() {
    let mut world = with_job(1, every_minute("skip"));
    world.crash(0);
    for _ in 0..3 {
        tick(&mut world);
    }
    world.start(0);
    wait(&mut world, 10);

    assert_eq!(finish(&mut world, 0), 1);
    assert_eq!(runs(&world, 0).iter().map(|run| run.missed).collect::<Vec<_>>(), [2]);
    assert!(world.nodes[0].events.contains(&Event::RunStarted { service: job(&world, 0).id, missed: 2 }));
}

#[test]
fn overlap_follows_the_policy() {
    for (policy, is_stopped, skipped, runs_afterwards) in
        [("skip", false, 1, 0), ("queue", false, 0, 1), ("replace", true, 0, 0)]
    {
        let mut world = with_job(1, every_minute(policy));
        tick(&mut world);
        let first = tasks(&world);
        tick(&mut world);

        assert_eq!(tasks(&world) != first, is_stopped, "{policy}");
        assert_eq!(runs(&world, 0)[0].skipped, skipped, "{policy}");
        assert_eq!(finish(&mut world, 0), 1, "{policy}");
        assert_eq!(tasks(&world).len(), runs_afterwards, "{policy}");
    }
}

#[test]
fn updates_neither_start_nor_stop_a_run() {
    let mut world = with_job(1, every_minute("skip"));
    tick(&mut world);
    let running = tasks(&world);
    for _ in 0..3 {
        update(&mut world, 0, |spec| spec.task.force_update += 1).unwrap();
    }
    wait(&mut world, 3);
    assert_eq!(tasks(&world), running);

    finish(&mut world, 1);
    update(&mut world, 0, |spec| spec.replicas = 2).unwrap();
    update(&mut world, 0, |spec| spec.task.force_update += 1).unwrap();
    wait(&mut world, 3);
    assert_eq!((tasks(&world).len(), outcomes(&world, 0)), (0, vec![Some(Outcome::Failed)]));

    tick(&mut world);
    assert_eq!(tasks(&world)[0].spec.force_update, 4);
}

#[test]
fn operator_can_start_a_run() {
    let mut world = with_job(2, every_minute("skip"));
    let run = Command::RunJob(job(&world, 0).id);
    world.apply(1, run.clone()).unwrap();
    wait(&mut world, 2);
    assert_matches!(world.apply(0, run), Err(CommandError::StillRunning(_)));
    assert_eq!(finish(&mut world, 0), 1);

    tick(&mut world);
    assert_eq!(finish(&mut world, 0), 1, "the schedule is unaffected");
}

#[test]
fn global_job_does_not_run_on_a_node_that_returns_later() {
    let mut world = with_job(3, ServiceSpec { mode: Mode::GlobalJob, ..every_minute("skip") });
    world.crash(2);
    tick(&mut world);
    assert_eq!(finish(&mut world, 0), 2);

    world.start(2);
    wait(&mut world, 20);
    assert_eq!((tasks(&world).len(), outcomes(&world, 2)), (0, vec![Some(Outcome::Succeeded)]));
    tick(&mut world);
    assert_eq!(finish(&mut world, 0), 3);
}

#[test]
fn schedule_recovers_from_a_clock_in_the_future() {
    let mut world = World::settled(1);
    let future = Now { wall_ms: world.now().wall_ms + 400 * 24 * 60 * MINUTE_MS, ..world.now() };
    world.nodes[0].core.as_mut().unwrap().apply(future, Command::CreateService(every_minute("skip"))).unwrap();

    tick(&mut world);
    assert_eq!(finish(&mut world, 0), 1);
}

#[test]
fn short_jump_starts_no_run() {
    let mut world = with_job(1, every_minute("skip"));
    tick(&mut world);
    finish(&mut world, 0);
    let before = job(&world, 0).scheduled;

    for error_ms in [YEAR_MS, 0, -YEAR_MS, 0] {
        world.clock_error_ms = error_ms;
        wait(&mut world, 10);
        assert_eq!(job(&world, 0).scheduled, before);
    }
}

#[test]
fn lone_node_follows_a_clock_that_stays() {
    let mut world = with_job(1, every_minute("skip"));
    for error_ms in [2 * 60 * MINUTE_MS as i64, 0] {
        world.clock_error_ms = error_ms;
        wait(&mut world, 100);
        assert_eq!(finish(&mut world, 0), 1, "{error_ms}");
    }
}

#[test]
fn manager_with_a_wrong_clock_hands_over_its_jobs() {
    for wrong in 0..3 {
        let mut world = with_job(3, every_minute("skip"));
        world.input(wrong, Input::ClockCheck(ClockCheck::Ahead));
        tick(&mut world);

        assert_eq!(finish(&mut world, 0), 1);
        assert!(!world.nodes[wrong].events.iter().any(|event| matches!(event, Event::RunStarted { .. })));
    }
}

#[test]
fn two_managers_that_disagree_go_on_after_ten_minutes() {
    let mut world = with_job(2, every_minute("skip"));
    world.input(0, Input::ClockCheck(ClockCheck::Ahead));
    world.input(1, Input::ClockCheck(ClockCheck::Behind));

    wait(&mut world, 590);
    assert_eq!(tasks(&world), []);
    wait(&mut world, 20);
    assert_eq!(finish(&mut world, 0), 1);
}

#[test]
fn idle_job_does_not_hold_up_a_shared_volume() {
    let mounts = vec![Mount::volume(VolumeName::new("data").unwrap())];
    let mut backup = every_minute("skip");
    backup.task.container.mounts.clone_from(&mounts);
    let mut db = spec("db", 1);
    db.task.container.mounts = mounts;

    let mut world = with_job(2, backup);
    world.apply(0, Command::CreateService(db)).unwrap();
    wait(&mut world, 5);
    assert_eq!(tasks(&world).len(), 1);
}

#[test]
fn job_with_a_local_volume_runs_without_the_other_node() {
    let data = VolumeName::new("data").unwrap();
    let mut backup = every_minute("skip");
    backup.task.container.mounts.push(Mount::volume(data.clone()));

    let mut world = World::settled(2);
    world.apply(0, Command::ClaimVolume(data)).unwrap();
    world.apply(0, Command::CreateService(backup)).unwrap();
    tick(&mut world);
    finish(&mut world, 0);

    world.crash(1);
    tick(&mut world);
    assert_eq!(finish(&mut world, 0), 1);
}

#[test]
fn runs_of_a_removed_job_are_deleted() {
    let mut world = with_job(1, every_minute("skip"));
    tick(&mut world);
    let id = job(&world, 0).id;
    world.apply(0, Command::RemoveService(id)).unwrap();
    wait(&mut world, 65);

    assert!(world.core(0).intent().versions(&Key::runs(&id)).iter().all(|version| version.value.is_none()));
}

#[test]
fn label_from_an_earlier_release_needs_an_update() {
    let mut world = World::new(1);
    world.apply(0, Command::CreateService(ServiceSpec { labels: Default::default(), ..every_minute("skip") })).unwrap();
    wait(&mut world, 3);
    assert_eq!(finish(&mut world, 0), 1);

    // Releases before format 15 stored the labels without interpreting them.
    let stored = Service { spec: every_minute("skip"), ..job(&world, 0) };
    let entry = world.core(0).intent().clone().write_service(world.now().wall_ms, &stored);
    world.crash(0);
    world.nodes[0].disk.push(shoal_cluster::record::Record::Entry(entry).encode());
    world.start(0);
    tick(&mut world);
    assert_eq!(tasks(&world).len(), 0);

    update(&mut world, 0, |_| {}).unwrap();
    tick(&mut world);
    assert_eq!(finish(&mut world, 0), 1);
}
