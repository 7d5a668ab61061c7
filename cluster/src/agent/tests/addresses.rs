//! Tests for this node's address block and the addresses of its tasks.

use super::*;

#[test]
fn new_block_waits_for_competing_claims() {
    for others in [&[][..], &[(1, MemberState::Alive)]] {
        let mut world = World::new(&[]);
        world.intent = Intent::new(Actor { node: id(0), epoch: 1 }, HashSigner::manager());
        world.intent.write_service(1, &service(1, "web", 1, 1));
        world.membership = membership(others);

        let mut world = world.recovered(Vec::new());
        assert!(world.block().is_some());
        assert_eq!(world.started.is_empty(), !others.is_empty());
        world.pass(SECOND);
        assert_eq!(world.running(), [(1, 1)]);
    }
}

#[test]
fn addresses_are_assigned_in_order() {
    let world = World::new(&[service(1, "web", 3, 1)]).recovered(Vec::new());
    let block = world.plan().blocks[&id(0)];
    let addresses: Vec<Addresses> = world.started.iter().map(|order| order.addresses).collect();
    assert_eq!(addresses, [2, 3, 4].map(|host| block.host(host)));
    assert!(addresses.iter().all(|addresses| addresses.v4.is_some()));
}

#[test]
fn tasks_move_when_the_block_is_lost() {
    let mut world = World::new(&[service(1, "web", 2, 1)]).recovered(Vec::new());
    let lost = world.block().expect("a block was claimed");
    let before = world.plan().blocks[&id(0)];

    // If two nodes claim one block, the node with the lower key hash wins.
    let winner = (1..=255_u8).find(|number| {
        let mut trial = world.intent.clone();
        let theirs = Intent::new(Actor { node: id(*number), epoch: 1 }, HashSigner::manager()).claim_block(1, lost);
        trial.learn(theirs);
        trial.blocks().any(|block| block == (lost, id(*number)))
    });
    let winner = winner.expect("some key hashes lower");

    let theirs = Intent::new(Actor { node: id(winner), epoch: 1 }, HashSigner::manager()).claim_block(1, lost);
    world.intent.learn(theirs);
    world.settle();
    assert_eq!(world.events, [Event::BlockLost { to: id(winner) }]);

    world.pass(SECOND);
    let after = world.plan().blocks[&id(0)];
    assert!(after.v4.is_some() && after.v4 != before.v4);
    assert_eq!(world.running(), [(1, 1), (2, 1)]);
    let running = world.own().into_iter().filter(|task| task.state == TaskState::Running);
    assert!(running.flat_map(|task| task.addresses.iter()).all(|address| after.contains(address)));
    assert_eq!(world.reasons, [StopReason::AddressLost; 2]);
}

#[test]
fn slots_wait_for_a_free_address() {
    let mut world = World::new(&[service(1, "web", 300, 1)]).recovered(Vec::new());
    assert_eq!(world.running().len(), 253);
    world.pass(SECOND * 5);
    assert_eq!(world.agent.poll_timeout(), None, "the agent does not poll for an address");

    world.end(world.the_running(), 1);
    assert_eq!(world.running().len(), 253, "a waiting slot gets the freed address");
}
