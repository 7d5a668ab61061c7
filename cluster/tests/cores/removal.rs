//! Tests that a removed node stays removed and learns of its removal, and that all nodes agree on removals.

use std::sync::Arc;
use std::time::Duration;

use crate::support::{World, node_id, spec};
use shoal_cluster::intent::model::node::NodeSpec;
use shoal_cluster::membership::member::{MemberState, Role};
use shoal_cluster::signer::HashSigner;
use shoal_cluster::{Command, CommandError, Config, Event};

/// Makes the last of three nodes a worker.
fn with_worker(config: &mut Config) {
    if config.meta.name.as_str() == "node-2" {
        config.meta.role = Role::Worker;
        config.signer = Arc::new(HashSigner::Worker(node_id(2)));
    }
}

/// Keeps tombstones for only 20 s.
fn short_horizon(config: &mut Config) {
    config.tombstone_horizon = Duration::from_secs(20);
}

/// Creates a world in which six tasks run.
fn world(count: usize, tune: fn(&mut Config)) -> World {
    let mut world = World::tuned(count, tune);
    world.run_until("all agree", World::agreed);
    world.apply(0, Command::CreateService(spec("web", 6))).unwrap();
    world.run_until("all run", |world| running(world) == 6);
    world
}

fn running(world: &World) -> usize {
    world.nodes.iter().map(|node| node.containers.len()).sum()
}

fn remove(world: &mut World, at: usize, node: usize, force: bool) -> Result<(), CommandError> {
    world.apply(at, Command::RemoveNode { node: node_id(node), force }).map(drop)
}

/// Returns the numbers of the removed nodes, as node `at` sees them.
fn out(world: &mut World, at: usize) -> Vec<usize> {
    let count = world.nodes.len();
    let removed = world.views(at).removed.clone();
    (0..count).filter(|number| removed.contains_key(&node_id(*number))).collect()
}

fn state(world: &mut World, at: usize, of: usize) -> MemberState {
    world.views(at).member(&node_id(of)).unwrap().state
}

#[test]
fn forced_removal_is_permanent() {
    let mut world = world(3, |_| {});
    assert_eq!(remove(&mut world, 0, 2, false), Err(CommandError::NodeIsUp(node_id(2))));
    assert_eq!(remove(&mut world, 2, 2, true), Err(CommandError::RemovesItself));

    remove(&mut world, 0, 2, true).unwrap();
    let moved = |world: &mut World| world.nodes[2].containers.is_empty() && running(world) == 6;
    let took = world.run_until("the others run its tasks", moved);
    assert!(took < Duration::from_secs(5), "{took:?}");
    assert!(world.nodes[2].events.contains(&Event::Removed(node_id(0))), "the node learns of its removal");
    assert_eq!(world.apply(2, Command::CreateService(spec("own", 1))), Err(CommandError::Removed));
    assert!(world.views(2).names.services["web"].is_empty() && world.views(2).routes.peers.is_empty());

    for restarted in [2, 0, 1, 2] {
        world.compact(restarted);
        world.crash(restarted);
        world.run(Duration::from_secs(1));
        world.start(restarted);
        world.run(Duration::from_secs(20));
        assert!((0..3).all(|at| out(&mut world, at) == [2]));
        assert!((0..2).all(|at| state(&mut world, at, 2) == MemberState::Left));
        assert!(world.nodes[2].containers.is_empty(), "a removed node starts no tasks after a restart");
        assert_eq!(running(&world), 6);
    }

    let spec = NodeSpec::default();
    let update = world.apply(0, Command::UpdateNode { node: node_id(2), version: 1, spec });
    assert_eq!(update, Err(CommandError::NodeRemoved(node_id(2))));
    assert_eq!(world.views(0).listed().count(), 2);
}

#[test]
fn removal_outlives_the_tombstone_horizon() {
    let mut world = world(3, short_horizon);

    world.crash(2);
    world.run_until("it is down", |world| state(world, 0, 2) == MemberState::Down);
    remove(&mut world, 0, 2, false).unwrap();
    let id = world.views(0).services[0].id;
    world.apply(0, Command::RemoveService(id)).unwrap();

    world.run(Duration::from_mins(2));
    assert_eq!(world.core(1).intent().tombstone_count(), 0, "all tombstones are collected");
    for number in [0, 1] {
        world.compact(number);
        world.crash(number);
        world.start(number);
    }

    world.start(2);
    world.run_until("the removed node has stopped its tasks", |world| running(world) == 0);
    assert!((0..3).all(|at| out(&mut world, at) == [2]));
}

#[test]
fn mutual_removal_keeps_the_first_remover() {
    for (first, second) in [(0, 2), (2, 0)] {
        let mut world = world(4, |_| {});
        world.side = [2, 3].into();
        world.run_until("each side is alone", |world| {
            state(world, 0, 2) == MemberState::Down && state(world, 2, 0) == MemberState::Down
        });

        remove(&mut world, first, second, false).unwrap();
        world.run(Duration::from_secs(3));
        remove(&mut world, second, first, false).unwrap();
        world.run(Duration::from_secs(3));

        world.side.clear();
        world.run_until("all nodes agree on the removal", |world| (0..4).all(|at| out(world, at) == [second]));
        world.run_until("the others run all", |world| {
            let up = (0..4).filter(|at| *at != second).all(|at| state(world, at, first) == MemberState::Alive);
            up && world.nodes[second].containers.is_empty() && running(world) == 6
        });
    }
}

#[test]
fn mutual_removal_leaves_one_manager() {
    let mut world = world(2, |_| {});
    world.side = [1].into();
    world.run_until("each is alone", |world| {
        state(world, 0, 1) == MemberState::Down && state(world, 1, 0) == MemberState::Down
    });

    remove(&mut world, 1, 0, false).unwrap();
    world.run(Duration::from_secs(1));
    remove(&mut world, 0, 1, false).unwrap();
    world.side.clear();

    // Neither node expects the other to return, but both still contact it occasionally.
    world.run(Duration::from_mins(2));
    world.run_until("both nodes agree on the removal", |world| (0..2).all(|at| out(world, at) == [0]));
    world.run_until("the other runs all", |world| world.nodes[0].containers.is_empty() && running(world) == 6);
    world.apply(1, Command::CreateService(spec("more", 1))).unwrap();
}

#[test]
fn retired_node_frees_its_name() {
    for leaving in [1, 2] {
        let mut world = world(3, with_worker);
        let name = world.views(0).member(&node_id(leaving)).unwrap().meta.name.clone();
        let stranger = node_id(9);
        assert!(world.views(0).is_name_taken(&name, &stranger));

        world.apply(leaving, Command::HandOver).unwrap();
        world.run_until("others run its tasks", |world| world.nodes[leaving].containers.is_empty());
        world.apply(leaving, Command::Retire).unwrap();
        world.run_until("all know", |world| (0..3).all(|at| out(world, at) == [leaving]));
        assert!(!world.views(0).is_name_taken(&name, &stranger));
        assert_eq!(world.views(0).listed().count(), 3, "it is listed as gone until it is removed");

        remove(&mut world, 0, leaving, false).unwrap();
        assert_eq!(world.views(0).listed().count(), 2);
        assert!(world.views(0).conflicts.is_empty());
    }
}

/// Node 0 removes node 2 without knowing its service `shop`, which node 1 has stored. Node 2 also writes `late`.
/// Returns the services that remain.
fn services_after_stale_removal(force: bool) -> Vec<String> {
    let mut world = World::settled(3);
    world.side = [0].into();
    world.apply(2, Command::CreateService(spec("shop", 1))).unwrap();
    world.run(Duration::from_secs(30));
    remove(&mut world, 0, 2, force).unwrap();

    world.side = [2].into();
    world.run(Duration::from_mins(1));
    world.apply(2, Command::CreateService(spec("late", 1))).unwrap();
    world.side.clear();
    world.run(Duration::from_mins(1));

    world.crash(0);
    world.start(0);
    assert_eq!(world.services(0), world.services(1));
    world.services(0).into_iter().map(|(name, ..)| name).collect()
}

#[test]
fn removal_keeps_the_writes_that_another_manager_has_stored() {
    assert_eq!(services_after_stale_removal(false), ["shop"]);
}

#[test]
fn forced_removal_discards_unknown_writes() {
    assert!(services_after_stale_removal(true).is_empty());
}

#[test]
fn removed_node_is_forgotten_but_stays_removed() {
    let mut world = world(3, short_horizon);
    world.crash(2);
    remove(&mut world, 0, 2, true).unwrap();
    world.run(Duration::from_mins(7));

    let core = world.core(1);
    assert!(core.reports().of(&node_id(2)).is_none());
    assert!(!core.membership().members().contains_key(&node_id(2)));
    assert!(core.intent().blocks().all(|(_, node)| node != node_id(2)));

    world.start(2);
    world.run_until("the node stops its tasks", |world| world.nodes[2].containers.is_empty());
    assert_eq!(out(&mut world, 1), [2]);
}
