//! Tests that a task runs where its data is, or waits, and that local data has one writer.

mod anonymous;
mod host_paths;
mod named;

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_cluster::intent::model::service::container::{Mount, MountSource};
use shoal_cluster::intent::model::service::writers::{MANY_WRITERS, WRITERS_LABEL};
use shoal_cluster::intent::model::service::{REBALANCE_LABEL, Service, ServiceSpec};
use shoal_cluster::reports::host_paths::PathState;
use shoal_cluster::reports::task::{End, TaskState};
use shoal_cluster::{Command, CommandError, Input, Receipt, TaskEvent, TaskOutcome};

use crate::support::releases::MINUTE;
use crate::support::{World, node_id, spec};

/// The nodes of a service that has no task.
const NOWHERE: [usize; 0] = [];

fn with_path(mut spec: ServiceSpec, path: &str, read_only: bool) -> ServiceSpec {
    let mounts = &mut spec.task.container.mounts;
    let target = format!("/mnt/{}", mounts.len());
    mounts.push(Mount { target, read_only, source: MountSource::Bind(path.to_owned()) });
    spec
}

fn writer(name: &str, replicas: u32, path: &str) -> ServiceSpec {
    with_path(spec(name, replicas), path, false)
}

fn reader(name: &str, replicas: u32, path: &str) -> ServiceSpec {
    with_path(spec(name, replicas), path, true)
}

pub(crate) fn allow_many_writers(spec: &mut ServiceSpec) {
    spec.labels.insert(WRITERS_LABEL.to_owned(), MANY_WRITERS.to_owned());
}

pub(crate) fn allow_moves(spec: &mut ServiceSpec) {
    spec.labels.insert(REBALANCE_LABEL.to_owned(), "on".to_owned());
}

/// Returns the first node whose daemon runs.
fn manager(world: &World) -> usize {
    world.nodes.iter().position(|node| node.core.is_some()).unwrap()
}

fn service(world: &World, name: &str) -> Service {
    let mut services = world.core(manager(world)).intent().services();
    services.find(|service| service.spec.name.as_str() == name).unwrap().clone()
}

/// Applies a command, and gives the cluster a minute to act on it.
fn run(world: &mut World, command: Command) {
    world.apply(manager(world), command).unwrap();
    world.run(MINUTE);
}

fn deploy(world: &mut World, spec: ServiceSpec) {
    run(world, Command::CreateService(spec));
}

fn remove(world: &mut World, name: &str) {
    let id = service(world, name).id;
    run(world, Command::RemoveService(id));
}

fn try_update(world: &mut World, name: &str, edit: impl FnOnce(&mut ServiceSpec)) -> Result<Receipt, CommandError> {
    let Service { id, index, mut spec, .. } = service(world, name);
    edit(&mut spec);
    world.apply(manager(world), Command::UpdateService { id, version: index, spec })
}

fn update(world: &mut World, name: &str, edit: impl FnOnce(&mut ServiceSpec)) {
    try_update(world, name, edit).unwrap();
    world.run(MINUTE);
}

fn power_off(world: &mut World, node: usize) {
    world.crash(node);
    world.nodes[node].containers.clear();
    world.run(MINUTE);
}

fn power_on(world: &mut World, node: usize) {
    world.start(node);
    world.run(MINUTE);
}

/// Returns the node of each container of a service, in ascending order.
fn nodes_of(world: &World, name: &str) -> Vec<usize> {
    let mut nodes = Vec::new();
    for (number, node) in world.nodes.iter().enumerate() {
        nodes.extend(node.containers.values().filter(|order| order.service_name.as_str() == name).map(|_| number));
    }
    nodes
}

/// Returns how many containers each node has ever started.
fn starts(world: &World) -> Vec<usize> {
    world.nodes.iter().map(|node| node.started).collect()
}

/// Returns the node of each home, by name.
fn homes(world: &World) -> BTreeMap<&str, usize> {
    let mut homes = BTreeMap::new();
    for (name, (holder, _)) in world.core(manager(world)).intent().homes().iter() {
        homes.insert(name.as_str(), world.nodes.iter().position(|node| node.id == *holder).unwrap());
    }
    homes
}

#[test]
fn upgrade_claims_the_data_of_running_tasks_and_restarts_nothing() {
    let mut world = World::in_previous_format(3);
    for spec in [writer("db", 1, "/srv/db"), writer("ring", 3, "/srv/ring"), reader("web", 3, "/srv/db")] {
        deploy(&mut world, spec);
    }
    deploy(&mut world, spec("cache", 1));
    world.write_to_image_volumes(|order| order.service_name.as_str() == "cache");

    // Earlier failovers have left copies, which must not attract the running tasks.
    let db = nodes_of(&world, "db")[0];
    world.set_path((db + 1) % 3, "/srv/db", PathState::Filled);
    world.run(MINUTE);
    assert!(homes(&world).is_empty() && world.views(0).volumes.is_empty(), "the previous release knows no such claims");
    let before: Vec<_> = world.nodes.iter().map(|node| (node.containers.clone(), node.started)).collect();
    assert_eq!(world.all_containers().count(), 8);

    run(&mut world, Command::HoldFormat(false));
    world.run(MINUTE * 2);
    let after: Vec<_> = world.nodes.iter().map(|node| (node.containers.clone(), node.started)).collect();
    assert_eq!(after, before);

    let mut expected = BTreeMap::new();
    for (number, node) in world.nodes.iter().enumerate() {
        for order in node.containers.values() {
            let name = match order.service_name.as_str() {
                name @ ("db" | "ring") => format!("{name}.{}.host.srv.{name}", order.slot),
                "web" if number == db => format!("web.{}.reads.srv.db", order.slot),
                _ => continue,
            };
            expected.insert(name, number);
        }
    }
    assert_eq!(homes(&world), expected.iter().map(|(name, node)| (name.as_str(), *node)).collect());

    let cache = node_id(nodes_of(&world, "cache")[0]);
    assert_eq!(world.views(0).volumes.values().collect::<Vec<_>>(), [&cache]);
    assert!(world.agreed());
}

#[test]
fn writer_to_a_scratch_directory_stays_on_its_node_when_all_nodes_lose_power() {
    for last in 0..3 {
        let mut world = World::settled(3);
        for name in ["a", "b", "c"] {
            deploy(&mut world, writer(name, 1, "/tmp/work"));
        }
        let before = ["a", "b", "c"].map(|name| nodes_of(&world, name));

        let mut histories = Vec::new();
        for node in 0..3 {
            world.crash(node);
            let outcome = TaskOutcome {
                state: TaskState::Failed,
                since_ms: 0,
                exit_code: None,
                error: "task: interrupted".to_owned(),
                end: Some(End::Interrupted),
            };
            let orders = std::mem::take(&mut world.nodes[node].containers).into_values();
            histories.push(orders.map(|order| (order, outcome.clone())).collect::<Vec<_>>());
        }
        for node in [(last + 1) % 3, (last + 2) % 3, last] {
            world.start(node);
            world.input(node, Input::Task(TaskEvent::History(histories[node].clone())));
            world.run(Duration::from_secs(4));
        }

        world.run(MINUTE);
        assert_eq!(["a", "b", "c"].map(|name| nodes_of(&world, name)), before, "node {last} starts last");
    }
}
