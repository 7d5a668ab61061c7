//! Tests that intent converges on the result of a slow oracle, although nodes crash and messages are lost, duplicated
//! and reordered.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::support::replica::Node;
use proptest::prelude::*;
use shoal_cluster::NodeId;
use shoal_cluster::crdt::{Actor, Dot, Version};
use shoal_cluster::intent::key::Key;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::intent::range::Range;
use shoal_cluster::intent::{Entry, Intent, Learned};
use shoal_cluster::signer::HashSigner;

const NODES: usize = 3;
const KEYS: u16 = 3;

#[derive(Clone, Debug)]
enum Step {
    Write {
        node: usize,
        key: u16,
        tombstone: bool,
        clock_ms: u64,
    },
    /// Any entry ever written reaches a node as a push.
    Push {
        entry: prop::sample::Index,
        to: usize,
    },
    /// One round from `from` to `to`, limited to `bytes`. A range arrives only if its bit is set in `arrive`.
    Sync {
        from: usize,
        to: usize,
        bytes: usize,
        arrive: u8,
    },
    /// The node restarts from its durable state.
    Crash {
        node: usize,
    },
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let write = (0..NODES, 0..KEYS, any::<bool>(), 0_u64..2_000)
        .prop_map(|(node, key, tombstone, clock_ms)| Step::Write { node, key, tombstone, clock_ms });
    let push = (any::<prop::sample::Index>(), 0..NODES).prop_map(|(entry, to)| Step::Push { entry, to });
    let sync = (0..NODES, 0..NODES, 1_usize..1_000, any::<u8>()).prop_map(|(from, to, bytes, arrive)| Step::Sync {
        from,
        to,
        bytes,
        arrive,
    });
    let crash = (0..NODES).prop_map(|node| Step::Crash { node });
    proptest::collection::vec(prop_oneof![4 => write, 4 => push, 3 => sync, 1 => crash], 1..60)
}

/// Tracks all writes and what each write overwrote, without using the causal contexts under test.
#[derive(Default)]
struct Oracle {
    written: Vec<Entry>,
    overwrites: Vec<BTreeSet<usize>>,
}

impl Oracle {
    /// Records a write, which overwrites the `current` versions on its node and everything that they overwrote.
    fn write(&mut self, entry: &Entry, current: &[Version]) {
        let mut overwrites = BTreeSet::new();
        for version in current {
            let index = self.written.iter().position(|known| known.version.dot == version.dot).unwrap();
            overwrites.insert(index);
            overwrites.extend(self.overwrites[index].iter().copied());
        }

        self.written.push(entry.clone());
        self.overwrites.push(overwrites);
    }

    fn survivors(&self, key: &Key) -> BTreeSet<Vec<u8>> {
        let gone: BTreeSet<usize> = self.overwrites.iter().flatten().copied().collect();
        let alive = self.written.iter().enumerate().filter(|(index, entry)| !gone.contains(index) && entry.key == *key);
        alive.map(|(_, entry)| shoal_cluster::wire::encode(&entry.version)).collect()
    }
}

fn key(number: u16) -> Key {
    Key { kind: 900, name: format!("k{number}") }
}

fn play(steps: &[Step]) -> (Vec<Node>, Oracle) {
    let mut nodes: Vec<Node> = (0..NODES).map(Node::new).collect();
    let mut oracle = Oracle::default();
    for step in steps {
        match step {
            Step::Write { node, key: number, tombstone, clock_ms } => {
                let node = &mut nodes[*node];
                let current = node.intent.versions(&key(*number)).to_vec();
                let value = (!tombstone).then(|| vec![oracle.written.len() as u8; 100]);
                let entry = node.write(*clock_ms, key(*number), value);
                oracle.write(&entry, &current);
            }
            Step::Push { entry, to } => {
                if !oracle.written.is_empty() {
                    let entry = &oracle.written[entry.index(oracle.written.len())];
                    nodes[*to].learn(entry);
                }
            }
            Step::Sync { from, to, bytes, arrive } => {
                let ranges = nodes[*from].ranges_for(&nodes[*to].intent, *bytes);
                for (index, range) in ranges.into_iter().enumerate() {
                    if arrive & (1 << (index % 8)) != 0 {
                        nodes[*to].learn_range(range);
                    }
                }
            }
            Step::Crash { node } => nodes[*node].restart(),
        }
    }
    (nodes, oracle)
}

/// Synchronizes every pair of nodes until no node learns anything new.
fn settle(nodes: &mut [Node]) {
    for _ in 0..1_000 {
        let mut news = false;
        for from in 0..nodes.len() {
            for to in 0..nodes.len() {
                let ranges = nodes[from].ranges_for(&nodes[to].intent, 150);
                for range in ranges {
                    news |= nodes[to].learn_range(range);
                }
            }
        }
        if !news {
            return;
        }
    }
    panic!("the nodes do not settle");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    #[test]
    fn nodes_converge_on_the_oracle(steps in steps()) {
        let (mut nodes, oracle) = play(&steps);
        settle(&mut nodes);
        for node in &nodes {
            prop_assert_eq!(node.intent.digest(), nodes[0].intent.digest());
            prop_assert_eq!(node.intent.vector(), nodes[0].intent.vector());
            prop_assert_eq!(node.intent.vector().pending().count(), 0);
            for number in 0..KEYS {
                let held = node.intent.versions(&key(number));
                let held: BTreeSet<Vec<u8>> = held.iter().map(shoal_cluster::wire::encode).collect();
                prop_assert_eq!(held, oracle.survivors(&key(number)));
            }
        }
    }

    #[test]
    fn digest_depends_only_on_entries(steps in steps()) {
        let (nodes, _) = play(&steps);
        for node in &nodes {
            let mut fresh = Intent::new(Actor { node: NodeId([99; 32]), epoch: 1 }, HashSigner::manager());
            for entry in node.intent.entries() {
                fresh.restore(entry);
            }
            prop_assert_eq!(fresh.digest(), node.intent.digest());
        }
    }
}

#[test]
fn write_after_a_gap_still_spreads() {
    let mut nodes: Vec<Node> = (0..3).map(Node::new).collect();
    let lost = nodes[0].intent.write(1, key(0), Some(vec![1]));
    let known = nodes[0].intent.write(1, key(1), Some(vec![2]));
    nodes[1].learn(&known);

    // The author never returns, so the gap before the second write is never filled.
    let mut left: Vec<Node> = nodes.drain(1..).collect();
    settle(&mut left);

    assert_eq!(left[0].intent.digest(), left[1].intent.digest());
    assert_eq!(left[1].intent.versions(&known.key).len(), 1);
    assert!(!left[1].intent.vector().knows(&lost.version.dot));
}

const HORIZON: Duration = Duration::from_mins(10);

/// An hour ahead, in milliseconds.
const AHEAD_MS: u64 = 3_600_000;

#[test]
fn write_from_fast_clock_can_be_overwritten() {
    let mut nodes: Vec<Node> = (0..2).map(Node::new).collect();
    nodes[0].intent.write(AHEAD_MS, key(0), Some(vec![1]));
    settle(&mut nodes);
    assert_eq!(nodes[1].intent.versions(&key(0))[0].value, Some(vec![1]));

    let later = nodes[1].intent.write(10, key(0), Some(vec![2]));
    let other = nodes[1].intent.write(10, key(1), Some(vec![3]));
    assert_eq!(other.version.stamp.wall_ms, 10, "the fast clock does not affect other keys");
    settle(&mut nodes);
    assert_eq!(nodes[0].intent.versions(&key(0)), [later.version]);
}

#[test]
fn writes_spread_after_clock_is_set_back() {
    let mut nodes: Vec<Node> = (0..2).map(Node::new).collect();
    nodes[0].write(AHEAD_MS, key(0), Some(vec![1]));
    nodes[0].restart();
    let corrected = nodes[0].intent.write(10, key(1), Some(vec![2]));
    assert_eq!(corrected.version.stamp.wall_ms, 10);
    settle(&mut nodes);
    assert_eq!(nodes[0].intent.digest(), nodes[1].intent.digest());
}

#[test]
fn winner_ignores_tombstone_collection() {
    let mut nodes: Vec<Node> = (0..2).map(Node::new).collect();
    let data = VolumeName::new("data").unwrap();

    // The first node's clock is an hour ahead when it releases the volume. The node then collects the tombstone and
    // claims the volume again with a correct clock.
    nodes[0].intent.claim_volume(10, &data);
    nodes[0].intent.release_volume(AHEAD_MS, &data);
    settle(&mut nodes);
    assert!(nodes[0].intent.collect(u64::MAX, u64::MAX, 0).is_some());
    nodes[0].intent.claim_volume(20, &data);
    settle(&mut nodes);

    assert_eq!(nodes[1].intent.versions(&Key::volume(&data)).len(), 2, "the second node still has the tombstone");
    for node in &nodes {
        assert_eq!(node.intent.volumes().get(&data), Some(&NodeId([1; 32])));
    }
    assert_eq!(nodes[0].intent.digest(), nodes[1].intent.digest());
}

#[test]
fn tombstone_stays_until_the_removed_writes_are_known() {
    let mut author = Node::new(0);
    let mut remover = Node::new(1);
    let late = author.intent.write(10, key(0), Some(vec![1]));
    remover.intent.learn(author.intent.write(20, key(0), Some(vec![2])));
    remover.intent.write(30, key(0), None);

    remover.intent.collect(u64::MAX, u64::MAX, 0);
    remover.intent.learn(late);
    remover.intent.collect(u64::MAX, u64::MAX, 0);
    assert!(remover.intent.versions(&key(0)).is_empty());
}

#[test]
fn old_tombstone_is_not_a_conflict() {
    let mut nodes: Vec<Node> = (0..2).map(Node::new).collect();
    let horizon_ms = HORIZON.as_millis() as u64;
    nodes[0].intent.write(10, key(0), Some(vec![1]));
    nodes[0].intent.write(20, key(0), None);
    settle(&mut nodes);
    nodes[0].intent.collect(u64::MAX, 0, 20);

    for (later_ms, conflicts) in [(horizon_ms - 1, [0, 1]), (horizon_ms, [0, 0])] {
        let mut nodes = [nodes[0].clone(), nodes[1].clone()];
        nodes[0].intent.write(20 + later_ms, key(0), Some(vec![2]));
        settle(&mut nodes);
        assert_eq!(nodes.map(|node| node.intent.conflicts(HORIZON).len()), conflicts);
    }
}

#[test]
fn lower_hash_wins_concurrent_block_claims() {
    let mut nodes: Vec<Node> = (0..2).map(Node::new).collect();
    let claims: Vec<Entry> = nodes.iter_mut().map(|node| node.intent.claim_block(1, 7)).collect();
    nodes[0].learn(&claims[1]);
    nodes[1].learn(&claims[0]);

    let holders: Vec<Vec<(u16, NodeId)>> = nodes.iter().map(|node| node.intent.blocks().collect()).collect();
    assert_eq!(holders[0], holders[1]);
    assert_eq!(holders[0].len(), 1);

    let hash = |node: &NodeId| shoal_cluster::hash::digest("block-claim", &[&node.0]);
    let ids = nodes.iter().map(|node| node.intent.actor().node);
    assert_eq!(Some(holders[0][0].1), ids.min_by_key(hash));
}

#[test]
fn claim_for_another_node_is_ignored() {
    let mut node = Node::new(0);
    let victim = shoal_cluster::wire::encode(&NodeId([9; 32]));
    node.intent.write(1, Key::block(7), Some(victim));
    assert_eq!(node.intent.blocks().count(), 0);
}

#[test]
fn range_of_own_writes_is_ignored() {
    let mut node = Node::new(0);
    let actor = node.intent.actor();
    node.intent.learn_range(Range { actor, after: 0, upto: u64::MAX, entries: Vec::new(), collected: 0 });
    let entry = node.intent.write(1, key(0), None);
    assert_eq!(entry.version.dot, Dot::new(actor, 1));
}

#[test]
fn late_response_skips_no_write_after_a_lost_log() {
    // The small write is sent again. The large write is not, so the range has to end before it.
    for (size, upto) in [(1, 3), (60_000, 1)] {
        let mut author = Node::new(0);
        let entries: Vec<Entry> = (0..3).map(|number| author.write(1, key(number), Some(vec![1; size]))).collect();
        let mut asker = Node::new(1);
        asker.learn(&entries[1]);
        let response = author.ranges_for(&asker.intent, usize::MAX);

        let mut restarted = Node::new(1);
        for range in response {
            restarted.learn_range(range);
        }
        assert_eq!(restarted.intent.vector().counter(&author.intent.actor()), upto);

        for range in author.ranges_for(&restarted.intent, usize::MAX) {
            restarted.learn_range(range);
        }
        assert_eq!(restarted.intent.digest(), author.intent.digest());
    }
}

#[test]
fn repair_restores_a_skipped_write() {
    let mut nodes: Vec<Node> = (0..2).map(Node::new).collect();
    let entry = nodes[0].intent.write(1, key(0), Some(vec![1]));
    let actor = nodes[0].intent.actor();

    // A broken node sends a range that covers the write but omits its entry.
    nodes[1].learn_range(Range { actor, after: 0, upto: 1, entries: Vec::new(), collected: 0 });
    assert!(nodes[1].intent.vector().knows(&entry.version.dot));
    assert_eq!(nodes[1].intent.learn(entry.clone()), Learned::Known);

    assert_eq!(nodes[1].intent.repair(&entry), Learned::New);
    assert_eq!(nodes[1].intent.repair(&entry), Learned::Known);
    assert_eq!(nodes[0].intent.digest(), nodes[1].intent.digest());
}
