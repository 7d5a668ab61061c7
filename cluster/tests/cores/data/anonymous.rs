//! Tests when an anonymous volume ties its slot to a node.

use std::assert_matches;
use std::time::Duration;

use shoal_cluster::intent::model::deployment::Deployment;
use shoal_cluster::intent::model::node::Availability;
use shoal_cluster::intent::model::object::ObjectName;
use shoal_cluster::intent::model::service::container::{Mount, MountSource, VolumeName};
use shoal_cluster::intent::model::service::{ServiceSpec, anonymous};
use shoal_cluster::intent::model::update::UpdateOrder;
use shoal_cluster::{Command, CommandError};

use super::{
    NOWHERE, allow_moves, deploy, manager, nodes_of, power_off, power_on, remove, run, service, starts, try_update,
    update,
};
use crate::rebalancing::set_availability;
use crate::support::releases::{MINUTE, set_release};
use crate::support::{World, node_id, spec};

/// Returns a cluster that runs `db`, and the first node that has one of its tasks.
fn running(replicas: u32, has_written: bool) -> (World, usize) {
    let mut world = World::settled(3);
    deploy(&mut world, spec("db", replicas));
    world.write_to_image_volumes(|_| has_written);
    world.run(Duration::from_secs(5));

    let node = nodes_of(&world, "db")[0];
    (world, node)
}

/// Returns a cluster in which the only slot of `db` waits for a node that is down, and that node.
fn waiting() -> (World, usize) {
    let (mut world, node) = running(1, true);
    power_off(&mut world, node);
    assert_eq!(nodes_of(&world, "db"), NOWHERE);
    (world, node)
}

fn claimed(world: &World) -> usize {
    world.core(manager(world)).intent().volumes().len()
}

#[test]
fn single_replica_waits_for_its_changed_volume() {
    let (mut world, node) = waiting();
    let db = service(&world, "db");
    let name = anonymous::volume_name(&db.spec.name, &db.id, 1, "/data");

    power_on(&mut world, node);
    assert_eq!(world.views(0).volumes, [(name, node_id(node))].into());
    assert_eq!((nodes_of(&world, "db"), starts(&world).iter().sum::<usize>()), (vec![node], 2));
}

#[test]
fn untouched_volumes_and_several_replicas_fail_over_at_once() {
    for (replicas, has_written) in [(1, false), (3, true)] {
        let (mut world, node) = running(replicas, has_written);
        world.crash(node);
        world.nodes[node].containers.clear();

        let took = world.run_until("all slots run", |world| world.all_containers().count() == replicas as usize);
        assert!(took < Duration::from_secs(10), "{replicas} replicas: {took:?}");
        assert_eq!(claimed(&world), 0);
    }
}

#[test]
fn claim_stays_in_force_after_scaling_up() {
    let (mut world, _) = waiting();
    update(&mut world, "db", |spec| spec.replicas = 2);
    assert_eq!(world.all_containers().map(|order| order.slot).collect::<Vec<_>>(), [2]);
}

#[test]
fn changed_volume_makes_an_update_stop_first() {
    for (has_written, expected) in [(false, 2), (true, 1)] {
        let (mut world, node) = running(1, has_written);
        let start_first = |spec: &mut ServiceSpec| {
            spec.update.order = UpdateOrder::StartFirst;
            set_release(spec, 2);
        };
        try_update(&mut world, "db", start_first).unwrap();

        let mut most = 0;
        for _ in 0..1_000 {
            world.run(Duration::from_millis(5));
            most = most.max(world.all_containers().count());
        }
        world.run(MINUTE);
        assert_eq!((most, world.releases(), nodes_of(&world, "db")), (expected, vec![2], vec![node]));
    }
}

#[test]
fn tmpfs_or_the_rebalance_label_frees_a_slot_whose_node_is_down() {
    let tmpfs: fn(&mut ServiceSpec) = |spec| {
        let source = MountSource::Tmpfs { bytes_max: None, mode: None };
        spec.task.container.mounts.push(Mount { target: "/data".to_owned(), read_only: false, source });
    };
    for edit in [tmpfs, allow_moves] {
        let (mut world, _) = waiting();
        update(&mut world, "db", edit);
        assert_eq!(nodes_of(&world, "db").len(), 1);
    }
}

#[test]
fn new_named_volume_is_created_next_to_the_changed_volume() {
    let (mut world, node) = waiting();
    let name = VolumeName::new("data").unwrap();
    update(&mut world, "db", |spec| spec.task.container.mounts.push(Mount::volume(name.clone())));
    assert_eq!((nodes_of(&world, "db"), claimed(&world)), (Vec::new(), 1));

    power_on(&mut world, node);
    assert_eq!((nodes_of(&world, "db"), world.views(0).volumes[&name]), (vec![node], node_id(node)));
}

#[test]
fn drained_task_moves_only_if_it_writes_nothing_as_it_stops() {
    for writes_at_stop in [true, false] {
        let (mut world, node) = running(1, false);
        world.add_image_volumes(node, writes_at_stop);
        world.run(Duration::from_secs(1));

        set_availability(&mut world, node, Availability::Drain);
        world.run(MINUTE);
        let started: usize = starts(&world).iter().sum();
        let expected = if writes_at_stop { (0, 1, 1) } else { (1, 2, 0) };
        assert_eq!((nodes_of(&world, "db").len(), started, claimed(&world)), expected);
    }
}

#[test]
fn task_that_has_written_nothing_yet_fails_over() {
    let (mut world, node) = running(1, false);
    world.add_image_volumes(node, true);
    world.run(Duration::from_secs(1));

    power_off(&mut world, node);
    assert_eq!(nodes_of(&world, "db").len(), 1);
}

#[test]
fn named_volume_of_another_node_cannot_hide_the_changed_volume() {
    let (mut world, node) = running(1, true);
    let name = VolumeName::new("data").unwrap();
    run(&mut world, Command::PlaceVolume { name: name.clone(), node: node_id((node + 1) % 3) });

    let refused = try_update(&mut world, "db", |spec| spec.task.container.mounts.push(Mount::volume(name)));
    assert_matches!(refused, Err(CommandError::VolumesApart { .. }));
}

#[test]
fn stack_rollback_returns_a_removed_service_to_its_volume() {
    let (mut world, node) = waiting();
    let deployment = Deployment { stack: ObjectName::new("shop").unwrap(), id: 1 };
    let command = Box::new(Command::RemoveService(service(&world, "db").id));
    run(&mut world, Command::InDeployment { deployment: deployment.clone(), command });

    run(&mut world, Command::RollbackStack(deployment));
    assert_eq!(nodes_of(&world, "db"), NOWHERE);
    power_on(&mut world, node);
    assert_eq!((nodes_of(&world, "db"), claimed(&world)), (vec![node], 1));
}

#[test]
fn new_service_with_the_same_name_starts_free() {
    let (mut world, _) = waiting();
    remove(&mut world, "db");
    deploy(&mut world, spec("db", 1));
    assert_eq!((nodes_of(&world, "db").len(), claimed(&world)), (1, 1), "the old volume stays until it is pruned");
}
