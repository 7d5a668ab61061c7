//! Tests that other services keep working next to a task whose reservation fits on no node.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::support::{World, spec};
use shoal_cluster::intent::model::service::{Service, ServiceSpec};
use shoal_cluster::{Command, Receipt, ServiceId, TaskId};

const SETTLE: Duration = Duration::from_mins(1);
const CPU: u64 = 1_000_000_000;

fn create(world: &mut World, spec: ServiceSpec) -> ServiceId {
    let Ok(Receipt::Service { id, .. }) = world.apply(0, Command::CreateService(spec)) else { panic!("refused") };
    world.run(SETTLE);
    id
}

fn reserve(world: &mut World, id: ServiceId, nano_cpus: u64) {
    let Service { index: version, mut spec, .. } = world.core(0).intent().service(&id).unwrap().clone();
    spec.reserved.nano_cpus = nano_cpus;
    world.apply(0, Command::UpdateService { id, version, spec }).unwrap();
    world.run(SETTLE);
}

fn tasks(world: &World, service: ServiceId) -> BTreeSet<TaskId> {
    let orders = world.nodes.iter().flat_map(|node| node.containers.values());
    orders.filter(|order| order.service == service).map(|order| order.id).collect()
}

/// Returns the numbers of a service's tasks on the nodes, in ascending order.
fn spread(world: &World, service: ServiceId) -> Vec<usize> {
    let counts = world.nodes.iter().map(|node| node.containers.values().filter(|task| task.service == service).count());
    let mut counts: Vec<usize> = counts.collect();
    counts.sort_unstable();
    counts
}

/// Returns three nodes, one of which runs a stranded task of this service. The task fills its node, because it keeps
/// the reservation with which it started.
fn cluster(mut large: ServiceSpec) -> (World, ServiceId) {
    let mut world = World::settled(3);
    large.reserved.nano_cpus = 2 * CPU;
    let large = create(&mut world, large);
    reserve(&mut world, large, 100 * CPU);
    assert_eq!(tasks(&world, large).len(), 1);
    (world, large)
}

fn web() -> ServiceSpec {
    let mut web = spec("web", 6);
    web.reserved.nano_cpus = CPU / 10;
    web
}

#[test]
fn new_tasks_avoid_a_stranded_task() {
    let mut pinned = spec("large", 1);
    pinned.labels.insert("shoal.rebalance".to_owned(), "off".to_owned());

    for large in [spec("large", 1), pinned] {
        let (mut world, large) = cluster(large);
        let before = tasks(&world, large);

        let web = create(&mut world, web());
        assert_eq!(spread(&world, web), [0, 3, 3]);
        assert_eq!(tasks(&world, large), before);
    }
}

#[test]
fn tasks_without_reservations_use_all_nodes() {
    let (mut world, _) = cluster(spec("large", 1));
    let web = create(&mut world, spec("web", 6));
    assert_eq!(spread(&world, web), [2, 2, 2]);
}

#[test]
fn correcting_the_reservation_restores_the_spread() {
    let (mut world, large) = cluster(spec("large", 1));
    let web = create(&mut world, web());

    reserve(&mut world, large, CPU);
    assert_eq!(spread(&world, web), [2, 2, 2]);
}

#[test]
fn update_finishes_next_to_a_stranded_task() {
    let (mut world, large) = cluster(spec("large", 1));
    reserve(&mut world, large, CPU);
    let id = create(&mut world, web());
    let before = tasks(&world, id);
    reserve(&mut world, large, 100 * CPU);
    assert_eq!(tasks(&world, id), before);

    let Service { index: version, mut spec, .. } = world.core(0).intent().service(&id).unwrap().clone();
    spec.task.force_update += 1;
    world.apply(0, Command::UpdateService { id, version, spec }).unwrap();
    world.run(2 * SETTLE);
    assert!(tasks(&world, id).is_disjoint(&before));
    assert_eq!(spread(&world, id), [2, 2, 2], "the stranded task holds only the CPU that it had before");
}
