//! Removal: who is out stays out, knows it, and everybody decides alike.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod support;

use std::sync::Arc;
use std::time::Duration;

use shoal_cluster::intent::model::node::{NodeIntent, NodeSpec};
use shoal_cluster::membership::member::{MemberState, Role};
use shoal_cluster::signer::HashSigner;
use shoal_cluster::wire::extension::FORMAT;
use shoal_cluster::{Command, CommandError, Config, Event};
use support::{World, node_id, spec};

fn newest(config: &mut Config) {
    config.meta.wire_version = FORMAT;
}

/// The last of three nodes is a worker.
fn with_worker(config: &mut Config) {
    newest(config);
    if config.meta.name.as_str() == "node-2" {
        config.meta.role = Role::Worker;
        config.signer = Arc::new(HashSigner::Worker(node_id(2)));
    }
}

/// A weekend lasts 20 s.
fn short_horizon(config: &mut Config) {
    newest(config);
    config.tombstone_horizon = Duration::from_secs(20);
}

/// Makes a world in which six tasks run, and removal is known to all.
fn world(count: usize, tune: fn(&mut Config)) -> World {
    let mut world = World::tuned(count, tune);
    world.run_until("all agree", |world| world.agreed() && world.views(0).upgrade.in_force == FORMAT);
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

/// Returns the numbers of those who are out, as a node sees it.
fn out(world: &mut World, at: usize) -> Vec<usize> {
    let count = world.nodes.len();
    let removed = world.views(at).removed.clone();
    (0..count).filter(|number| removed.contains_key(&node_id(*number))).collect()
}

fn state(world: &mut World, at: usize, of: usize) -> MemberState {
    world.views(at).member(&node_id(of)).unwrap().state
}

#[test]
fn a_node_that_is_up_is_removed_by_force_ends_its_tasks_and_stays_out() {
    let mut world = world(3, newest);
    assert_eq!(remove(&mut world, 0, 2, false), Err(CommandError::NodeIsUp(node_id(2))));
    assert_eq!(remove(&mut world, 2, 2, true), Err(CommandError::RemovesItself));
    remove(&mut world, 0, 2, true).unwrap();
    let moved = |world: &mut World| world.nodes[2].containers.is_empty() && running(world) == 6;
    let took = world.run_until("the others run its tasks", moved);
    assert!(took < Duration::from_secs(5), "{took:?}");
    assert!(world.nodes[2].events.contains(&Event::Removed(node_id(0))), "it knows");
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
        assert!(world.nodes[2].containers.is_empty(), "it does not start over by itself");
        assert_eq!(running(&world), 6);
    }
    let spec = NodeSpec::default();
    let update = world.apply(0, Command::UpdateNode { node: node_id(2), version: 1, spec });
    assert_eq!(update, Err(CommandError::NodeRemoved(node_id(2))));
    assert_eq!(world.views(0).listed().count(), 2);
}

#[test]
fn a_node_that_was_away_for_longer_than_any_tombstone_hears_that_it_is_out() {
    let mut world = world(3, short_horizon);
    world.crash(2);
    world.run_until("it is down", |world| state(world, 0, 2) == MemberState::Down);
    remove(&mut world, 0, 2, false).unwrap();
    let id = world.views(0).services[0].id;
    world.apply(0, Command::RemoveService(id)).unwrap();
    world.run(Duration::from_secs(120));
    assert_eq!(world.core(1).intent().tombstone_count(), 0, "what can be forgotten is");
    for number in [0, 1] {
        world.compact(number);
        world.crash(number);
        world.start(number);
    }
    world.start(2);
    world.run_until("it ends what it ran", |world| running(world) == 0);
    assert!((0..3).all(|at| out(&mut world, at) == [2]));
}

#[test]
fn of_two_managers_that_remove_each_other_in_a_split_all_keep_the_same_one() {
    for (first, second) in [(0, 2), (2, 0)] {
        let mut world = world(4, newest);
        world.side = [2, 3].into();
        world.run_until("each side is alone", |world| {
            state(world, 0, 2) == MemberState::Down && state(world, 2, 0) == MemberState::Down
        });
        remove(&mut world, first, second, false).unwrap();
        world.run(Duration::from_secs(3));
        remove(&mut world, second, first, false).unwrap();
        world.run(Duration::from_secs(3));
        world.side.clear();
        world.run_until("all decide alike", |world| (0..4).all(|at| out(world, at) == [second]));
        world.run_until("the others run all", |world| {
            let up = (0..4).filter(|at| *at != second).all(|at| state(world, at, first) == MemberState::Alive);
            up && world.nodes[second].containers.is_empty() && running(world) == 6
        });
    }
}

#[test]
fn of_two_that_are_all_there_is_one_goes_on() {
    let mut world = world(2, newest);
    world.side = [1].into();
    world.run_until("each is alone", |world| {
        state(world, 0, 1) == MemberState::Down && state(world, 1, 0) == MemberState::Down
    });
    remove(&mut world, 1, 0, false).unwrap();
    world.run(Duration::from_secs(1));
    remove(&mut world, 0, 1, false).unwrap();
    world.side.clear();
    // Neither counts the other as a member that may come back, but both look after it now and then.
    world.run(Duration::from_secs(120));
    world.run_until("both know who is out", |world| (0..2).all(|at| out(world, at) == [0]));
    world.run_until("the other runs all", |world| world.nodes[0].containers.is_empty() && running(world) == 6);
    world.apply(1, Command::CreateService(spec("more", 1))).unwrap();
}

#[test]
fn a_node_that_leaves_for_good_frees_its_name_even_a_worker() {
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

/// The nodes of the first release until they are started again.
fn replaced_at_restart(config: &mut Config) {
    config.meta.wire_version = if config.epoch == 1 { 1 } else { FORMAT };
}

#[test]
fn while_older_releases_run_a_node_that_is_up_stays_and_one_that_came_back_is_let_in_for_good() {
    let mut world = World::tuned(3, replaced_at_restart);
    world.run_until("all agree", World::agreed);
    let error = remove(&mut world, 0, 2, true).unwrap_err();
    assert!(matches!(error, CommandError::FormatBehind { .. }), "{error}");
    world.crash(2);
    world.run_until("it is down", |world| state(world, 0, 2) == MemberState::Down);
    remove(&mut world, 0, 2, false).unwrap();
    world.start(2);
    world.run_until("it is a member again", |world| state(world, 0, 2) == MemberState::Alive);
    for number in [0, 1] {
        world.crash(number);
        world.run(Duration::from_secs(1));
        world.start(number);
        world.run(Duration::from_secs(5));
    }
    world.run_until("all read the newest", |world| world.views(0).upgrade.in_force == FORMAT);
    world.run(Duration::from_secs(10));
    assert!((0..3).all(|at| out(&mut world, at).is_empty()));
    let mark = |node: &NodeIntent| node.removed;
    assert!(!world.views(1).nodes.values().any(mark));
}
