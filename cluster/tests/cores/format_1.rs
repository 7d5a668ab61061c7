//! Tests the migration from format 1, which had no role log, no rings and no permanent removal.

use std::time::Duration;

use shoal_cluster::membership::member::MemberState;
use shoal_cluster::signer::HashSigner;
use shoal_cluster::signer::vault::{Plain, Vault};
use shoal_cluster::{Command, Config, ObjectId};

use crate::support::recorded::{WORKER, recorded_roles};
use crate::support::{World, node_id};

const CLUSTER: &str = include_str!("../recorded/format-1-held.txt");
/// The secret that no service mounts.
const UNUSED: ObjectId = ObjectId([1; 16]);
const MOUNTED: ObjectId = ObjectId([2; 16]);
const SETTLE: Duration = Duration::from_secs(10);

/// Sends each write in a message of its own, so that a node can receive any part of the migration.
fn one_write_per_message(config: &mut Config) {
    recorded_roles(config);
    config.batch_bytes = 1;
}

fn can_read(world: &World, node: usize, secret: &ObjectId) -> bool {
    let contents = world.core(node).intent().encrypted().open(secret, &node_id(node), &HashSigner::Manager);
    contents == Some(Plain(b"sesame".to_vec()))
}

fn is_encrypted_again(world: &World, node: usize) -> bool {
    [UNUSED, MOUNTED].iter().all(|secret| !world.core(node).intent().encrypted().is_under_data_key(secret))
}

/// Kills a node in the millisecond in which `condition` becomes true, so that it has no time to send more.
fn crash_as_soon_as(world: &mut World, node: usize, condition: impl Fn(&World) -> bool) {
    for _ in 0..60_000 {
        if condition(world) {
            return world.crash(node);
        }
        world.run(Duration::from_millis(1));
    }
    panic!("timed out after a minute waiting to crash node {node}");
}

/// Removes a manager whose disk is lost, and checks that the other managers can decrypt everything that it could.
fn remove_lost_manager(world: &mut World, lost: usize, case: &str) {
    let managers: Vec<usize> = (0..WORKER).filter(|node| *node != lost).collect();
    for manager in &managers {
        if world.nodes[*manager].core.is_none() {
            world.start(*manager);
        }
    }
    world.run(SETTLE);
    world.apply(managers[0], Command::RemoveNode { node: node_id(lost), force: true }).unwrap();
    world.run(SETTLE);

    let initial = HashSigner::Manager.initial_credentials().unwrap();
    for manager in managers {
        let intent = world.core(manager).intent();
        let trust = intent.trust();
        let decrypt = |wrapped| intent.encrypted().unwrap(wrapped, &node_id(manager), &HashSigner::Manager);

        assert_eq!(decrypt(&trust.root().unwrap().key).as_ref(), Some(&initial.root_key), "{case}");
        for (is_manager, secret) in [(true, &initial.manager), (false, &initial.worker)] {
            let token = trust.token(is_manager).unwrap();
            assert_eq!(decrypt(token.secret.as_ref().unwrap()).as_ref(), Some(secret), "{case}");
        }

        assert!(is_encrypted_again(world, manager), "{case}");
        assert!(can_read(world, manager, &UNUSED) && can_read(world, manager, &MOUNTED), "{case}");
    }
}

#[test]
fn removed_node_that_has_returned_stays_a_member() {
    let mut world = World::upgraded(include_str!("../recorded/format-1-returned.txt"));
    world.run(SETTLE);

    for node in 0..3 {
        let views = world.views(node);
        assert_eq!(views.member(&node_id(2)).unwrap().state, MemberState::Alive);
        assert!(views.is_manager(&node_id(2)) && !views.nodes[&node_id(2)].removed);
        assert!(views.removed.keys().eq([&node_id(WORKER)]), "only the node that has not returned stays removed");
    }
}

#[test]
fn secrets_are_encrypted_again_for_the_nodes_that_need_them() {
    let readers =
        |world: &World, secret| (0..=WORKER).filter(|node| can_read(world, *node, secret)).collect::<Vec<_>>();
    let mut world = World::recorded(CLUSTER);
    world.start_all();
    assert_eq!(readers(&world, &UNUSED), [0, 1, 2, WORKER]);

    world.run(SETTLE);
    assert!((0..=WORKER).all(|node| is_encrypted_again(&world, node)));
    assert_eq!(readers(&world, &UNUSED), [0, 1, 2]);
    assert_eq!(readers(&world, &MOUNTED), [0, 1, 2, WORKER]);
}

/// The other managers have no terms yet when the ring is created, and they later get all writes from the worker.
#[test]
fn importing_manager_may_be_lost() {
    let mut world = World::recorded(CLUSTER);
    world.start(0);
    world.start(WORKER);
    world.run_until("the worker has the new contents", |world| is_encrypted_again(world, WORKER));
    world.run(SETTLE);

    world.crash(0);
    remove_lost_manager(&mut world, 0, "after the import");
}

#[test]
fn manager_may_be_lost_while_it_encrypts_again() {
    let has_old_contents = |world: &World| {
        [UNUSED, MOUNTED].iter().all(|secret| world.core(WORKER).intent().encrypted().has_parts(*secret))
    };

    for loss_permille in (0..=400).step_by(50) {
        let mut world = World::recorded_with(CLUSTER, one_write_per_message);
        world.loss_permille = loss_permille;
        world.start(0);
        world.start(WORKER);
        crash_as_soon_as(&mut world, 0, |world| !has_old_contents(world));

        world.loss_permille = 0;
        remove_lost_manager(&mut world, 0, &format!("with a loss of {loss_permille} in 1000"));
    }
}

#[test]
fn winner_of_two_imports_may_be_lost() {
    const WINNER: usize = 0;
    const LOSER: usize = 1;
    let root = |world: &World, node| world.core(node).intent().trust().root().map(|root| root.key.clone());

    for loss_permille in (0..=400).step_by(50) {
        let mut world = World::recorded_with(CLUSTER, one_write_per_message);
        world.side.insert(LOSER);
        world.start(LOSER);
        world.run_until("the first import has finished", |world| is_encrypted_again(world, LOSER));

        // The later import wins. Its manager never meets the other one, and is lost once the worker has the root.
        world.loss_permille = loss_permille;
        world.start(WINNER);
        world.start(WORKER);
        crash_as_soon_as(&mut world, WINNER, |world| root(world, WORKER).is_some());
        assert_ne!(root(&world, LOSER), root(&world, WORKER));

        world.loss_permille = 0;
        world.side.clear();
        remove_lost_manager(&mut world, WINNER, &format!("with a loss of {loss_permille} in 1000"));
    }
}
