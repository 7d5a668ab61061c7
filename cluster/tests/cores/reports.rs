//! Tests that a node ends up with the author's report, although ranges are lost, duplicated and reordered.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv6Addr;

use proptest::prelude::*;
use shoal_cluster::address::Addresses;
use shoal_cluster::intent::model::service::network::Protocol;
use shoal_cluster::limits::{HOST_ADDRESSES_MAX, LISTENERS_PER_TASK_MAX};
use shoal_cluster::limits::{ITEMS_PER_NODE_MAX, USAGES_PER_NODE_MAX};
use shoal_cluster::reports::listening::{Families, Listener, Listeners};
use shoal_cluster::reports::task::{TaskReport, TaskState};
use shoal_cluster::reports::usage::Usage;
use shoal_cluster::reports::{Followed, Head, ReportRange, Reports};
use shoal_cluster::{NodeId, ServiceId, TaskId};

const AUTHOR: NodeId = NodeId([1; 32]);

fn task(number: u8, state: TaskState) -> TaskReport {
    TaskReport {
        id: TaskId([number; 16]),
        service: ServiceId([9; 16]),
        slot: u32::from(number),
        revision: 1,
        addresses: Addresses { v4: None, v6: Ipv6Addr::LOCALHOST },
        state,
        stable: None,
        proven: None,
        held: false,
        since_ms: 5,
        error: String::new(),
        exit_code: None,
        origin: None,
        reported_end: None,
        is_stand_in: false,
        stop_reason: None,
    }
}

#[derive(Clone, Debug)]
enum Step {
    Task {
        number: u8,
        state: TaskState,
    },
    Retract {
        number: u8,
    },
    Images {
        names: BTreeSet<String>,
    },
    /// The author restarts.
    Restart,
    /// A peer claims to have a newer report than the author has written.
    Claim {
        epochs: u64,
        seq: u64,
    },
    /// Node `to` asks node `from` (0 is the author), which answers in at most `bytes` bytes.
    Ask {
        from: usize,
        to: usize,
        bytes: usize,
    },
    /// An earlier answer is delivered to a node, which may have received it before.
    Replay {
        answer: prop::sample::Index,
        to: usize,
    },
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let state = prop_oneof![Just(TaskState::Starting), Just(TaskState::Running), Just(TaskState::Failed)];
    let task = (0..6_u8, state).prop_map(|(number, state)| Step::Task { number, state });
    let retract = (0..6_u8).prop_map(|number| Step::Retract { number });
    let images = proptest::collection::btree_set("[ab]{1,2}", 0..4).prop_map(|names| Step::Images { names });
    let claim = (0..2_u64, 0..50_u64).prop_map(|(epochs, seq)| Step::Claim { epochs, seq });
    let ask = (0..3_usize, 1..3_usize, 1..600_usize).prop_map(|(from, to, bytes)| Step::Ask { from, to, bytes });
    let replay = (any::<prop::sample::Index>(), 1..3_usize).prop_map(|(answer, to)| Step::Replay { answer, to });
    let step =
        prop_oneof![6 => task, 3 => retract, 2 => images, 1 => Just(Step::Restart), 1 => claim, 8 => ask, 4 => replay];
    proptest::collection::vec(step, 1..80)
}

/// Tracks the author's report without using the code under test.
#[derive(Default)]
struct Oracle {
    tasks: BTreeMap<TaskId, TaskReport>,
    images: BTreeSet<String>,
}

impl Oracle {
    fn report(&mut self, report: TaskReport) {
        let known = self.tasks.get(&report.id).map(|known| known.state);
        if known.is_none_or(|known| known <= report.state) {
            self.tasks.insert(report.id, report);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    #[test]
    fn all_nodes_converge_on_the_author(steps in steps()) {
        let mut replicas: Vec<Reports> = (1..=3).map(|number| Reports::new(NodeId([number; 32]), 1)).collect();
        replicas[0].begin();
        let mut epoch = 1;
        let mut oracle = Oracle::default();
        let mut answers: Vec<ReportRange> = Vec::new();
        let mut digests: BTreeMap<[u8; 32], Vec<(NodeId, Head)>> = BTreeMap::new();

        for step in steps {
            match step {
                Step::Task { number, state } => {
                    replicas[0].report_task(task(number, state));
                    oracle.report(task(number, state));
                }
                Step::Retract { number } => {
                    replicas[0].retract_task(&TaskId([number; 16]));
                    oracle.tasks.remove(&TaskId([number; 16]));
                }
                Step::Images { names } => {
                    replicas[0].report_images(&names);
                    oracle.images = names;
                }
                Step::Restart => {
                    // A claim may have raised the epoch. The node's durable start counter does not depend on it.
                    epoch = replicas[0].head(&AUTHOR).epoch.max(epoch) + 1;
                    replicas[0] = Reports::new(AUTHOR, epoch);
                    replicas[0].begin();
                    oracle = Oracle::default();
                }
                Step::Claim { epochs, seq } => {
                    let head = replicas[0].head(&AUTHOR);
                    replicas[0].advance_past(Head { epoch: head.epoch + epochs, seq: head.seq + seq, ..head });
                }
                Step::Ask { from, to, bytes } => {
                    let head = replicas[to].head(&AUTHOR);
                    if let Some(range) = replicas[from].range(&AUTHOR, head, bytes) {
                        replicas[to].follow(&range);
                        answers.push(range);
                    }
                }
                Step::Replay { answer, to } if !answers.is_empty() => {
                    replicas[to].follow(&answers[answer.index(answers.len())]);
                }
                Step::Replay { .. } => {}
            }

            for replica in &mut replicas {
                let heads: Vec<(NodeId, Head)> = replica.within(NodeId([0; 32]), NodeId([255; 32])).collect();
                let digest = replica.digest();
                let same = digests.iter().all(|(known, of)| (*known == digest) == (*of == heads));
                prop_assert!(same, "the digest of {heads:?} does not depend on the heads alone");
                digests.insert(digest, heads);
            }
        }

        // The third node learns only from the second node, because a relay is as good as the author.
        for (from, to) in [(0, 1), (1, 2)] {
            for _ in 0..200 {
                let head = replicas[to].head(&AUTHOR);
                let Some(range) = replicas[from].range(&AUTHOR, head, 300) else { break };
                prop_assert_eq!(replicas[to].follow(&range), Followed::New);
            }
            let report = replicas[to].of(&AUTHOR).unwrap();
            prop_assert!(report.tasks.iter().eq(&oracle.tasks), "{:?} instead of {:?}", report.tasks, oracle.tasks);
            prop_assert_eq!(&report.images, &oracle.images);
            prop_assert_eq!(replicas[to].head(&AUTHOR), replicas[0].head(&AUTHOR));
        }
    }
}

#[test]
fn incomplete_edition_is_not_used() {
    let mut author = Reports::new(AUTHOR, 1);
    author.begin();
    author.report_task(task(1, TaskState::Running));
    let mut other = Reports::new(NodeId([2; 32]), 1);
    other.follow(&author.range(&AUTHOR, Head::default(), 10_000).unwrap());

    let mut again = Reports::new(AUTHOR, 2);
    again.begin();
    for number in 1..=4 {
        again.report_task(task(number, TaskState::Running));
    }

    let first = again.range(&AUTHOR, other.head(&AUTHOR), 1).unwrap();
    assert!(!first.complete);
    assert_eq!(other.follow(&first), Followed::New);
    assert_eq!(other.of(&AUTHOR).unwrap().tasks.len(), 1, "the earlier run's report still applies");

    let rest = again.range(&AUTHOR, other.head(&AUTHOR), 10_000).unwrap();
    assert_eq!(other.follow(&rest), Followed::New);
    assert_eq!(other.of(&AUTHOR).unwrap().tasks.len(), 4);
}

#[test]
fn reports_survive_endless_task_churn() {
    let mut author = Reports::new(AUTHOR, 1);
    author.begin();
    let mut other = Reports::new(NodeId([2; 32]), 1);

    for number in 0..3 * ITEMS_PER_NODE_MAX as u128 {
        let id = TaskId(number.to_be_bytes());
        author.report_task(TaskReport { id, ..task(1, TaskState::Running) });
        if number >= 3 {
            author.retract_task(&TaskId((number - 3).to_be_bytes()));
        }
        if number % 1_000 == 0 {
            while let Some(range) = author.range(&AUTHOR, other.head(&AUTHOR), 60_000) {
                assert_eq!(other.follow(&range), Followed::New);
            }
            assert_eq!(other.of(&AUTHOR).unwrap().tasks, author.of(&AUTHOR).unwrap().tasks);
        }
    }
    assert!(author.head(&AUTHOR).edition > 0, "a new edition drops the retracted items");
}

#[test]
fn own_or_gapped_range_is_ignored() {
    let mut author = Reports::new(AUTHOR, 1);
    author.begin();
    for number in 0..3 {
        author.report_task(task(number, TaskState::Running));
    }

    let late = author.range(&AUTHOR, Head { epoch: 1, edition: 0, seq: 2 }, 10_000).unwrap();
    let mut other = Reports::new(NodeId([2; 32]), 1);
    assert_eq!(other.follow(&late), Followed::Gap);
    assert!(other.of(&AUTHOR).is_none());

    let changes = author.changes();
    assert_eq!((author.follow(&late), author.changes()), (Followed::Known, changes));
}

#[test]
fn usage_is_limited_and_affects_no_plan() {
    let mut author = Reports::new(AUTHOR, 1);
    author.begin();
    let mut other = Reports::new(NodeId([2; 32]), 1);
    other.follow(&author.range(&AUTHOR, Head::default(), 10_000).unwrap());
    let before = (other.running_changes(), other.rollout_changes());

    let most = Usage { millicpus: u32::MAX, memory_mib: u32::MAX };
    let usage = |count: u128| (0..count).map(|number| (TaskId(number.to_be_bytes()), most)).collect();
    for (count, received) in [(USAGES_PER_NODE_MAX + 1, USAGES_PER_NODE_MAX), (1, 1), (0, 0)] {
        author.report_usage(usage(count as u128));
        assert_eq!(other.follow(&author.range(&AUTHOR, other.head(&AUTHOR), 10_000).unwrap()), Followed::New);
        assert_eq!(other.of(&AUTHOR).unwrap().usage, usage(received as u128));
    }
    assert_eq!((other.running_changes(), other.rollout_changes()), before);
}

#[test]
fn listeners_and_host_addresses_are_limited_and_affect_no_plan() {
    let mut author = Reports::new(AUTHOR, 1);
    author.begin();
    let mut other = Reports::new(NodeId([2; 32]), 1);
    let send = |author: &Reports, other: &mut Reports| {
        let range = author.range(&AUTHOR, other.head(&AUTHOR), 10_000)?;
        assert_eq!(other.follow(&range), Followed::New);
        Some(range.items.iter().map(|item| item.kind).collect::<Vec<_>>())
    };
    author.report_host_addresses(Vec::new());
    assert_eq!(send(&author, &mut other), Some(vec![8]));
    assert_eq!(other.of(&AUTHOR).unwrap().host_addresses, Some(Vec::new()), "an empty list is still reported");
    let before = (other.running_changes(), other.rollout_changes());

    let many = (1_000..2_000).rev().map(|port| Listener { protocol: Protocol::Udp, port, families: Families::V6 });
    let [server, worker] = [1, 2].map(|number| TaskId([number; 16]));
    let listening = [(server, many.collect()), (worker, Listeners::default())].into();
    author.report_listening(&listening);
    author.report_host_addresses((0..99).map(|host| [192, 0, 2, host].into()).collect());
    assert_eq!(send(&author, &mut other), Some(vec![7, 7, 8]));

    let report = other.of(&AUTHOR).unwrap();
    let listeners = report.listening.get(&server).unwrap();
    assert_eq!(listeners.len(), LISTENERS_PER_TASK_MAX);
    assert_eq!(listeners.families(Protocol::Udp, 1_000), Families::V6);
    assert_eq!(listeners.families(Protocol::Tcp, 1_000), Families::NONE);
    assert_eq!(report.host_addresses.as_ref().unwrap().len(), HOST_ADDRESSES_MAX);

    author.report_listening(&listening);
    assert_eq!(send(&author, &mut other), None, "nothing has changed");
    author.report_listening(&[(worker, Listeners::default())].into());
    assert_eq!(send(&author, &mut other), Some(vec![7]));
    assert!(other.of(&AUTHOR).unwrap().listening.keys().eq([&worker]));
    assert_eq!((other.running_changes(), other.rollout_changes()), before);
}

/// A node can restart without its tasks before any peer notices. If its old report were confirmed, another node would
/// stop the replacement tasks.
#[test]
fn earlier_epoch_confirms_nothing() {
    let mut other = Reports::new(NodeId([2; 32]), 1);
    let mut first = Reports::new(AUTHOR, 1);
    first.begin();
    first.report_task(task(1, TaskState::Running));
    let early = first.range(&AUTHOR, other.head(&AUTHOR), 10_000).unwrap();
    assert_eq!(other.follow(&early), Followed::New);

    first.report_task(task(2, TaskState::Running));
    let late = first.range(&AUTHOR, other.head(&AUTHOR), 10_000).unwrap();
    other.mark_unconfirmed(AUTHOR, 2, true);
    other.confirm(&AUTHOR, early.upto);
    assert_eq!((other.follow(&late), other.is_confirmed(&AUTHOR)), (Followed::New, false));

    let mut second = Reports::new(AUTHOR, 2);
    second.begin();
    let current = second.range(&AUTHOR, other.head(&AUTHOR), 10_000).unwrap();
    assert_eq!((other.follow(&current), other.is_confirmed(&AUTHOR)), (Followed::New, true));
    assert!(other.of(&AUTHOR).unwrap().tasks.is_empty());
}
