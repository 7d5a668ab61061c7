//! Tests which tasks move when a node fails, is drained, returns or flaps.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::support::{World, node_id, spec};
use shoal_cluster::intent::model::constraint::{Constraint, Spread};
use shoal_cluster::intent::model::node::{Availability, NodeSpec};
use shoal_cluster::intent::model::service::container::{Mount, MountSource};
use shoal_cluster::intent::model::service::network::{Port, Protocol, PublishMode};
use shoal_cluster::intent::model::service::{Service, ServiceSpec};
use shoal_cluster::{Command, Receipt, ServiceId, TaskId};

const TASKS: usize = 24;
/// Longer than the rebalance delay plus all moves.
const SETTLE: Duration = Duration::from_mins(1);

/// Returns three stable nodes that run twelve services with one to three replicas.
fn cluster() -> World {
    let mut world = World::settled(3);
    for number in 0..12 {
        world.apply(0, Command::CreateService(spec(&format!("s{number}"), number % 3 + 1))).unwrap();
    }
    world.run(SETTLE);
    assert_eq!(tasks(&world, &[0, 1, 2]).len(), TASKS);
    world
}

fn tasks(world: &World, nodes: &[usize]) -> BTreeSet<TaskId> {
    nodes.iter().flat_map(|node| world.nodes[*node].containers.keys().copied()).collect()
}

fn power_off(world: &mut World, node: usize) {
    world.crash(node);
    world.nodes[node].containers.clear();
}

pub(crate) fn set_availability(world: &mut World, node: usize, availability: Availability) {
    let node = node_id(node);
    let version = world.core(0).intent().nodes().get(&node).map_or(0, |current| current.index);
    let spec = NodeSpec { availability, ..NodeSpec::default() };
    world.apply(0, Command::UpdateNode { node, version, spec }).unwrap();
}

/// Takes node 2 away, and checks that the others keep their tasks and start the missing ones.
fn lose_node(world: &mut World, remove: impl FnOnce(&mut World)) -> BTreeSet<TaskId> {
    let before = tasks(world, &[0, 1]);
    remove(world);
    world.run(SETTLE);

    let after = tasks(world, &[0, 1]);
    assert_eq!(after.len(), TASKS);
    assert!(before.is_subset(&after), "{} healthy tasks were replaced", before.difference(&after).count());
    after
}

/// Checks that node 2 gets its share after the delay, and that no other task is replaced.
fn gets_its_share(world: &mut World, before: &BTreeSet<TaskId>) {
    world.run(Duration::from_secs(25));
    assert_eq!(tasks(world, &[0, 1, 2]), *before, "tasks have moved before the delay");

    world.run(SETTLE);
    assert_eq!(tasks(world, &[0, 1, 2]).len(), TASKS);
    assert!(tasks(world, &[2]).len() >= 6, "the node has {} tasks", tasks(world, &[2]).len());
    assert!(tasks(world, &[0, 1]).is_subset(before), "tasks have moved between the other nodes");
}

#[test]
fn failure_and_return_move_only_one_nodes_share() {
    let mut world = cluster();
    let before = lose_node(&mut world, |world| power_off(world, 2));

    world.start(2);
    gets_its_share(&mut world, &before);
}

#[test]
fn drain_and_return_move_only_one_nodes_share() {
    let mut world = cluster();
    let before = lose_node(&mut world, |world| set_availability(world, 2, Availability::Drain));

    set_availability(&mut world, 2, Availability::Active);
    gets_its_share(&mut world, &before);
}

#[test]
fn node_that_keeps_crashing_gets_no_tasks() {
    let mut world = cluster();
    let before = lose_node(&mut world, |world| power_off(world, 2));

    for _ in 0..5 {
        world.start(2);
        world.run(Duration::from_secs(20));
        assert_eq!(tasks(&world, &[0, 1, 2]), before);
        power_off(&mut world, 2);
        world.run(Duration::from_secs(10));
    }
}

#[test]
fn node_that_keeps_losing_its_link_gets_no_tasks_back() {
    let mut world = cluster();
    let before = lose_node(&mut world, |world| world.side = BTreeSet::from([2]));

    for _ in 0..5 {
        world.side.clear();
        world.run(Duration::from_secs(20));
        assert_eq!(tasks(&world, &[0, 1, 2]), before);
        world.side = BTreeSet::from([2]);
        world.run(Duration::from_secs(20));
    }

    world.side.clear();
    gets_its_share(&mut world, &before);
}

#[test]
fn daemon_restarts_move_nothing_after_a_failure() {
    let mut world = cluster();
    let before = lose_node(&mut world, |world| power_off(world, 2));

    for node in [0, 1] {
        world.crash(node);
        world.start(node);
        world.run(SETTLE);
    }
    assert_eq!(tasks(&world, &[0, 1]), before);
}

#[test]
fn returned_node_gets_its_share_despite_daemon_restarts() {
    let mut world = cluster();
    let before = lose_node(&mut world, |world| power_off(world, 2));

    world.start(2);
    for _ in 0..2 {
        world.run(Duration::from_secs(5));
        world.crash(2);
        world.start(2);
    }
    gets_its_share(&mut world, &before);
    assert!(tasks(&world, &[2]).len() >= TASKS / 3);
}

#[test]
fn new_node_gets_its_share_after_a_crash_while_joining() {
    let mut world = World::new(3);
    world.side = BTreeSet::from([2]);
    world.crash(2);
    world.run(SETTLE);
    for number in 0..TASKS {
        world.apply(0, Command::CreateService(spec(&format!("s{number}"), 1))).unwrap();
    }
    world.run(SETTLE);

    // The daemon does not live long enough to learn the cluster format, so it cannot record that the node is new.
    world.side.clear();
    world.start(2);
    world.crash(2);
    world.run(Duration::from_millis(100));
    world.start(2);
    world.run(SETTLE);

    // Services with one replica are never uneven, so they move only to a node that asks for its share.
    assert!(!tasks(&world, &[2]).is_empty());
}

/// Returns the number of tasks of a service on each node.
fn spread(world: &World, service: ServiceId) -> Vec<usize> {
    world.nodes.iter().map(|node| node.containers.values().filter(|task| task.service == service).count()).collect()
}

fn create(world: &mut World, spec: ServiceSpec) -> ServiceId {
    let Ok(Receipt::Service { id, .. }) = world.apply(0, Command::CreateService(spec)) else { panic!("refused") };
    world.run(SETTLE);
    id
}

fn set_labels(world: &mut World, node: usize, labels: &[(&str, &str)]) {
    let node = node_id(node);
    let version = world.core(0).intent().nodes().get(&node).map_or(0, |current| current.index);
    let labels = labels.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect();
    world.apply(0, Command::UpdateNode { node, version, spec: NodeSpec { labels, ..NodeSpec::default() } }).unwrap();
}

/// Returns a cluster in which node 2 is down, and a service whose constraint matches only node 0.
fn constrained_service() -> (World, ServiceId) {
    let mut world = cluster();
    set_labels(&mut world, 0, &[("web", "yes")]);
    let mut web = spec("web", 4);
    web.placement.constraints.push(Constraint::parse("node.labels.web==yes").unwrap());
    let web = create(&mut world, web);
    lose_node_for_good(&mut world);
    (world, web)
}

#[test]
fn new_label_spreads_a_service() {
    let (mut world, web) = constrained_service();

    set_labels(&mut world, 1, &[("web", "yes")]);
    world.run(SETTLE);
    assert_eq!(spread(&world, web), [2, 2, 0]);
}

#[test]
fn label_added_during_a_restart_spreads_a_service() {
    let (mut world, web) = constrained_service();

    world.crash(1);
    set_labels(&mut world, 1, &[("web", "yes")]);
    world.start(1);
    world.run(SETTLE);
    assert_eq!(spread(&world, web), [2, 2, 0]);
}

#[test]
fn scaling_down_spreads_a_service() {
    let mut world = cluster();
    let services: Vec<ServiceId> = (0..8).map(|number| create(&mut world, spec(&format!("web{number}"), 9))).collect();
    lose_node_for_good(&mut world);

    for id in services {
        let Service { index: version, mut spec, .. } = world.core(0).intent().service(&id).unwrap().clone();
        spec.replicas = 2;
        world.apply(0, Command::UpdateService { id, version, spec }).unwrap();
        world.run(SETTLE);
        assert_eq!(spread(&world, id), [1, 1, 0]);
    }
}

#[test]
fn returned_node_evens_out_services_despite_a_daemon_restart() {
    let mut world = cluster();
    lose_node_for_good(&mut world);
    let web = create(&mut world, spec("web", 12));

    // The node gets new tasks at once, so it no longer looks new after the restart.
    world.start(2);
    world.run(Duration::from_secs(5));
    world.apply(0, Command::CreateService(spec("other", 3))).unwrap();
    world.run(Duration::from_secs(5));
    assert_eq!((spread(&world, web), tasks(&world, &[2]).len()), (vec![6, 6, 0], 1));

    world.crash(2);
    world.start(2);
    world.run(SETTLE);
    assert_eq!(spread(&world, web), [4, 4, 4]);
}

fn lose_node_for_good(world: &mut World) {
    power_off(world, 2);
    world.run(SETTLE);
}

#[test]
fn tasks_with_volumes_of_their_image_are_not_rebalanced() {
    let mut world = cluster();
    let before = lose_node(&mut world, |world| power_off(world, 2));
    world.write_to_image_volumes(|_| true);

    world.start(2);
    world.run(2 * SETTLE);
    assert_eq!(tasks(&world, &[0, 1, 2]), before);
    assert!(world.agreed());

    let mut service = world.core(0).intent().services().find(|service| service.spec.replicas == 3).unwrap().clone();
    service.spec.labels.insert("shoal.rebalance".to_owned(), "on".to_owned());
    world.apply(0, Command::UpdateService { id: service.id, version: service.index, spec: service.spec }).unwrap();
    world.run(SETTLE);
    assert!(!tasks(&world, &[2]).is_empty());
}

fn with_bind_mount(name: &str, replicas: u32, read_only: bool) -> ServiceSpec {
    let mut spec = spec(name, replicas);
    let source = MountSource::Bind(format!("/srv/{name}/{{{{.Task.Slot}}}}"));
    spec.task.container.mounts.push(Mount { target: "/data".to_owned(), read_only, source });
    spec
}

fn tasks_of(world: &World, services: &[ServiceId]) -> BTreeSet<TaskId> {
    world.all_containers().filter(|order| services.contains(&order.service)).map(|order| order.id).collect()
}

/// Creates services while node 2 is away, and checks that only those which may move get a task on it afterwards.
fn only_free_tasks_move(mut world: World, arrive: impl FnOnce(&mut World)) {
    let mut allowed = with_bind_mount("allowed", 6, false);
    allowed.labels.insert("shoal.rebalance".to_owned(), "on".to_owned());
    let mut device = spec("device", 6);
    device.task.labels.insert("shoal.devices".to_owned(), "/dev/ttyUSB0".to_owned());
    let mut specs = vec![with_bind_mount("db", 6, false), with_bind_mount("site", 6, true), device];
    for number in 0..8 {
        let mut proxy = spec(&format!("proxy{number}"), 1);
        let published = 8000 + number;
        proxy.endpoint.ports =
            vec![Port { name: String::new(), protocol: Protocol::Tcp, target: 80, published, mode: PublishMode::Host }];
        specs.push(proxy);
    }

    let mut create = |mut spec: ServiceSpec| {
        spec.placement.spread = vec![Spread::parse("node.labels.zone").unwrap()];
        let Ok(Receipt::Service { id, .. }) = world.apply(0, Command::CreateService(spec)) else { panic!("refused") };
        id
    };
    let staying: Vec<ServiceId> = specs.into_iter().map(&mut create).collect();
    let free = [spec("plain", 6), allowed].map(create);
    world.run(SETTLE);
    let before = tasks_of(&world, &staying);
    let on_third = free.map(|service| spread(&world, service)[2]);
    assert_eq!(before.len(), 26);

    arrive(&mut world);
    world.run(2 * SETTLE);
    assert_eq!(tasks_of(&world, &staying), before);
    for (service, before) in free.into_iter().zip(on_third) {
        assert!(spread(&world, service)[2] > before, "{:?}", spread(&world, service));
    }
    assert!(world.agreed());
}

#[test]
fn tasks_that_use_their_host_stay_when_a_node_joins() {
    let mut world = World::new(3);
    world.side = BTreeSet::from([2]);
    world.crash(2);
    world.run(SETTLE);

    only_free_tasks_move(world, |world| {
        world.side.clear();
        world.start(2);
    });
}

#[test]
fn tasks_that_use_their_host_stay_when_a_node_returns() {
    let mut world = World::settled(3);
    lose_node_for_good(&mut world);
    only_free_tasks_move(world, |world| world.start(2));
}

#[test]
fn tasks_that_use_their_host_stay_when_a_drain_ends() {
    let mut world = World::settled(3);
    set_availability(&mut world, 2, Availability::Drain);
    only_free_tasks_move(world, |world| set_availability(world, 2, Availability::Active));
}

#[test]
fn tasks_that_use_their_host_stay_when_a_label_changes() {
    // Node 2 becomes a zone of its own, to which half of each service's slots belong.
    only_free_tasks_move(World::settled(3), |world| {
        let spec = NodeSpec { labels: [("zone".to_owned(), "south".to_owned())].into(), ..NodeSpec::default() };
        world.apply(0, Command::UpdateNode { node: node_id(2), version: 0, spec }).unwrap();
    });
}

#[test]
fn previous_format_keeps_the_task_with_data_after_a_partition() {
    let mut world = World::in_previous_format(3);
    let db = create(&mut world, with_bind_mount("db", 1, false));
    let original = tasks_of(&world, &[db]);

    world.side = spread(&world, db).iter().position(|count| *count == 1).into_iter().collect();
    world.run_until("the majority starts a replacement", |world| tasks_of(world, &[db]).len() == 2);
    world.run(SETTLE);
    world.heal();
    world.run(SETTLE);
    assert_eq!(tasks_of(&world, &[db]), original);
}
