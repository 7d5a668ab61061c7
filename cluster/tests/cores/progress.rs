//! Tests that slots keep their progress in an update, and that only tasks prove a release.

use std::time::Duration;

use shoal_cluster::intent::model::service::ServiceSpec;
use shoal_cluster::intent::model::service::container::{Mount, MountSource};
use shoal_cluster::intent::model::update::{FailureAction, UpdateOrder, Verdict};
use shoal_cluster::{Command, Input, TaskEvent};

use crate::data::allow_many_writers;
use crate::support::releases::{MINUTE, release_of, set_release};
use crate::support::{World, spec};

/// Returns a cluster that runs release 1.
pub(crate) fn running(nodes: usize, replicas: u32, edit: impl FnOnce(&mut ServiceSpec)) -> World {
    let mut world = World::settled(nodes);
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
        let mut world = running(1, 3, |spec| {
            spec.task.container.mounts = mounts;
            allow_many_writers(spec);
        });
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
fn retry_after_an_automatic_rollback_starts_over() {
    let retries: [fn(&mut ServiceSpec); 2] = [|spec| canary(spec, 1), |spec| set_release(spec, 2)];
    for retry in retries {
        let mut world = running(1, 3, |spec| spec.update.failure_action = FailureAction::Rollback);
        world.update(0, |spec| set_release(spec, 2));
        world.run_failing(MINUTE * 2, |_, order| release_of(order) == 2 && order.slot == 3);
        assert_eq!(world.verdict(0), Verdict::RollbackCompleted);

        world.update(0, retry);
        reboot(&mut world, 0);
        world.run(Duration::from_secs(2));
        assert_eq!(world.releases(), [1, 1, 2]);
    }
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
    let mut world = running(1, 1, |_| {});
    world.update(0, |spec| spec.replicas = 0);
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
fn first_version_that_keeps_failing_is_not_restored() {
    for (is_broken, expected) in [(true, (vec![2], Verdict::Completed)), (false, (vec![1], Verdict::RollbackCompleted))]
    {
        let mut world = World::settled(1);
        let mut web = spec("web", 1);
        set_release(&mut web, 1);
        web.update.failure_action = FailureAction::Rollback;
        world.apply(0, Command::CreateService(web)).unwrap();
        world.run_failing(MINUTE, |_, _| is_broken);

        // Only the first task of the fix fails.
        world.update(0, |spec| set_release(spec, 2));
        world.run_failing(Duration::from_secs(2), |_, order| release_of(order) == 2);
        world.run(MINUTE);
        assert_eq!((world.releases(), world.verdict(0)), expected);
    }
}

#[test]
fn backup_has_the_release_that_works_after_a_pause_by_a_cut_off_manager() {
    let mut world = running(3, 3, |_| {});
    world.update(0, |spec| set_release(spec, 2));
    world.run(Duration::from_secs(1));
    world.crash(0);
    world.crash(2);
    world.run_failing(MINUTE, |_, order| release_of(order) == 2);
    assert_eq!(world.verdict(1), Verdict::Paused);

    world.update(1, |spec| spec.replicas = 1);
    world.run(MINUTE * 2);
    assert_eq!(world.releases(), [2]);
    let service = world.only_service(1);
    assert_eq!(world.views(1).saved_spec(&service).task.env, ["2"]);
}
