//! Tests updates with a canary, through drains, failures and partitions.

use std::assert_matches;
use std::collections::BTreeSet;
use std::time::Duration;

use shoal_cluster::intent::model::canary::{CANARY_LABEL, Comparison, ERROR_RATE_LABEL, HOLD_LABEL, Phase, Sample};
use shoal_cluster::intent::model::node::{Availability, NodeSpec};
use shoal_cluster::intent::model::service::https::HTTPS_LABEL;
use shoal_cluster::intent::model::service::{Mode, Service, ServiceSpec};
use shoal_cluster::intent::model::update::{FailureAction, Verdict};
use shoal_cluster::knowledge::ClockCheck;
use shoal_cluster::plan::canary::Evidence;
use shoal_cluster::{Command, CommandError, Input, TaskEvent};

use crate::support::{World, spec};

const MANUAL: &[(&str, &str)] = &[(CANARY_LABEL, "1")];
const AUTOMATIC: &[(&str, &str)] =
    &[(CANARY_LABEL, "1"), (HOLD_LABEL, "1m"), (ERROR_RATE_LABEL, "2%"), (HTTPS_LABEL, "web.example.com:80")];
const GOOD: Sample = Sample { requests: 500, errors: 0 };
const BAD: Sample = Sample { requests: 500, errors: 500 };
const MINUTE: Duration = Duration::from_mins(1);

fn web(labels: &[(&str, &str)]) -> ServiceSpec {
    let labels = labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
    ServiceSpec { labels, ..spec("web", 4) }
}

/// Returns three nodes on which an update of this service has just started.
fn updating(spec: ServiceSpec) -> World {
    let mut world = World::settled(3);
    world.apply(0, Command::CreateService(spec)).unwrap();
    world.run(MINUTE);
    update(&mut world, |spec| spec.task.env = vec!["NEW=1".to_owned()]);
    world
}

fn holding(spec: ServiceSpec) -> World {
    let mut world = updating(spec);
    assert_eq!(judge(&mut world, 0, GOOD), Phase::Starting);
    world.run(MINUTE);
    assert_matches!(judge(&mut world, 0, GOOD), Phase::Holding { .. });
    world.heal();
    world
}

fn service(world: &mut World, node: usize) -> Service {
    world.views(node).services[0].clone()
}

fn update(world: &mut World, edit: impl FnOnce(&mut ServiceSpec)) {
    let Service { id, index: version, mut spec, .. } = service(world, 0);
    edit(&mut spec);
    world.apply(0, Command::UpdateService { id, version, spec }).unwrap();
}

fn judgement(service: &Service, new: Sample) -> Command {
    let evidence = Evidence { total: vec![Comparison { old: GOOD, new }], recent: Vec::new() };
    Command::JudgeCanary { service: service.id, rollout: service.rollout.unwrap().id, evidence }
}

fn judge(world: &mut World, node: usize, new: Sample) -> Phase {
    let service = service(world, node);
    world.apply(node, judgement(&service, new)).unwrap();
    world.core(node).intent().canary(&service).unwrap().phase
}

fn promote(world: &mut World) -> Result<(), CommandError> {
    let id = service(world, 0).id;
    world.apply(0, Command::PromoteCanary(id)).map(drop)
}

fn wait_for(world: &mut World, node: usize, verdict: Verdict) {
    let id = service(world, node).id;
    world.run_until("the verdict", |world| world.views(node).verdict(&id) == verdict);
}

/// Returns the slots that run a new revision.
fn updated(world: &World) -> Vec<u32> {
    let tasks = world.nodes.iter().flat_map(|node| node.containers.values());
    let slots: BTreeSet<u32> = tasks.filter(|task| !task.spec.env.is_empty()).map(|task| task.slot).collect();
    slots.into_iter().collect()
}

fn node_of(world: &World, slot: u32) -> usize {
    world.nodes.iter().position(|node| node.containers.values().any(|task| task.slot == slot)).unwrap()
}

fn fail(world: &mut World, slot: u32) {
    let node = node_of(world, slot);
    let id = world.nodes[node].containers.values().find(|task| task.slot == slot).unwrap().id;
    world.nodes[node].containers.remove(&id);
    world.input(node, Input::Task(TaskEvent::Ended { id, exit_code: Some(1), error: String::new() }));
}

#[test]
fn drain_crash_and_scaling_keep_the_canary_in_its_slot() {
    let mut world = holding(web(MANUAL));
    let drained = node_of(&world, 1);
    let spec = NodeSpec { availability: Availability::Drain, ..NodeSpec::default() };
    world.apply(0, Command::UpdateNode { node: world.nodes[drained].id, version: 0, spec }).unwrap();
    fail(&mut world, 2);
    world.run(MINUTE);
    assert!(world.nodes[drained].containers.is_empty());
    assert_eq!(updated(&world), [1]);

    for replicas in [1, 0, 5] {
        update(&mut world, |spec| spec.replicas = replicas);
        world.run(MINUTE);
        assert_matches!(judge(&mut world, 0, BAD), Phase::Holding { .. });
    }
    assert_eq!(updated(&world), [1]);

    promote(&mut world).unwrap();
    wait_for(&mut world, 0, Verdict::Completed);
    assert_eq!(updated(&world), [1, 2, 3, 4, 5]);
    assert_eq!(promote(&mut world), Ok(()));
}

#[test]
fn rollback_returns_to_the_base_without_a_canary() {
    for is_promoted in [false, true] {
        let mut world = holding(web(MANUAL));
        if is_promoted {
            promote(&mut world).unwrap();
            wait_for(&mut world, 0, Verdict::Completed);
        } else {
            update(&mut world, |spec| spec.replicas = 5);
        }

        let Service { id, index: version, .. } = service(&mut world, 0);
        world.apply(0, Command::RollbackService { id, version, to: None }).unwrap();
        wait_for(&mut world, 0, Verdict::Completed);
        assert!(updated(&world).is_empty());
        assert_matches!(promote(&mut world), Err(CommandError::NoCanary(_)));
    }
}

#[test]
fn another_manager_promotes_with_enough_time_and_requests() {
    let mut world = holding(web(AUTOMATIC));
    world.crash(0);
    world.nodes[0].containers.clear();
    assert_matches!(judge(&mut world, 1, GOOD), Phase::Holding { .. });

    world.run(MINUTE);
    assert_matches!(judge(&mut world, 1, Sample::default()), Phase::Inconclusive { .. });
    assert_eq!(updated(&world), [1]);

    assert_eq!(judge(&mut world, 1, GOOD), Phase::Promoted);
    assert_eq!(judge(&mut world, 1, BAD), Phase::Promoted);
    wait_for(&mut world, 1, Verdict::Completed);
}

#[test]
fn finished_update_wins_over_a_rejection_beyond_a_partition() {
    let mut world = holding(web(AUTOMATIC));
    world.side = [2].into();
    promote(&mut world).unwrap();
    assert_matches!(judge(&mut world, 2, BAD), Phase::Rejected(_));
    wait_for(&mut world, 0, Verdict::Completed);

    world.heal();
    wait_for(&mut world, 2, Verdict::Completed);
    world.run_until("all tasks are new", |world| updated(world).len() == 4);
}

#[test]
fn rejection_wins_over_a_concurrent_promotion() {
    let mut world = holding(web(AUTOMATIC));
    promote(&mut world).unwrap();
    judge(&mut world, 2, BAD);

    wait_for(&mut world, 0, Verdict::RollbackCompleted);
    world.run_until("no new task is left", |world| updated(world).is_empty());
    assert_eq!(judge(&mut world, 0, GOOD), Phase::Rejected(Comparison { old: GOOD, new: BAD }));
    assert!(promote(&mut world).is_err());
}

#[test]
fn next_update_inherits_no_decision() {
    let mut world = holding(web(AUTOMATIC));
    let late = judgement(&service(&mut world, 0), BAD);
    update(&mut world, |spec| spec.task.env = vec!["NEW=2".to_owned()]);
    world.apply(0, late).unwrap();
    assert_eq!(judge(&mut world, 0, GOOD), Phase::Starting);
}

#[test]
fn canary_that_crashes_late_needs_another_hold_time() {
    let mut world = holding(web(AUTOMATIC));
    world.run(MINUTE / 2);
    fail(&mut world, 1);
    world.run(MINUTE / 2);
    assert_matches!(judge(&mut world, 0, GOOD), Phase::Inconclusive { .. });

    world.run(MINUTE);
    assert_eq!(judge(&mut world, 0, GOOD), Phase::Promoted);
}

#[test]
fn jump_of_the_clock_does_not_shorten_the_hold() {
    let mut world = holding(web(AUTOMATIC));
    let phase = judge(&mut world, 0, GOOD);
    for error_ms in [3_600_000, -3_600_000, 0] {
        world.clock_error_ms = error_ms;
        assert_eq!(judge(&mut world, 0, GOOD), phase);
    }
}

#[test]
fn clock_that_disagrees_neither_shortens_nor_prolongs_the_hold() {
    for error_ms in [0, 3_600_000, -3_600_000] {
        let mut world = holding(web(AUTOMATIC));
        let phase = judge(&mut world, 0, GOOD);
        world.clock_error_ms = error_ms;
        world.input(0, Input::ClockCheck(ClockCheck::Ahead));
        world.run(MINUTE / 2);
        assert_eq!(judge(&mut world, 0, GOOD), phase);

        world.run(MINUTE / 2);
        assert_eq!(judge(&mut world, 0, GOOD), Phase::Promoted);
    }
}

#[test]
fn early_failure_of_a_canary_is_never_tolerated() {
    let mut spec = web(MANUAL);
    spec.update.failure_action = FailureAction::Continue;
    spec.update.failure_ratio_max_ppm = 500_000;
    let mut world = updating(spec);
    world.run_until("the canary starts", |world| updated(world) == [1]);
    world.run(Duration::from_secs(1));
    fail(&mut world, 1);
    wait_for(&mut world, 0, Verdict::Paused);
}

#[test]
fn one_task_keeps_the_old_version() {
    for (mode, tasks, expected) in [(Mode::Replicated, "9", 3), (Mode::Global, "9", 2), (Mode::Global, "1", 1)] {
        let mut spec = ServiceSpec { mode, ..web(&[(CANARY_LABEL, tasks)]) };
        spec.update.parallelism = 0;
        assert_eq!(updated(&holding(spec)).len(), expected, "{mode:?}");
    }
}

#[test]
fn canary_without_effect_is_refused() {
    let mut world = World::settled(1);
    for labels in [&[(CANARY_LABEL, "one")], &AUTOMATIC[1..], &AUTOMATIC[..3]] {
        assert_matches!(world.apply(0, Command::CreateService(web(labels))), Err(CommandError::Spec(_)));
    }
}
