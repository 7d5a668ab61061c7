//! Tests service updates while a rollout is running, paused or finished.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::support::{World, spec};
use shoal_cluster::intent::model::constraint::Constraint;
use shoal_cluster::intent::model::object::{NetworkSpec, ObjectName};
use shoal_cluster::intent::model::service::network::Attachment;
use shoal_cluster::intent::model::service::{REBALANCE_LABEL, Service, ServiceSpec};
use shoal_cluster::intent::model::update::{FailureAction, UpdateOrder, Verdict};
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::view::RolloutView;
use shoal_cluster::{Command, Input, NewObject, ObjectId, TaskEvent};

/// A variable in the environment of tasks that fail.
const BAD: &str = "BAD=1";

/// Returns a single node that runs two tasks of a service.
fn running() -> World {
    let mut world = World::new(1);
    world.apply(0, Command::CreateService(spec("web", 2))).unwrap();
    world.run_until("both run", |world| revisions(world).len() == 2);
    world
}

fn service(world: &mut World) -> Service {
    world.views(0).services[0].clone()
}

fn rollout(world: &mut World) -> RolloutView {
    let id = service(world).id;
    world.views(0).rollouts[&id]
}

fn update(world: &mut World, edit: impl FnOnce(&mut ServiceSpec)) {
    let Service { id, index: version, mut spec, .. } = service(world);
    edit(&mut spec);
    world.apply(0, Command::UpdateService { id, version, spec }).unwrap();
}

/// Returns the environment of the task that runs in each slot, in order of slot.
fn revisions(world: &mut World) -> Vec<String> {
    let containers = world.nodes[0].containers.clone();
    let tasks = world.views(0).tasks.iter();
    let running = tasks.filter(|task| task.report.state == TaskState::Running);
    running.filter_map(|task| containers.get(&task.report.id)).map(|order| order.spec.env.join(" ")).collect()
}

/// Runs until the rollout has `verdict`. Tasks with [`BAD`] in their environment exit as soon as they run.
fn fail_until(world: &mut World, verdict: Verdict) {
    world.run_until("the verdict", |world| {
        let tasks = world.views(0).tasks.clone();
        for task in tasks.iter().filter(|task| task.report.state == TaskState::Running) {
            let id = task.report.id;
            let bad = |order: &shoal_cluster::TaskOrder| order.spec.env.iter().any(|variable| variable == BAD);
            if world.nodes[0].containers.get(&id).is_some_and(bad) {
                world.nodes[0].containers.remove(&id);
                world.input(0, Input::Task(TaskEvent::Ended { id, exit_code: Some(1), error: String::new() }));
            }
        }
        rollout(world).verdict == verdict
    });
}

#[test]
fn paused_rollout_resumes_on_update_only() {
    let mut world = running();
    update(&mut world, |spec| spec.task.env = vec![BAD.to_owned()]);
    fail_until(&mut world, Verdict::Paused);
    let paused = service(&mut world).rollout;
    assert!(!rollout(&mut world).written_since);

    update(&mut world, |spec| spec.replicas = 3);
    world.run(Duration::from_secs(30));
    assert_eq!(revisions(&mut world), [BAD, "", ""], "the new slot runs what the others run");
    assert_eq!(service(&mut world).rollout, paused);
    assert!(rollout(&mut world).verdict == Verdict::Paused && rollout(&mut world).written_since);

    // The operator has fixed the cause and repeats the update to resume the rollout.
    update(&mut world, |_| ());
    assert_ne!(service(&mut world).rollout, paused);
    world.run_until("all have moved", |world| rollout(world).verdict == Verdict::Completed);
    assert_eq!(revisions(&mut world), [BAD; 3]);
    assert!(!rollout(&mut world).written_since);
    update(&mut world, |spec| spec.replicas = 1);
    assert!(rollout(&mut world).written_since, "the completed rollout does not cover the scaling");
}

/// The update is retried even if the replica count changes too, as when a stack is deployed again after a rollback.
#[test]
fn rolled_back_update_can_be_retried() {
    let mut world = running();
    update(&mut world, |spec| {
        spec.task.env = vec![BAD.to_owned()];
        spec.update.failure_action = FailureAction::Rollback;
    });
    fail_until(&mut world, Verdict::RollbackCompleted);
    assert_eq!(revisions(&mut world), ["", ""]);

    update(&mut world, |spec| {
        spec.task.env = vec![BAD.to_owned()];
        spec.replicas = 3;
    });
    world.run_until("all have moved", |world| rollout(world).verdict == Verdict::Completed);
    assert_eq!(revisions(&mut world), [BAD; 3]);
}

/// Creates a network and returns an attachment to it.
fn network(world: &mut World, number: u8, called: &str) -> Attachment {
    let name = ObjectName::new(called).unwrap();
    let new = NewObject { id: ObjectId([number; 16]), name: name.clone(), labels: BTreeMap::new() };
    world.apply(0, Command::CreateNetwork { new, spec: NetworkSpec::default() }).unwrap();
    Attachment::new(name, Vec::new())
}

/// After a rollback, the networks and constraints of the failed revision no longer apply, and the previous networks
/// are in use again.
#[test]
fn rollback_restores_networks_and_placement() {
    let mut world = World::new(1);
    let before = network(&mut world, 1, "before");
    let after = network(&mut world, 2, "after");
    let mut web = spec("web", 2);
    web.networks = vec![before];
    world.apply(0, Command::CreateService(web)).unwrap();
    world.run_until("both run", |world| revisions(world).len() == 2);

    let counts = |world: &mut World| {
        let views = world.views(0);
        let networks = &views.names.networks["web"];
        let input = &views.inputs.services[0];
        (networks.keys().cloned().collect::<Vec<_>>().join(","), input.constraints.len(), input.replicas)
    };

    update(&mut world, |spec| {
        spec.task.env = vec![BAD.to_owned()];
        spec.update.failure_action = FailureAction::Rollback;
        spec.networks = vec![after];
        spec.replicas = 3;
        spec.placement.constraints = vec![Constraint::parse("node.role==manager").unwrap()];
    });
    assert_eq!(counts(&mut world), ("after,before".to_owned(), 1, 3), "the old tasks still need their network");

    fail_until(&mut world, Verdict::RollbackCompleted);
    assert_eq!(counts(&mut world), ("before".to_owned(), 0, 3));

    let remove = |number| Command::RemoveNetwork(ObjectId([number; 16]));
    assert!(world.apply(0, remove(1)).unwrap_err().to_string().contains("in use"));
    world.apply(0, remove(2)).unwrap();
}

#[test]
fn second_update_replaces_a_running_update() {
    let mut world = running();
    update(&mut world, |spec| spec.task.env = vec!["NEW=1".to_owned()]);
    world.run(Duration::from_secs(1));
    assert_eq!(revisions(&mut world), ["NEW=1", ""], "the first slot is watched, the second waits");

    update(&mut world, |spec| spec.task.env = vec!["NEW=2".to_owned()]);
    world.run(Duration::from_secs(1));
    assert_eq!(revisions(&mut world), ["NEW=2", ""]);

    world.run_until("all have moved", |world| rollout(world).verdict == Verdict::Completed);
    assert_eq!(revisions(&mut world), ["NEW=2", "NEW=2"]);
}

/// The first plan after a restart must know the running tasks. Otherwise it assigns slot 1 instead of the pinned
/// slot 2, and the node stops the task of slot 2 to make room.
#[test]
fn restart_keeps_a_pinned_task_during_an_update() {
    let mut world = running();
    world.nodes[0].crash_after_persists = Some(1);
    update(&mut world, |spec| {
        spec.labels.insert(REBALANCE_LABEL.to_owned(), "off".to_owned());
        spec.placement.replicas_per_node_max = 1;
        spec.update.order = UpdateOrder::StartFirst;
        spec.task.env = vec!["NEW=1".to_owned()];
    });
    world.nodes[0].containers.retain(|_, order| order.slot == 2);

    world.start(0);
    let slots: Vec<u32> = world.nodes[0].containers.values().map(|order| order.slot).collect();
    assert_eq!(slots, [2, 2], "the new task starts next to the old task");
}

/// Returns a cluster in which a slot has failed over during a start-first update, and the old task's node has
/// returned. Also returns the number of that node.
fn failed_over_during_update() -> (World, usize) {
    let mut world = World::new(3);
    world.run(Duration::from_mins(2));
    let mut web = spec("web", 1);
    web.update.order = UpdateOrder::StartFirst;
    web.update.monitor_ms = 60_000;
    world.apply(0, Command::CreateService(web)).unwrap();
    world.run(Duration::from_secs(70));
    let home = world.nodes.iter().position(|node| !node.containers.is_empty()).unwrap();

    update(&mut world, |spec| spec.task.env = vec![BAD.to_owned()]);
    world.run(Duration::from_secs(1));
    world.crash(home);
    world.nodes[home].containers.retain(|_, order| order.spec.env.is_empty());
    // After a shorter absence, the slot would return to its first node at once.
    world.run(Duration::from_secs(25));
    world.start(home);
    world.run(Duration::from_secs(15));
    (world, home)
}

#[test]
fn old_task_outlasts_monitor_time_on_another_node() {
    let (mut world, home) = failed_over_during_update();
    let count = |world: &World| world.nodes.iter().map(|node| node.containers.len()).sum::<usize>();
    assert_eq!((world.nodes[home].containers.len(), count(&world)), (1, 2));

    // The monitor time begins again if the slot returns to its first node.
    world.run(Duration::from_mins(2));
    assert_eq!((rollout(&mut world).verdict, count(&world)), (Verdict::Completed, 1));
}

#[test]
fn old_task_survives_bad_update_on_another_node() {
    let (mut world, home) = failed_over_during_update();
    let old = *world.nodes[home].containers.keys().next().unwrap();

    for _ in 0..20 {
        for number in 0..3 {
            let new: Vec<_> = world.nodes[number].containers.keys().copied().filter(|id| *id != old).collect();
            for id in new {
                world.nodes[number].containers.remove(&id);
                world.input(number, Input::Task(TaskEvent::Ended { id, exit_code: Some(1), error: String::new() }));
            }
        }
        world.run(Duration::from_secs(10));
    }

    assert_eq!(rollout(&mut world).verdict, Verdict::Paused);
    assert!(world.nodes[home].containers.contains_key(&old));
}

#[test]
fn old_tasks_keep_their_networks_until_the_update_completes() {
    let mut world = World::settled(1);
    let before = network(&mut world, 1, "before");
    let after = network(&mut world, 2, "after");
    world.apply(0, Command::CreateService(spec("web", 2))).unwrap();
    world.run(Duration::from_mins(1));
    let networks = |world: &mut World| Vec::from_iter(world.views(0).names.networks["web"].keys().cloned());

    for (attachment, during, last) in [(before, ["before", "shoal"], "before"), (after, ["after", "before"], "after")] {
        world.update(0, |spec| {
            spec.task.force_update += 1;
            spec.networks = vec![attachment];
        });
        assert_eq!(networks(&mut world), during);

        world.run(Duration::from_mins(1));
        assert_eq!(networks(&mut world), [last]);
    }
}
