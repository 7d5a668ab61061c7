//! Tests new versions that listen only at a loopback address.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_cluster::address::Protocol;
use shoal_cluster::intent::model::service::network::{Port, PublishMode};
use shoal_cluster::intent::model::service::{Service, ServiceSpec};
use shoal_cluster::intent::model::update::{FailureAction, UpdateOrder, Verdict};
use shoal_cluster::reports::listening::{Families, Listener};
use shoal_cluster::reports::symptoms::{IGNORE_LABEL, Symptom, Symptoms};
use shoal_cluster::{Command, Input};

use crate::support::{World, spec};

#[derive(Clone, Copy, PartialEq)]
enum Binding {
    Reachable,
    Loopback,
    /// Like `Loopback`, but on port 3000.
    OtherLoopback,
    Nothing,
}

fn web(replicas: u32, is_published: bool) -> ServiceSpec {
    let mut spec = spec("web", replicas);
    spec.update.monitor_ms = 5_000;
    if is_published {
        let mode = PublishMode::Ingress;
        spec.endpoint.ports.push(Port {
            name: String::new(),
            protocol: Protocol::Tcp,
            target: 80,
            published: 80,
            mode,
        });
    }
    spec
}

/// Runs for some seconds, in which the tasks of the old and of the new revision bind port 80 in these ways.
fn run(world: &mut World, seconds: u64, old: Binding, new: Binding) {
    for _ in 0..seconds {
        for node in 0..world.nodes.len() {
            let mut listening = BTreeMap::new();
            let mut symptoms = Symptoms::new();
            for (id, order) in &world.nodes[node].containers {
                let binding = if order.spec.env.is_empty() { old } else { new };
                let families = if binding == Binding::Reachable { Families::BOTH } else { Families::NONE };
                listening.insert(*id, [Listener { protocol: Protocol::Tcp, port: 80, families }].into_iter().collect());
                if binding == Binding::Loopback {
                    symptoms.insert(Symptom::LoopbackOnly(*id), "80".to_owned());
                } else if binding == Binding::OtherLoopback {
                    symptoms.insert(Symptom::LoopbackOnly(*id), "3000".to_owned());
                }
            }
            world.input(node, Input::Symptoms(symptoms));
            world.input(node, Input::Listening(listening));
        }
        world.run(Duration::from_secs(1));
    }
}

fn updating(spec: ServiceSpec, old: Binding) -> World {
    let mut world = World::settled(2);
    world.apply(0, Command::CreateService(spec)).unwrap();
    run(&mut world, 12, old, old);

    let Service { id, index: version, mut spec, .. } = world.views(0).services[0].clone();
    spec.task.env.push("RELEASE=2".to_owned());
    world.apply(0, Command::UpdateService { id, version, spec }).unwrap();
    world
}

/// Returns the verdict, and the number of tasks of the old revision.
fn outcome(world: &mut World) -> (Verdict, usize) {
    let id = world.views(0).services[0].id;
    (world.views(0).verdict(&id), world.all_containers().filter(|order| order.spec.env.is_empty()).count())
}

#[test]
fn release_on_loopback_fails_the_update() {
    for (replicas, is_published, order, action, expected) in [
        (3, true, UpdateOrder::StartFirst, FailureAction::Rollback, (Verdict::RollbackCompleted, 3)),
        (3, true, UpdateOrder::StartFirst, FailureAction::Pause, (Verdict::Paused, 3)),
        (3, false, UpdateOrder::StopFirst, FailureAction::Pause, (Verdict::Paused, 2)),
        (1, true, UpdateOrder::StopFirst, FailureAction::Rollback, (Verdict::RollbackCompleted, 1)),
    ] {
        let mut spec = web(replicas, is_published);
        spec.update.order = order;
        spec.update.failure_action = action;
        let mut world = updating(spec, Binding::Reachable);
        run(&mut world, 80, Binding::Reachable, Binding::Loopback);

        assert_eq!(outcome(&mut world), expected, "{replicas} {order:?} {action:?}");
        assert!(world.views(0).tasks.iter().any(|task| task.report.error.contains("port 80")));
    }
}

#[test]
fn release_on_another_loopback_port_fails_the_update() {
    let mut world = updating(web(1, true), Binding::Reachable);
    run(&mut world, 60, Binding::Reachable, Binding::OtherLoopback);
    assert_eq!(outcome(&mut world), (Verdict::Paused, 0));
}

#[test]
fn server_that_stays_on_loopback_for_a_while_is_not_stopped() {
    let mut world = updating(web(1, true), Binding::Reachable);
    run(&mut world, 10, Binding::Reachable, Binding::Loopback);
    let task = world.all_containers().next().unwrap().id;

    run(&mut world, 60, Binding::Reachable, Binding::Loopback);
    assert_eq!(outcome(&mut world), (Verdict::Paused, 0));

    run(&mut world, 15, Binding::Reachable, Binding::Reachable);
    assert_eq!(outcome(&mut world), (Verdict::Completed, 0));
    assert_eq!(world.all_containers().next().unwrap().id, task);
    assert_eq!(world.views(0).task(&task).unwrap().report.error, "");
}

#[test]
fn release_on_loopback_does_not_complete_after_a_reboot() {
    for (is_published, seconds) in [(true, 10), (false, 10), (true, 60)] {
        let mut world = updating(web(1, is_published), Binding::Reachable);
        run(&mut world, seconds, Binding::Reachable, Binding::Loopback);

        for node in 0..2 {
            world.crash(node);
            world.nodes[node].containers.clear();
        }
        for node in 0..2 {
            world.start(node);
        }
        run(&mut world, 90, Binding::Reachable, Binding::Loopback);
        assert_eq!(outcome(&mut world), (Verdict::Paused, 0), "{is_published} {seconds}");
    }
}

#[test]
fn only_a_port_on_loopback_holds_an_update_back() {
    let mut ignored = web(1, true);
    ignored.labels.insert(IGNORE_LABEL.to_owned(), "crash-loop, port-not-listening".to_owned());

    for (spec, old, new) in [
        (web(1, false), Binding::Reachable, Binding::Nothing),
        (web(1, true), Binding::Reachable, Binding::Nothing),
        (ignored, Binding::Reachable, Binding::Loopback),
    ] {
        let mut world = updating(spec, old);
        run(&mut world, 15, old, new);
        assert_eq!(outcome(&mut world), (Verdict::Completed, 0));
    }
}

#[test]
fn first_version_on_loopback_has_not_worked() {
    let mut world = World::settled(2);
    world.apply(0, Command::CreateService(web(1, true))).unwrap();
    run(&mut world, 40, Binding::Loopback, Binding::Loopback);
    assert!(!world.outcome(0).has_worked);
    assert!(world.views(0).tasks.iter().any(|task| task.report.error.contains("port 80")));

    run(&mut world, 10, Binding::Reachable, Binding::Reachable);
    assert!(world.outcome(0).has_worked);
}

#[test]
fn update_that_leaves_the_server_on_loopback_fails() {
    let mut spec = web(1, true);
    spec.update.failure_action = FailureAction::Rollback;
    let mut world = updating(spec, Binding::Loopback);
    run(&mut world, 60, Binding::Loopback, Binding::Loopback);
    assert_eq!(outcome(&mut world), (Verdict::Paused, 0));
}
