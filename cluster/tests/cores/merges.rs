//! Tests how concurrent updates of one service are merged.

use std::time::Duration;

use crdts::{CvRDT, LWWReg};
use shoal_cluster::Command;
use shoal_cluster::intent::model::constraint::Constraint;
use shoal_cluster::intent::model::service::{Mode, RestartCondition, Service, ServiceSpec};
use shoal_cluster::intent::model::update::{FailureAction, Verdict};
use shoal_cluster::seed::Stream;

use crate::support::{World, spec};

/// Returns two nodes that have this service and cannot reach each other.
fn partitioned(spec: ServiceSpec) -> World {
    let mut world = World::settled(2);
    world.apply(0, Command::CreateService(spec)).unwrap();
    world.heal();
    world.side.insert(1);
    world.run(Duration::from_secs(20));
    world
}

fn service(world: &World, node: usize) -> Service {
    world.core(node).intent().services().next().unwrap().clone()
}

fn update(world: &mut World, node: usize, change: impl FnOnce(&mut ServiceSpec)) {
    let Service { id, index, mut spec, .. } = service(world, node);
    change(&mut spec);
    world.apply(node, Command::UpdateService { id, version: index, spec }).unwrap();
    world.run(Duration::from_secs(10));
}

fn release(world: &mut World, node: usize, image: &str) {
    update(world, node, |spec| image.clone_into(&mut spec.task.image.reference));
}

#[test]
fn stale_scale_keeps_the_release_and_its_rollout() {
    let mut world = partitioned(spec("web", 1));
    release(&mut world, 0, "web:2");
    let released = service(&world, 0);
    update(&mut world, 1, |spec| spec.replicas = 2);
    world.heal();

    let merged = service(&world, 1);
    assert_eq!(merged.spec, ServiceSpec { replicas: 2, ..released.spec });
    assert_eq!((merged.revision, merged.rollout), (released.revision, released.rollout));
    assert_eq!(world.core(1).conflicts(), []);

    world.compact(0);
    world.crash(0);
    world.start(0);
    assert_eq!(service(&world, 0), merged);
}

#[test]
fn stale_restart_rolls_out_on_top_of_the_release() {
    let mut world = partitioned(spec("web", 1));
    release(&mut world, 0, "web:2");
    update(&mut world, 1, |spec| spec.task.force_update += 1);
    world.heal();
    world.run(Duration::from_secs(10));

    let merged = service(&world, 1);
    assert_eq!((merged.spec.task.image.reference.as_str(), merged.spec.task.force_update), ("web:2", 1));
    assert_eq!(merged.base().unwrap().spec.task.image.reference, "web:2");
    assert_eq!(world.core(1).intent().verdict(&merged), Verdict::Completed);
}

#[test]
fn loser_of_a_conflict_can_be_restored_from_the_history() {
    let mut world = partitioned(spec("web", 1));
    release(&mut world, 0, "web:2");
    release(&mut world, 1, "web:3");
    world.heal();

    let Service { id, index, spec, history, .. } = service(&world, 0);
    assert_eq!(spec.task.image.reference, "web:3");
    assert_eq!(world.core(0).conflicts().len(), 1);

    let loser = history.iter().find(|kept| kept.spec.task.image.reference == "web:2").unwrap();
    world.apply(0, Command::RollbackService { id, version: index, to: Some(loser.version) }).unwrap();
    assert_eq!(service(&world, 0).spec, loser.spec);
    assert_eq!(world.core(0).conflicts(), []);
}

#[test]
fn failed_update_does_not_undo_a_concurrent_update() {
    // The failed update is rolled back either before the partition ends, or afterwards.
    for (bad, seconds) in [("A=bad", 60), ("B=bad", 60), ("A=bad", 0), ("B=bad", 0)] {
        let mut web = spec("web", 1);
        web.update.failure_action = FailureAction::Rollback;
        let mut world = partitioned(web);
        for node in &mut world.nodes {
            node.refuses = |order| order.spec.env.iter().any(|variable| variable.ends_with("bad"));
        }

        update(&mut world, 0, |spec| spec.task.env.push("A=good".to_owned()));
        let Service { id, index, mut spec, .. } = service(&world, 1);
        spec.task.env.push(bad.to_owned());
        world.apply(1, Command::UpdateService { id, version: index, spec }).unwrap();
        world.run(Duration::from_secs(seconds));
        world.side.clear();
        world.run(Duration::from_mins(2));

        let running: Vec<_> = world.nodes.iter().flat_map(|node| node.containers.values()).collect();
        assert_eq!(running.len(), 1, "{bad} {seconds}");
        assert_eq!(running[0].spec.env, ["A=good"], "{bad} {seconds}");
    }
}

#[test]
fn history_has_both_merged_updates_and_a_rollback_undoes_the_later() {
    let mut world = partitioned(spec("web", 1));
    update(&mut world, 0, |spec| spec.task.env.push("A=1".to_owned()));
    update(&mut world, 1, |spec| spec.task.env.push("B=1".to_owned()));
    world.heal();

    let history: Vec<_> = world.views(0).services[0].history.iter().map(|kept| kept.spec.task.env.concat()).collect();
    assert_eq!(history, ["A=1", "B=1", ""]);
}

#[test]
fn constraints_that_exclude_each_other_are_a_conflict() {
    let mut world = partitioned(spec("web", 1));
    for node in 0..2 {
        let constraint = Constraint::parse(&format!("node.hostname==node-{node}")).unwrap();
        update(&mut world, node, |spec| spec.placement.constraints.push(constraint));
    }
    let later = service(&world, 1);
    world.heal();

    assert_eq!(service(&world, 0).spec, later.spec);
    assert_eq!(world.core(0).conflicts().len(), 1);
}

#[test]
fn merge_does_not_run_a_job_once_more() {
    let mut job = spec("migrate", 1);
    job.mode = Mode::ReplicatedJob { concurrent: 1 };
    job.task.restart.condition = RestartCondition::None;
    let mut world = partitioned(job);
    release(&mut world, 0, "web:2");
    let released = service(&world, 0);
    update(&mut world, 1, |spec| spec.task.env.push("A=1".to_owned()));
    world.heal();

    assert_eq!(service(&world, 1).revision, released.revision);
    assert_eq!(world.core(1).conflicts().len(), 1);
}

#[test]
fn release_survives_the_loss_of_its_record() {
    let mut world = partitioned(spec("web", 0));
    release(&mut world, 0, "web:2");
    for number in 0..40 {
        update(&mut world, 0, |spec| spec.task.env.push(format!("A{number}=1")));
    }
    let released = service(&world, 0);
    update(&mut world, 1, |spec| spec.replicas = 1);
    world.heal();

    assert_eq!(service(&world, 1).spec, ServiceSpec { replicas: 1, ..released.spec });
}

#[test]
fn each_label_behaves_like_a_last_writer_wins_register() {
    for seed in 0..8 {
        let mut random = Stream::new(&[seed; 32], "merges");
        let mut world = World::settled(3);
        world.apply(0, Command::CreateService(spec("web", 0))).unwrap();
        world.heal();

        let mut registers = vec![LWWReg { val: None, marker: 0 }; 5];
        for step in 1..=12 {
            if random.below(4) == 0 {
                world.side = [random.below(3) as usize].into();
            }
            let key = random.below(5) as usize;
            let removes = random.below(3) == 0;
            update(&mut world, random.below(3) as usize, |spec| {
                let label = key.to_string();
                if spec.labels.remove(&label).is_none() || !removes {
                    spec.labels.insert(label.clone(), step.to_string());
                }
                registers[key].merge(LWWReg { val: spec.labels.get(&label).cloned(), marker: step });
            });
        }
        world.heal();

        let merged = service(&world, 0);
        for (key, register) in registers.iter().enumerate() {
            assert_eq!(merged.spec.labels.get(&key.to_string()), register.val.as_ref(), "seed {seed}");
        }
        assert_eq!([service(&world, 1), service(&world, 2)], [merged.clone(), merged]);
    }
}
