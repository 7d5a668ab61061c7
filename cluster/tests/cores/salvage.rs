//! Tests nodes that start with a damaged log.

use std::time::Duration;

use shoal_cluster::record::{DamagedLog, FoundRecord};
use shoal_cluster::{Command, CommandError};

use crate::support::{World, spec};

/// Returns two managers that have created `kept`, and have created and removed `removed`.
fn world_with_history() -> World {
    let mut world = World::settled(2);
    world.apply(0, Command::CreateService(spec("removed", 0))).unwrap();
    let id = world.core(0).intent().services().next().unwrap().id;
    world.apply(0, Command::RemoveService(id)).unwrap();
    world.apply(0, Command::CreateService(spec("kept", 2))).unwrap();
    world.run(Duration::from_secs(10));
    world
}

/// Restarts a node whose log lacks one record.
fn damage(world: &mut World, node: usize, lost: usize) {
    world.crash(node);
    let mut disk = world.nodes[node].disk.clone();
    disk.remove(lost);
    let records = disk.into_iter().map(|bytes| FoundRecord { bytes, is_verified: true }).collect();
    world.restore_disk(node, Vec::new());
    world.start_with(node, Some(DamagedLog { records }));
}

fn names(world: &mut World, node: usize) -> Vec<String> {
    world.services(node).into_iter().map(|(name, ..)| name).collect()
}

#[test]
fn loss_of_any_record_changes_nothing() {
    for lost in 0..world_with_history().nodes[0].disk.len() {
        let mut world = world_with_history();
        let digest = world.core(1).intent().digest();
        let epoch = world.core(0).intent().actor().epoch;
        let containers = world.nodes[0].containers.clone();

        damage(&mut world, 0, lost);
        world.run_until("the node has recovered", |world| world.views(0).settled && world.agreed());
        assert_eq!(world.core(0).intent().digest(), digest, "record {lost}");
        assert_eq!(world.nodes[0].containers, containers, "record {lost}");
        assert!(world.core(0).intent().actor().epoch > epoch, "record {lost}");
    }
}

#[test]
fn node_waits_for_its_peer_and_keeps_writes_that_only_it_has() {
    let mut world = world_with_history();
    world.crash(1);
    world.apply(0, Command::CreateService(spec("only-here", 0))).unwrap();
    let containers = world.nodes[0].containers.clone();

    damage(&mut world, 0, 0);
    world.run(Duration::from_mins(10));
    assert_eq!(world.apply(0, Command::CreateService(spec("new", 0))), Err(CommandError::StateDamaged));
    assert_eq!(world.core(0).written(), 0);
    assert_eq!(world.nodes[0].containers, containers);

    world.start(1);
    world.run_until("the peer has both services", |world| names(world, 1) == ["kept", "only-here"]);
}

#[test]
fn two_damaged_nodes_wait_for_the_operator() {
    let mut world = world_with_history();
    damage(&mut world, 0, 0);
    damage(&mut world, 1, 0);
    world.run(Duration::from_mins(1));
    assert!(world.core(0).is_recovering() && world.core(1).is_recovering());

    world.apply(0, Command::Salvage).unwrap();
    world.run_until("the other node has recovered", |world| world.views(1).settled);
    assert_eq!(names(&mut world, 1), ["kept"]);
}
