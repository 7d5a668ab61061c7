//! Tests who may decide about an update, and that the outcome survives the end of a partition.

use std::time::Duration;

use shoal_cluster::Command;
use shoal_cluster::intent::model::canary::{CANARY_LABEL, HOLD_LABEL};
use shoal_cluster::intent::model::update::{FailureAction, Verdict};
use shoal_cluster::knowledge::{Doubt, Step};
use shoal_cluster::plan::canary::Evidence;

use crate::support::releases::{MINUTE, release_of, set_release};
use crate::support::{World, spec};

/// Makes a cluster run three tasks of release 1.
fn running(mut world: World, labels: &[(&str, &str)]) -> World {
    let mut web = spec("web", 3);
    set_release(&mut web, 1);
    web.update.failure_action = FailureAction::Rollback;
    web.update.monitor_ms = 20_000;
    web.labels = labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
    world.apply(0, Command::CreateService(web)).unwrap();
    world.run(MINUTE);
    world
}

/// Starts the update to release 2 on node 0, and cuts a node off as soon as it knows the update.
fn cut_during_update(world: World, cut_off: usize) -> World {
    let mut world = running(world, &[]);
    world.update(0, |spec| set_release(spec, 2));
    world.run(Duration::from_millis(200));
    world.side.insert(cut_off);
    world
}

fn fail_on(world: &mut World, node: usize, time: Duration) {
    world.run_failing(time, |at, order| at == node && release_of(order) == 2);
}

fn assert_outcome(world: &mut World, verdict: Verdict, release: u8) {
    world.heal();
    world.run(3 * MINUTE);
    for node in 0..world.nodes.len() {
        assert_eq!(world.verdict(node), verdict, "node {node}");
    }
    assert_eq!(world.releases(), [release; 3]);
}

#[test]
fn finished_update_survives_the_return_of_any_manager() {
    for cut_off in 0..3 {
        let mut world = cut_during_update(World::settled(3), cut_off);
        fail_on(&mut world, cut_off, 3 * MINUTE);
        assert_eq!(world.verdict((cut_off + 1) % 3), Verdict::Completed);
        assert_outcome(&mut world, Verdict::Completed, 2);
    }
}

#[test]
fn scaling_on_the_cut_off_manager_keeps_the_release() {
    let mut world = cut_during_update(World::settled(3), 2);
    fail_on(&mut world, 2, 3 * MINUTE);
    world.update(2, |spec| spec.replicas = 4);
    world.update(2, |spec| spec.replicas = 3);
    fail_on(&mut world, 2, MINUTE);
    assert_outcome(&mut world, Verdict::Completed, 2);
}

#[test]
fn failure_on_a_cut_off_manager_does_not_end_a_canary() {
    let mut world = running(World::settled(3), &[(CANARY_LABEL, "1")]);
    world.update(0, |spec| set_release(spec, 2));
    world.run(Duration::from_millis(200));
    world.side.insert(2);
    fail_on(&mut world, 2, 2 * MINUTE);
    assert_eq!(world.verdict(2), Verdict::Paused);

    world.heal();
    world.run(2 * MINUTE);
    assert_eq!(world.verdict(0), Verdict::Progressing);
    world.apply(0, Command::PromoteCanary(world.only_service(0).id)).unwrap();
    assert_outcome(&mut world, Verdict::Completed, 2);
}

#[test]
fn cut_off_manager_promotes_a_canary_only_on_request() {
    let mut world = running(World::settled(3), &[(CANARY_LABEL, "1"), (HOLD_LABEL, "1m")]);
    world.update(0, |spec| set_release(spec, 2));
    world.run(Duration::from_millis(200));
    world.side.insert(2);

    let service = world.only_service(2);
    let evidence = Evidence { total: Vec::new(), recent: Vec::new() };
    let judge = Command::JudgeCanary { service: service.id, rollout: service.rollout.unwrap().id, evidence };
    for _ in 0..4 {
        world.run(MINUTE);
        world.apply(2, judge.clone()).unwrap();
    }
    assert!(world.views(2).undecided_canary(&service.id).is_some());

    world.apply(0, judge).unwrap();
    world.apply(2, Command::PromoteCanary(service.id)).unwrap();
    assert_outcome(&mut world, Verdict::Completed, 2);
}

#[test]
fn canary_from_a_stale_manager_leaves_no_extra_task() {
    let mut world = running(World::settled(2), &[]);
    world.side.insert(1);
    world.run(MINUTE);
    world.update(0, |spec| set_release(spec, 2));
    world.run(2 * MINUTE);
    world.update(1, |spec| {
        set_release(spec, 3);
        spec.labels.insert(CANARY_LABEL.to_owned(), "1".to_owned());
    });

    world.heal();
    world.run(3 * MINUTE);
    assert_eq!(world.releases().len(), 3, "{:?}", world.releases());
}

#[test]
fn last_manager_rolls_back_its_own_update() {
    let mut world = cut_during_update(World::settled(2), 0);
    fail_on(&mut world, 0, 3 * MINUTE);
    assert_eq!([world.verdict(0), world.verdict(1)], [Verdict::RollbackCompleted, Verdict::Completed]);
    assert_outcome(&mut world, Verdict::RollbackCompleted, 1);
}

#[test]
fn last_manager_rolls_back_another_update_on_request() {
    let mut world = cut_during_update(World::settled(2), 1);
    world.crash(0);
    fail_on(&mut world, 1, 2 * MINUTE);
    assert_eq!(world.verdict(1), Verdict::Paused);

    world.apply(1, Command::TakeOver).unwrap();
    fail_on(&mut world, 1, 3 * MINUTE);
    assert_eq!(world.verdict(1), Verdict::RollbackCompleted);
    assert_eq!(world.releases(), [1; 3]);
}

#[test]
fn takeover_does_not_undo_an_update_that_the_other_manager_has_finished() {
    let mut world = cut_during_update(World::settled(2), 1);
    fail_on(&mut world, 1, 3 * MINUTE);
    world.apply(1, Command::TakeOver).unwrap();
    fail_on(&mut world, 1, 3 * MINUTE);
    assert_eq!([world.verdict(0), world.verdict(1)], [Verdict::Completed, Verdict::RollbackCompleted]);
    assert_outcome(&mut world, Verdict::Completed, 2);
}

#[test]
fn rollback_by_the_majority_beats_a_completion_on_a_cut_off_manager() {
    let mut world = cut_during_update(World::settled(3), 2);
    world.run_failing(3 * MINUTE, |node, order| node != 2 && release_of(order) == 2);
    assert_eq!(world.verdict(2), Verdict::Completed);
    assert_outcome(&mut world, Verdict::RollbackCompleted, 1);
}

#[test]
fn verdict_covers_its_update_after_the_clock_has_gone_back() {
    let mut world = running(World::settled(1), &[]);
    world.clock_error_ms = -3_600_000;
    world.update(0, |spec| set_release(spec, 2));
    world.update(0, |spec| spec.replicas = 2);
    fail_on(&mut world, 0, MINUTE);

    let views = world.views(0);
    let rollout = views.rollouts.values().next().unwrap();
    assert_eq!((rollout.verdict, rollout.written_since), (Verdict::RollbackCompleted, false));
    assert_eq!(views.knowledge.doubt(Step::ByClock), Some(Doubt::ClockJumped));
}
