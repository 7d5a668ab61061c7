//! Tests that slots keep their progress in an update, and that only tasks prove a release.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_cluster::intent::model::constraint::Constraint;
use shoal_cluster::intent::model::service::container::{Mount, MountSource};
use shoal_cluster::intent::model::service::{Mode, ServiceSpec};
use shoal_cluster::intent::model::update::{FailureAction, UpdateOrder, Verdict};
use shoal_cluster::{Command, Input, TaskEvent, TaskId};

use crate::support::releases::{MINUTE, release_of, set_release};
use crate::support::{World, spec};

/// Returns a cluster that runs release 1.
fn running(nodes: usize, replicas: u32, edit: impl FnOnce(&mut ServiceSpec)) -> World {
    let mut world = World::newest(nodes);
    let mut web = spec("web", replicas);
    set_release(&mut web, 1);
    edit(&mut web);
    world.apply(0, Command::CreateService(web)).unwrap();
    world.run(MINUTE);
    world
}

fn reboot(world: &mut World, node: usize) {
    world.crash(node);
    world.nodes[node].containers.clear();
    world.start(node);
}

/// Deploys a release whose first task exits, so that the update pauses.
fn pause_at(world: &mut World, release: u8) {
    world.update(0, |spec| set_release(spec, release));
    world.run_failing(Duration::from_secs(2), |_, order| release_of(order) == release);
    assert_eq!(world.verdict(0), Verdict::Paused);
}

fn canary(spec: &mut ServiceSpec, tasks: u32) {
    spec.labels.insert("shoal.canary".to_owned(), tasks.to_string());
    set_release(spec, 2);
}

fn task_ids(world: &World) -> BTreeSet<TaskId> {
    world.all_containers().map(|order| order.id).collect()
}

fn base_release(world: &World) -> String {
    world.only_service(0).base().unwrap().spec.task.env[0].clone()
}

#[test]
fn paused_slot_keeps_its_release_after_a_reboot() {
    let mut world = running(1, 2, |_| {});
    pause_at(&mut world, 2);
    world.run(MINUTE);

    reboot(&mut world, 0);
    world.run(MINUTE);
    assert_eq!((world.releases(), world.verdict(0)), (vec![1, 2], Verdict::Paused));
}

/// Reports are not stored, so only intent can tell the other nodes how far the slot has come.
#[test]
fn paused_slot_keeps_its_release_if_its_node_never_returns() {
    let mut world = running(3, 3, |_| {});
    pause_at(&mut world, 2);
    world.run(MINUTE);

    let lost = world.nodes.iter().position(|node| node.containers.values().any(|order| order.slot == 1)).unwrap();
    for node in 0..3 {
        world.crash(node);
        world.nodes[node].containers.clear();
    }
    for node in (0..3).filter(|node| *node != lost) {
        world.start(node);
    }
    world.run(MINUTE * 2);
    assert_eq!(world.releases(), [1, 1, 2]);
}

#[test]
fn only_slots_with_data_keep_their_progress_during_the_next_update() {
    let data = Mount { target: "/data".into(), read_only: false, source: MountSource::Bind("/srv/data".into()) };
    for (mounts, expected) in [(vec![data], [1, 3, 3]), (Vec::new(), [1, 1, 3])] {
        let mut world = running(1, 3, |spec| spec.task.container.mounts = mounts);
        world.update(0, |spec| canary(spec, 2));
        world.run(MINUTE);
        world.update(0, |spec| set_release(spec, 3));

        reboot(&mut world, 0);
        world.run(Duration::from_secs(2));
        assert_eq!(world.releases(), expected);
    }
}

#[test]
fn slot_whose_old_task_kept_serving_restarts_the_old_release() {
    for is_orderly in [false, true] {
        let mut world = running(1, 1, |spec| spec.update.order = UpdateOrder::StartFirst);
        pause_at(&mut world, 2);
        if is_orderly {
            world.input(0, Input::Task(TaskEvent::ShuttingDown));
        }

        reboot(&mut world, 0);
        world.run(MINUTE);
        assert_eq!(world.releases(), [1], "orderly: {is_orderly}");
    }
}

#[test]
fn rollback_ends_the_progress_of_slots() {
    let mut world = running(1, 3, |_| {});
    world.update(0, |spec| canary(spec, 2));
    world.run(MINUTE);
    let service = world.only_service(0);
    world.apply(0, Command::RollbackService { id: service.id, version: service.index, to: None }).unwrap();
    world.run(MINUTE);

    world.update(0, |spec| canary(spec, 1));
    reboot(&mut world, 0);
    world.run(MINUTE);
    assert_eq!(world.releases(), [1, 1, 2]);
}

#[test]
fn pause_ends_when_every_slot_has_proven_the_release() {
    let mut world = running(1, 1, |_| {});
    pause_at(&mut world, 2);
    world.run_failing(MINUTE, |_, _| true);
    assert_eq!(world.verdict(0), Verdict::Paused);

    world.run(MINUTE * 2);
    assert_eq!((world.releases(), world.verdict(0)), (vec![2], Verdict::Completed));
}

#[test]
fn completion_without_a_working_task_proves_nothing() {
    let edits: [fn(&mut ServiceSpec); 2] =
        [|spec| spec.replicas = 0, |spec| spec.update.failure_action = FailureAction::Continue];
    for edit in edits {
        let mut world = running(1, 2, |_| {});
        world.update(0, |spec| {
            set_release(spec, 2);
            edit(spec);
        });
        world.run_failing(MINUTE, |_, order| release_of(order) == 2);
        assert_eq!(world.verdict(0), Verdict::Completed);

        world.update(0, |spec| {
            set_release(spec, 3);
            spec.replicas = 2;
            spec.update.failure_action = FailureAction::Rollback;
        });
        world.run_failing(MINUTE, |_, order| release_of(order) > 1);
        assert_eq!(world.releases(), [1, 1]);
    }
}

#[test]
fn release_that_was_deployed_without_replicas_is_proven_later() {
    let mut world = running(1, 0, |_| {});
    world.update(0, |spec| set_release(spec, 2));
    world.update(0, |spec| spec.replicas = 3);
    world.run(Duration::from_secs(2));
    assert_eq!((world.releases(), base_release(&world)), (vec![2; 3], "1".to_owned()));

    world.run(MINUTE);
    world.update(0, |spec| set_release(spec, 3));
    assert_eq!(base_release(&world), "2");
}

#[test]
fn scaling_down_a_canary_keeps_an_old_task() {
    for order in [UpdateOrder::StopFirst, UpdateOrder::StartFirst] {
        let mut world = running(1, 4, |spec| spec.update.order = order);
        world.update(0, |spec| {
            canary(spec, 2);
            // With another image, the old release has to be prepared again.
            spec.task.image.reference = "web:2".to_owned();
        });
        world.run(MINUTE);

        for (replicas, releases) in [(2, vec![1, 2]), (4, vec![1, 1, 2, 2]), (1, vec![2])] {
            world.update(0, |spec| spec.replicas = replicas);
            world.run(MINUTE);
            assert_eq!(world.releases(), releases, "{order:?}");
        }
    }
}

#[test]
fn update_that_no_node_can_run_stops_no_task() {
    let typos: [fn(&mut ServiceSpec); 3] = [
        |spec| spec.placement.constraints = vec![Constraint::parse("node.labels.teir==web").unwrap()],
        |spec| {
            spec.placement.constraints = vec![Constraint::parse("node.hostname==nowhere").unwrap()];
            set_release(spec, 2);
        },
        |spec| spec.task.container.architecture = Some("arm64".to_owned()),
    ];
    for mode in [Mode::Replicated, Mode::Global] {
        for typo in typos {
            let mut world = running(2, 2, |spec| spec.mode = mode);
            let before = task_ids(&world);
            assert_eq!(before.len(), 2);

            world.update(0, typo);
            world.run(Duration::from_secs(10));
            world.crash(1);
            world.start(1);
            world.run(Duration::from_secs(10));
            world.update(0, |spec| spec.update.delay_ms = 1);
            world.run(MINUTE);
            assert_eq!(task_ids(&world), before, "{mode:?}");
        }
    }
}

#[test]
fn constraint_that_a_node_meets_moves_the_tasks() {
    for (mode, tasks) in [(Mode::Replicated, 2), (Mode::Global, 1)] {
        let mut world = running(2, 2, |spec| spec.mode = mode);
        let constraint = Constraint::parse("node.hostname==node-1").unwrap();
        world.update(0, |spec| spec.placement.constraints = vec![constraint]);
        world.run(MINUTE);
        assert_eq!([0, 1].map(|node| world.nodes[node].containers.len()), [0, tasks]);
    }
}

#[test]
fn forced_update_spreads_tasks_that_leave_no_data() {
    for (path, read_only, by_itself, by_force) in
        [("/etc/localtime", true, 2, 2), ("/srv/www", true, 0, 2), ("/srv/db", false, 0, 0)]
    {
        let mount = Mount { target: "/data".into(), read_only, source: MountSource::Bind(path.into()) };
        let mut world = running(2, 4, |spec| spec.task.container.mounts.push(mount));
        world.crash(1);
        world.nodes[1].containers.clear();
        world.run(MINUTE * 2);
        world.start(1);
        world.run(MINUTE * 5);
        assert_eq!(world.nodes[1].containers.len(), by_itself, "{path}");

        world.update(0, |spec| set_release(spec, 2));
        world.run(MINUTE);
        assert_eq!(world.nodes[1].containers.len(), by_itself, "{path}: an ordinary update moves nothing");

        world.update(0, |spec| spec.task.force_update += 1);
        world.run(MINUTE);
        assert_eq!([0, 1].map(|node| world.nodes[node].containers.len()), [4 - by_force, by_force], "{path}");
        assert_eq!(world.verdict(0), Verdict::Completed);
    }
}
