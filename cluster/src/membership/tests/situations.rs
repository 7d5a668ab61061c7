//! Tests joins, crashes, partitions and restarts.

use super::*;

#[test]
fn nodes_find_each_other_via_one_contact() {
    for (seed, count) in [(1, 2), (2, 3), (3, 10), (4, 40)] {
        let mut network = Network::new(seed, count);
        network.run(SECOND * 20);
        network.assert_agreed(count);
        assert!(network.deaths().is_empty());
    }
}

#[test]
fn nodes_join_when_contact_starts_late() {
    let mut network = Network::new(5, 4);
    network.kill(0, false);
    network.nodes[0].disk.clear();
    network.run(SECOND * 30);

    network.start(0);
    network.run(SECOND * 20);
    network.assert_agreed(4);
}

#[test]
fn eighty_nodes_join_at_once() {
    let mut network = Network::new(6, 80);
    network.run(SECOND * 40);
    network.assert_agreed(80);
}

#[test]
fn all_nodes_detect_a_silent_crash() {
    for (seed, count, within) in [(7, 2, 6_000), (8, 3, 6_000), (9, 20, 7_000), (10, 60, 7_000)] {
        let mut network = Network::settled(seed, count);
        let since = network.now;
        network.kill(1, false);
        network.run(SECOND * 20);

        let noticed = network.last_to_notice(since, &Event::NodeDown(id(1))).expect("all nodes detect the crash");
        std::println!("{count} nodes: all detect a silent crash after {noticed:?}");
        assert!(noticed <= Duration::from_millis(within), "{count} nodes: {noticed:?}");
        network.assert_agreed(count - 1);
        assert_eq!(network.deaths().len(), count - 1, "no other node is declared down");
    }
}

#[test]
fn connection_resets_speed_up_detection() {
    for (seed, count) in [(11, 2), (12, 3), (13, 20), (14, 60)] {
        let mut network = Network::settled(seed, count);
        let since = network.now;
        network.kill(count - 1, true);
        network.run(SECOND * 10);

        let noticed =
            network.last_to_notice(since, &Event::NodeDown(id(count - 1))).expect("all nodes detect the crash");
        std::println!("{count} nodes: all detect a crash with reset connections after {noticed:?}");
        assert!(noticed <= SECOND * 2, "{count} nodes: {noticed:?}");
        network.assert_agreed(count - 1);
    }
}

#[test]
fn lost_connections_cause_no_suspicion() {
    let mut network = Network::settled(15, 10);
    for _ in 0..20 {
        for to in 1..10 {
            network.post(network.now, Delivery::Lost { peer: 0, to });
        }
        network.run(SECOND);
    }

    network.assert_agreed(10);
    let suspected = network.nodes.iter().flat_map(|node| &node.events).any(|(_, e)| matches!(e, Event::NodeSuspect(_)));
    assert!(!suspected);
}

#[test]
fn five_percent_loss_takes_no_node_down() {
    let mut network = Network::settled(16, 20);
    network.loss_permille = 50;
    network.run(SECOND * 3_600);
    assert_eq!(network.deaths(), []);

    network.loss_permille = 0;
    network.run(SECOND * 60);
    network.assert_agreed(20);
}

#[test]
fn idle_cluster_sends_few_messages() {
    let mut network = Network::settled(17, 3);
    network.run(SECOND * 60);
    let before = network.sent;
    network.run(SECOND * 60);
    let per_node_second = (network.sent - before) / (3 * 60);
    assert!(per_node_second <= 8, "{per_node_second} messages per node and second");
}

#[test]
fn partition_heals_without_flapping() {
    for (seed, apart) in [(18, 10), (19, 3_600)] {
        let mut network = Network::settled(seed, 10);
        network.cut_between(&[0, 1, 2, 3], &[4, 5, 6, 7, 8, 9]);
        network.run(SECOND * apart);
        if apart > 60 {
            assert_eq!(network.state(0, 9), Some(MemberState::Down));
            assert_eq!(network.state(9, 0), Some(MemberState::Down));
        }

        network.cut.clear();
        let healed = network.now;
        network.run(SECOND * 30);
        network.assert_agreed(10);

        let own_side = |at: usize, of: &NodeId| (at < 4) == (0..4).any(|number| id(number) == *of);
        let flaps = network
            .deaths()
            .into_iter()
            .filter(|(at, when, event)| *when > healed && matches!(event, Event::NodeDown(of) if own_side(*at, of)));
        assert_eq!(flaps.count(), 0);
    }
}

#[test]
fn restart_increases_incarnation() {
    let mut network = Network::settled(20, 5);
    let before = network.membership(2).own().incarnation;
    network.kill(2, false);
    network.run(SECOND * 20);
    network.assert_agreed(4);

    network.start(2);
    let since = network.now;
    network.run(SECOND * 5);
    network.assert_agreed(5);
    assert!(network.membership(2).own().incarnation > before);
    assert!(network.nodes[0].events.iter().any(|(when, e)| *when >= since && *e == Event::NodeUp(id(2))));
}

#[test]
fn new_address_spreads_after_restart() {
    let mut network = Network::settled(21, 5);
    network.kill(2, false);
    network.nodes[2].meta.gossip = ([10, 9, 9, 9], 1).into();
    network.start(2);
    network.run(SECOND * 2);
    network.assert_agreed(5);
    assert_eq!(network.membership(4).members()[&id(2)].meta.gossip, ([10, 9, 9, 9], 1).into());
    assert!(network.deaths().is_empty());
}

#[test]
fn node_recovers_from_a_lost_disk() {
    let mut network = Network::settled(22, 5);
    network.kill(2, false);
    network.run(SECOND * 20);

    network.nodes[2].disk.clear();
    network.nodes[2].meta.software = "0.2.0".into();
    network.start(2);
    network.run(SECOND * 15);
    network.assert_agreed(5);
    assert_eq!(network.membership(0).members()[&id(2)].meta.software, "0.2.0");
}

#[test]
fn metadata_changes_affect_the_digest() {
    let encoded = |meta: NodeMeta| {
        let mut bytes = Vec::new();
        meta.encode(&mut bytes);
        bytes
    };
    let changed =
        [NodeMeta { epoch: 1, ..meta(1) }, NodeMeta { counts: true, ..meta(1) }, NodeMeta { leaving: true, ..meta(1) }];
    assert!(changed.into_iter().all(|changed| encoded(changed) != encoded(meta(1))));
}

#[test]
fn cluster_recovers_from_a_full_restart() {
    let mut network = Network::settled(23, 5);
    for number in 0..5 {
        network.kill(number, false);
    }
    network.run(SECOND);

    for number in 0..5 {
        network.start(number);
    }
    network.run(SECOND * 10);
    network.assert_agreed(5);
    assert!(network.deaths().is_empty());
}

#[test]
fn restored_members_are_up_until_timeout() {
    let mut network = Network::settled(24, 4);
    for number in 0..4 {
        network.kill(number, false);
    }
    network.run(SECOND);

    network.start(3);
    network.run(SECOND);
    assert_eq!((0..4).filter(|of| network.membership(3).is_up(&id(*of))).count(), 4);
    network.run(SECOND * 5);
    assert_eq!((0..4).filter(|of| network.membership(3).is_up(&id(*of))).count(), 1);

    for number in 0..3 {
        network.start(number);
    }
    network.run(SECOND * 10);
    network.assert_agreed(4);
}

#[test]
fn node_leaves_quickly_and_can_return() {
    let mut network = Network::settled(25, 12);
    let since = network.now;
    let now = network.now;
    network.nodes[5].running.as_mut().expect("the node is running").leave(now);
    network.carry_out(5);
    network.run(Duration::from_millis(50));
    network.kill(5, true);
    network.run(SECOND);

    let noticed = network.last_to_notice(since, &Event::NodeLeft(id(5))).expect("all nodes see the node leave");
    assert!(noticed < Duration::from_millis(900), "{noticed:?}");
    network.assert_agreed(11);
    assert!(network.deaths().is_empty(), "a node that leaves is not declared down");

    network.start(5);
    network.run(SECOND * 10);
    network.assert_agreed(12);
}

#[test]
fn nodes_that_left_together_find_each_other() {
    let mut network = Network::settled(27, 4);
    let now = network.now;
    for node in &mut network.nodes {
        node.running.as_mut().expect("the node is running").leave(now);
    }
    for number in 0..4 {
        network.carry_out(number);
    }
    network.run(Duration::from_millis(50));
    for number in 0..4 {
        // Each could otherwise use the shutdown of the others to break a tie.
        assert!((0..4).all(|other| (network.state(number, other) == Some(MemberState::Left)) == (other == number)));
        network.kill(number, false);
    }

    // The contact of all nodes never returns. The others return in two groups that cannot reach each other at first.
    network.cut_between(&[1, 2], &[3]);
    for number in 1..4 {
        network.start(number);
    }
    network.run(SECOND * 20);
    assert_eq!(network.state(1, 2), Some(MemberState::Alive));

    network.cut.clear();
    network.run(SECOND * 20);
    network.assert_agreed(3);
}

#[test]
fn paused_node_returns_without_accusing() {
    let mut network = Network::settled(26, 8);
    while network.membership(3).probes.deadline().is_none() {
        network.run(Duration::from_micros(100));
    }

    network.nodes[3].paused = true;
    network.run(SECOND * 30);
    assert_eq!(network.state(0, 3), Some(MemberState::Down));

    let resumed = network.now;
    network.resume(3);
    network.run(SECOND * 20);
    network.assert_agreed(8);

    let blamed = |(when, event): &(Instant, Event)| *when >= resumed && matches!(event, Event::NodeSuspect(_));
    assert!(!network.nodes[3].events.iter().any(blamed), "a probe that expired during the pause accuses no node");
    assert!(network.deaths().iter().all(|(at, _, event)| *at != 3 && *event == Event::NodeDown(id(3))));
    let refuted = network.nodes[3].events.iter().any(|(_, event)| matches!(event, Event::Refuted(_)));
    assert!(refuted);
}

#[test]
fn one_way_link_takes_no_node_down() {
    let mut network = Network::settled(27, 6);
    network.cut.insert((1, 2));
    network.cut.insert((4, 3));
    network.run(SECOND * 300);
    assert_eq!(network.deaths(), []);
}

#[test]
fn indirect_probes_bridge_a_broken_link() {
    let mut network = Network::settled(28, 5);
    network.cut_between(&[1], &[2]);
    for to in [1, 2] {
        network.post(network.now, Delivery::Lost { peer: 3 - to, to });
    }
    network.run(SECOND * 300);

    assert_eq!(network.deaths(), []);
    let suspected = network.nodes.iter().flat_map(|node| &node.events).any(|(_, e)| matches!(e, Event::NodeSuspect(_)));
    assert!(!suspected, "the other nodes relay the probes");
}

#[test]
fn suspect_refutes_the_suspicion() {
    let mut network = Network::settled(29, 5);
    let mut member = network.membership(1).own().clone();
    let before = member.incarnation;
    member.state = MemberState::Suspect;
    let update = Update { member, accuser: id(4) };
    let message = MembershipMessage { body: Body::Gossip, updates: vec![update] };

    let now = network.now;
    network.nodes[2].running.as_mut().expect("the node is running").handle(now, id(4), message);
    network.carry_out(2);
    assert_eq!(network.state(2, 1), Some(MemberState::Suspect));

    network.run(SECOND);
    network.assert_agreed(5);
    assert_eq!(network.membership(1).own().incarnation, before + 1);
    assert_eq!(network.state(2, 1), Some(MemberState::Alive));
}

#[test]
fn redial_heals_a_partition_after_hours() {
    let mut network = Network::settled(30, 6);
    network.cut_between(&[5], &[0, 1, 2, 3, 4]);
    network.run(SECOND * 7_200);
    network.cut.clear();
    network.run(SECOND * 40);
    network.assert_agreed(6);
}

/// A ping that is lost while its sender is unhealthy and its target is slow must not block probes for minutes.
#[test]
fn crash_is_detected_after_heavy_loss() {
    for seed in 100..130 {
        let mut network = Network::settled(seed, 4);
        network.loss_permille = 800;
        network.run(SECOND * 60);
        network.loss_permille = 0;
        network.run(SECOND * 40);

        network.kill(0, false);
        network.run(SECOND * 12);
        for other in 1..4 {
            assert_eq!(network.state(other, 0), Some(MemberState::Down), "seed {seed}, node {other}");
        }
    }
}

/// This happens when a router starts to block UDP: only the TCP connection to the public node comes back.
#[test]
fn suspect_refutes_through_a_third_node() {
    for seed in 0..40 {
        let mut network = Network::settled(seed, 3);
        network.cut_between(&[2], &[0, 1]);
        network.run(SECOND * 2);

        network.cut.clear();
        network.cut_between(&[2], &[1]);
        network.run(SECOND * 30);
        assert_eq!(network.deaths(), [], "seed {seed}");
    }
}

#[test]
fn same_seed_gives_same_events() {
    let trace = |seed| {
        let mut network = Network::settled(seed, 6);
        network.loss_permille = 200;
        network.run(SECOND * 60);
        network.nodes.into_iter().map(|node| node.events).collect::<Vec<_>>()
    };
    assert_eq!(trace(31), trace(31));
}
