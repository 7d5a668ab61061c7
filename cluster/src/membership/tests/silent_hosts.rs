//! Checks when the silence of a host shortens a suspicion, and when it must not.

use super::*;

const TENTH: Duration = Duration::from_millis(100);

/// Tells each of the `observers` that exactly these hosts are silent.
fn report(network: &mut Network, observers: &[usize], hosts: &[usize]) {
    let hosts: BTreeSet<NodeId> = hosts.iter().copied().map(id).collect();
    for &observer in observers {
        let membership = network.nodes[observer].running.as_mut().expect("the observer is running");
        membership.set_silent_hosts(network.now, &hosts);
        network.carry_out(observer);
    }
}

/// Pauses a node for 3 s, which the regular timeout tolerates, and checks that no node is declared down.
fn assert_pause_is_tolerated(network: &mut Network, node: usize) {
    network.nodes[node].paused = true;
    network.run(SECOND * 3);
    network.resume(node);
    network.run(SECOND * 10);
    assert_eq!(network.deaths(), []);
}

#[test]
fn silent_host_is_down_within_three_seconds() {
    for (seed, count) in [(60, 2), (61, 3), (62, 5), (63, 20)] {
        let mut network = Network::settled(seed, count);
        let since = network.now;
        network.kill(1, false);
        network.run(SECOND);

        // The other nodes need no evidence of their own.
        report(&mut network, &[0], &[1]);
        network.run(SECOND * 10);

        let noticed = network.last_to_notice(since, &Event::NodeDown(id(1))).expect("all nodes detect the crash");
        assert!((TENTH * 15..=SECOND * 3).contains(&noticed), "{count} nodes: {noticed:?}");
        assert_eq!(network.deaths().len(), count - 1);
    }
}

#[test]
fn broken_link_takes_no_node_down() {
    let mut network = Network::settled(64, 3);
    network.cut_between(&[0], &[1]);
    report(&mut network, &[0], &[1]);
    report(&mut network, &[1], &[0]);
    network.run(SECOND * 30);

    assert_pause_is_tolerated(&mut network, 1);
}

#[test]
fn isolated_node_keeps_the_regular_timeout() {
    let mut network = Network::settled(65, 3);
    network.cut_between(&[0], &[1, 2]);
    report(&mut network, &[0], &[1, 2]);
    network.run(SECOND * 4);

    assert_eq!(network.state(0, 1), Some(MemberState::Suspect));
    assert!(network.deaths().iter().all(|(at, ..)| *at != 0), "{:?}", network.deaths());
}

#[test]
fn host_that_answers_again_gets_the_regular_timeout() {
    let mut network = Network::settled(66, 2);
    network.nodes[1].paused = true;
    report(&mut network, &[0], &[1]);
    while network.state(0, 1) != Some(MemberState::Suspect) {
        network.run(TENTH);
    }

    report(&mut network, &[0], &[]);
    assert_pause_is_tolerated(&mut network, 1);
}

#[test]
fn slow_member_keeps_its_long_timeout() {
    let mut network = Network::settled(67, 2);
    network.kill(1, false);
    report(&mut network, &[0], &[1]);
    while network.state(0, 1) != Some(MemberState::Suspect) {
        network.run(TENTH);
    }

    let membership = network.nodes[0].running.as_mut().expect("the node is running");
    membership.record_slow(network.now, id(1));
    network.run(SECOND * 10);
    assert_eq!(network.deaths(), []);
}
