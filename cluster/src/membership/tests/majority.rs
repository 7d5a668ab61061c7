//! Tests which side of a partition has the majority.

use super::*;

/// Returns five nodes that count towards the majority, and two more that are not running.
fn counted(seed: u8) -> Network {
    let mut network = Network::new(seed, 7);
    network.kill(5, false);
    network.kill(6, false);
    network.run(SECOND * 15);
    assert!((0..5).all(|number| network.membership(number).own().meta.counts), "nodes that join a majority count");
    network
}

#[test]
fn larger_side_keeps_the_majority() {
    let mut network = counted(41);
    assert!((0..5).all(|number| network.membership(number).has_majority()));

    network.cut_between(&[0, 1], &[2, 3, 4]);
    network.run(SECOND * 20);
    let majority: Vec<usize> = (0..5).filter(|number| network.membership(*number).has_majority()).collect();
    assert_eq!(majority, [2, 3, 4]);

    network.cut.clear();
    network.run(SECOND * 20);
    assert!((0..5).all(|number| network.membership(number).has_majority()));
}

#[test]
fn joining_nodes_do_not_create_a_majority() {
    let mut network = counted(42);
    network.cut_between(&[0, 1, 5, 6], &[2, 3, 4]);
    network.run(SECOND * 20);

    network.start(5);
    network.start(6);
    network.run(SECOND * 20);
    assert!([0, 1, 5, 6].iter().all(|number| !network.membership(*number).has_majority()));
    assert!([5, 6].iter().all(|number| !network.membership(*number).own().meta.counts));

    network.cut.clear();
    network.run(SECOND * 20);
    assert!(
        (0..7).all(|number| network.membership(number).own().meta.counts && network.membership(number).has_majority())
    );
}

#[test]
fn node_still_counts_after_a_restart() {
    let mut network = counted(43);
    network.kill(3, true);
    network.run(SECOND);
    network.start(3);
    assert!(network.membership(3).own().meta.counts);
    assert!(!network.membership(3).has_majority(), "the node has not heard from the others yet");

    network.run(SECOND * 5);
    assert!(network.membership(3).has_majority());
}

/// Other nodes restart a node's fenced tasks after [`crate::limits::FENCE`]. The node must notice the partition before
/// then, whatever the size of its side.
#[test]
fn minority_notices_partition_in_time() {
    let small = [(3, 1), (4, 1), (5, 1), (5, 2), (6, 2), (7, 1), (7, 3), (8, 3), (13, 1), (13, 2), (13, 6)];
    let large = [(30, 1), (30, 3), (30, 4), (30, 6), (30, 15), (100, 3), (100, 30)];
    for (seed, (count, side)) in (44..).zip(small.into_iter().chain(large)) {
        let mut network = Network::settled(seed, count);
        network.run(SECOND * 10);
        let (lesser, others): (Vec<usize>, Vec<usize>) = (0..count).partition(|number| *number < side);
        assert!(network.membership(0).has_majority());

        network.cut_between(&lesser, &others);
        let since = network.now;
        while lesser.iter().any(|number| network.membership(*number).has_majority()) {
            network.run(SECOND / 4);
            assert!(network.now.since(since) < SECOND * 25, "{side} of {count} nodes have not noticed");
        }
    }
}

/// In a cluster of four, the only member that is not a neighbour can fail. Random probes must then sample the two
/// neighbours, or the failed probes would never be replaced.
#[test]
fn small_cluster_regains_the_majority() {
    for seed in 70..90 {
        for gone in 1..4 {
            let mut network = Network::settled(seed, 4);
            network.run(SECOND * 10);
            let stay = || (0..4).filter(|number| *number != gone);

            // The links flap before they fail, so that the node stays a suspect for a long time.
            for _ in 0..12 {
                network.cut_between(&[gone], &stay().collect::<Vec<_>>());
                network.run(SECOND * 7 / 2);
                network.cut.clear();
                network.run(SECOND / 2);
            }

            network.cut_between(&[gone], &stay().collect::<Vec<_>>());
            network.run(SECOND * 60);
            assert!(stay().all(|number| network.membership(number).has_majority()), "seed {seed}, {gone} is gone");
        }
    }
}

#[test]
fn removed_members_do_not_count() {
    let mut network = counted(44);
    for number in [2, 3, 4] {
        network.kill(number, false);
    }
    network.run(SECOND * 20);
    assert!(!network.membership(0).has_majority(), "two of five are up");

    for number in [3, 4] {
        let now = network.now;
        network.nodes[0].running.as_mut().expect("the node is running").remove(now, id(number));
    }
    network.run(SECOND * 5);
    assert!((0..2).all(|number| network.membership(number).has_majority()), "two of three are up");

    network.start(3);
    network.start(4);
    network.run(SECOND * 20);
    assert!(network.running().iter().all(|number| network.membership(*number).has_majority()));
}
