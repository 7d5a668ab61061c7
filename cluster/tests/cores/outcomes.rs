//! Tests when an update is completed, when a version has worked, and what a late replica may change.

use std::time::Duration;

use shoal_cluster::intent::model::node::Availability;
use shoal_cluster::intent::model::service::{Mode, ServiceSpec};
use shoal_cluster::intent::model::update::{FailureAction, Outcome, Verdict};
use shoal_cluster::{Command, TaskOrder};

use crate::progress::running;
use crate::rebalancing::set_availability;
use crate::support::releases::{MINUTE, release_of, set_release};
use crate::support::{World, spec};

const WAITING: Outcome = Outcome { verdict: Verdict::Progressing, has_worked: true };

/// Returns a cluster whose update to release 2 waits for the second replica, because the second node is drained.
fn with_blocked_replica() -> World {
    let mut world = running(2, 2, |spec| {
        spec.placement.replicas_per_node_max = 1;
        spec.update.failure_action = FailureAction::Rollback;
    });
    set_availability(&mut world, 1, Availability::Drain);
    world.run(MINUTE);

    world.update(0, |spec| set_release(spec, 2));
    world.run(MINUTE * 5);
    assert_eq!((world.releases(), world.outcome(0)), (vec![2], WAITING));
    world
}

/// Returns a cluster in which release 1 has just been created.
fn created(replicas: u32, edit: impl FnOnce(&mut ServiceSpec)) -> World {
    let mut world = World::settled(1);
    let mut web = spec("web", replicas);
    set_release(&mut web, 1);
    web.update.failure_action = FailureAction::Rollback;
    edit(&mut web);
    world.apply(0, Command::CreateService(web)).unwrap();
    world
}

/// Deploys a release that keeps failing, and returns the verdict.
fn deploy_broken(world: &mut World, release: u8) -> Verdict {
    world.update(0, |spec| {
        set_release(spec, release);
        spec.replicas = spec.replicas.max(1);
        spec.update.monitor_ms = 5_000;
    });
    world.run_failing(MINUTE, |_, order| release_of(order) == release);
    world.verdict(0)
}

#[test]
fn update_completes_once_the_late_replica_has_passed() {
    let mut world = with_blocked_replica();
    set_availability(&mut world, 1, Availability::Active);
    world.run(Duration::from_secs(3));
    assert_eq!((world.releases(), world.outcome(0)), (vec![2, 2], WAITING));

    world.run(MINUTE);
    assert_eq!(world.outcome(0), Outcome::DONE);
}

#[test]
fn late_failure_pauses_the_update_without_a_rollback() {
    let mut world = with_blocked_replica();
    set_availability(&mut world, 1, Availability::Active);
    world.run_failing(MINUTE, |node, _| node == 1);
    assert_eq!(world.outcome(0), Outcome { verdict: Verdict::Paused, has_worked: true });

    world.run(MINUTE * 2);
    assert_eq!((world.releases(), world.outcome(0)), (vec![2, 2], Outcome::DONE));
}

#[test]
fn resuming_a_late_pause_never_rolls_back() {
    let mut world = with_blocked_replica();
    set_availability(&mut world, 1, Availability::Active);
    world.run_failing(MINUTE, |node, _| node == 1);

    world.update(0, |_| {});
    assert_eq!(world.outcome(0), WAITING);
    world.run_failing(MINUTE * 2, |node, _| node == 1);
    assert_eq!(world.outcome(0), Outcome { verdict: Verdict::Paused, has_worked: true });
}

#[test]
fn crash_of_a_replica_that_has_passed_does_not_pause_a_waiting_update() {
    let mut world = with_blocked_replica();
    world.run_failing(Duration::from_secs(10), |_, _| true);
    world.run(MINUTE * 2);
    assert_eq!((world.releases(), world.outcome(0)), (vec![2], WAITING));
}

#[test]
fn scaling_up_from_zero_proves_a_version_without_the_delay() {
    let mut world = created(0, |spec| spec.update.delay_ms = 600_000);
    world.update(0, |spec| set_release(spec, 2));
    world.run(MINUTE);

    world.update(0, |spec| spec.replicas = 1);
    world.run(MINUTE);
    assert_eq!(world.outcome(0), Outcome::DONE);
}

#[test]
fn scaling_away_the_blocked_replica_completes_the_update() {
    let mut world = with_blocked_replica();
    world.update(0, |spec| spec.replicas = 1);
    world.run(MINUTE);
    assert_eq!(world.outcome(0), Outcome::DONE);
}

#[test]
fn new_replicas_of_a_version_that_has_worked_never_start_the_base() {
    let mut world = with_blocked_replica();
    world.update(0, |spec| {
        spec.replicas = 5;
        spec.placement.replicas_per_node_max = 5;
    });
    world.run(Duration::from_secs(2));
    assert_eq!(world.releases(), [2; 5]);
}

#[test]
fn rollback_returns_to_a_version_that_has_worked_with_a_blocked_replica() {
    let mut world = with_blocked_replica();
    assert_eq!(deploy_broken(&mut world, 3), Verdict::RolledBack);
    assert_eq!((world.releases(), world.outcome(0).has_worked), (vec![2], true));

    set_availability(&mut world, 1, Availability::Active);
    world.run(MINUTE);
    assert_eq!((world.releases(), world.verdict(0)), (vec![2, 2], Verdict::RollbackCompleted));
}

#[test]
fn update_of_a_global_service_leaves_out_a_node_that_is_down() {
    let mut world = running(3, 0, |spec| spec.mode = Mode::Global);
    world.crash(2);
    world.run(MINUTE * 2);

    world.update(0, |spec| set_release(spec, 2));
    world.run(MINUTE);
    assert_eq!(world.outcome(0), Outcome::DONE);
}

#[test]
fn update_of_a_global_service_keeps_the_task_of_a_paused_node() {
    let mut world = running(2, 0, |spec| spec.mode = Mode::Global);
    set_availability(&mut world, 1, Availability::Pause);
    world.run(MINUTE);

    world.update(0, |spec| set_release(spec, 2));
    world.run(MINUTE * 5);
    assert_eq!((world.releases(), world.outcome(0)), (vec![1, 2], Outcome::DONE));

    set_availability(&mut world, 1, Availability::Active);
    world.run(MINUTE);
    assert_eq!(world.releases(), [2, 2]);
}

#[test]
fn first_version_has_worked_after_the_monitor_period_without_the_delay() {
    let mut world = created(2, |spec| spec.update.delay_ms = 600_000);
    world.run(Duration::from_secs(3));
    assert_eq!(world.outcome(0), Outcome { verdict: Verdict::Completed, has_worked: false });

    world.run(Duration::from_secs(10));
    assert_eq!(world.outcome(0), Outcome::DONE);
}

#[test]
fn first_version_stays_the_base_when_it_fails_later() {
    let mut world = created(1, |_| {});
    world.run(MINUTE);
    world.run_failing(MINUTE, |_, _| true);
    assert!(deploy_broken(&mut world, 2).is_back());
}

#[test]
fn first_version_without_replicas_is_no_base() {
    let mut world = created(0, |_| {});
    world.run(MINUTE);
    assert_eq!(deploy_broken(&mut world, 2), Verdict::Paused);
}

#[test]
fn first_version_that_is_replaced_early_is_the_base_unless_it_has_failed() {
    for (has_failed, expected) in [(false, Verdict::RollbackCompleted), (true, Verdict::Paused)] {
        let mut world = created(1, |spec| spec.update.monitor_ms = 3_600_000);
        let fails = |_, order: &TaskOrder| has_failed && release_of(order) == 1;
        world.run_failing(Duration::from_secs(3), fails);
        world.run(MINUTE);

        assert_eq!((world.releases(), world.outcome(0).has_worked), (vec![1], false));
        assert_eq!(deploy_broken(&mut world, 2), expected);
    }
}

/// A restore must not start a second writer on a volume that a task of the failed update still mounts.
#[test]
fn failed_update_counts_among_the_specs_that_may_run() {
    let mut world = created(1, |_| {});
    world.run(MINUTE);
    assert!(deploy_broken(&mut world, 2).is_back());

    let service = world.only_service(0);
    let releases: Vec<_> = world.views(0).may_run(&service).map(|spec| spec.task.env.clone()).collect();
    assert_eq!(releases, [["1"], ["2"]]);
}
