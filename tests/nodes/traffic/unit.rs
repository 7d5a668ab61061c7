//! Tests the sampling and the contract themselves. These tests need no nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use libtest_mimic::Trial;

use crate::support::harness::named_by_function;
use crate::traffic::cases::{Case, DIMENSIONS, Filter};
use crate::traffic::contract::{Evidence, Reach, Task, Timeline, reach};
use crate::traffic::flows::{FIRST, flows};
use crate::traffic::protocol::{Answer, Attempt, End, Identity, Kind, Time};
use crate::traffic::sample::{Pair, pairs, rounds, sample};

const TESTS: &[(&str, fn())] = named_by_function![
    sample_covers_every_pair,
    rounds_contain_every_case_once,
    filter_selects_cases,
    refusal_needs_a_gap_and_a_wait,
    only_a_killed_task_may_lose_requests,
    udp_flow_moves_only_from_a_stopped_task,
    only_the_first_connections_to_a_task_may_be_relayed,
];

pub(crate) fn trials() -> Vec<Trial> {
    let trial = |&(name, test): &(&str, fn())| {
        Trial::test(name, move || {
            test();
            Ok(())
        })
    };
    TESTS.iter().map(trial).collect()
}

fn sample_covers_every_pair() {
    let covered = |cases: &[Case]| -> BTreeSet<Pair> { cases.iter().flat_map(|case| pairs(*case)).collect() };
    let reached =
        |cases: &[Case]| -> Vec<Case> { cases.iter().copied().filter(|case| reach(*case) == Reach::Task).collect() };
    let with_traffic = covered(&reached(&Case::all()));

    for seed in 0..4 {
        let sample = sample(seed);
        for (index, first_values) in DIMENSIONS.iter().enumerate() {
            for first in *first_values {
                for second in DIMENSIONS[index + 1..].concat() {
                    let has_both = |case: &Case| case.values().contains(first) && case.values().contains(&second);
                    assert!(sample.iter().any(has_both), "seed {seed} lacks {first} with {second}");
                }
            }
        }
        assert_eq!(covered(&reached(&sample)), with_traffic, "seed {seed}");
    }
    assert_eq!(sample(1), sample(1));
    assert_ne!(sample(1), sample(3));
}

fn rounds_contain_every_case_once() {
    let all = Case::all();
    let mut cases: Vec<Case> = rounds(&all).into_iter().flat_map(|(_, cases)| cases).collect();
    cases.sort_unstable();
    assert!(cases.into_iter().eq(all.into_iter().collect::<BTreeSet<Case>>()));
}

fn filter_selects_cases() {
    let all = Case::all();
    assert_eq!(matching(&all[77].to_string()), [all[77]]);
    assert_eq!(matching("crash,drain,host").len(), all.len() / 6 / 5);
    assert!(Filter::parse("crush").is_err());
}

fn matching(filter: &str) -> Vec<Case> {
    let filter = Filter::parse(filter).expect("the filter is valid");
    Case::all().into_iter().filter(|case| filter.matches(*case)).collect()
}

fn at(seconds: u64) -> Time {
    Duration::from_secs(seconds)
}

fn attempt(kind: Kind, started: u64, task: Option<&str>, end: Option<(u64, End)>) -> Attempt {
    let client = ([192, 0, 2, 1], 4000).into();
    let answer = |task: &str| Answer { task: task.to_owned(), version: 1, port: 80, client, is_stopping: false };
    Attempt {
        started: at(started),
        kind,
        address: None,
        answer: task.map(|task| (at(started), answer(task))),
        end: end.map(|(time, end)| (at(time), end)),
    }
}

fn task(id: &str, started: u64) -> Task {
    let identity =
        Identity { task: id.to_owned(), service: "web".to_owned(), slot: 1, node: FIRST, version: 1, target_port: 80 };
    Task { identity, started: at(started), stopping: None, exited: None }
}

/// Counts the violations of an outside client. The event lasts from 10 s to 30 s, and the task `new` starts at 20 s.
fn violations(event: &str, traffic: &str, attempts: &[Attempt]) -> usize {
    let case = matching(&format!("{event},{traffic},outside,ingress-port,ipv4-client,ipv4-server,one-replica"))[0];
    let old = match event {
        "scale-up" => task("old", 0),
        "crash" => Task { exited: Some(at(12)), ..task("old", 0) },
        _ => Task { stopping: Some(at(11)), exited: Some(at(12)), ..task("old", 0) },
    };

    let new = task("new", 20);
    let evidence = Evidence {
        flow: flows(case)[0],
        attempts: &attempts.iter().cloned().enumerate().collect::<BTreeMap<_, _>>(),
        tasks: vec![&old, &new],
        client_addresses: &BTreeSet::from([[192, 0, 2, 1].into()]),
        node_addresses: &BTreeSet::new(),
    };
    evidence.violations(Timeline { steady: at(5), event: at(10), recovered: at(30) }).len()
}

fn refusal_needs_a_gap_and_a_wait() {
    let refused = |started, ended| attempt(Kind::Request(0), started, None, Some((ended, End::Failed(String::new()))));
    let served = attempt(Kind::Request(0), 20, Some("new"), Some((20, End::Completed)));

    assert_eq!(violations("update-stop-first", "short-tcp", &[refused(12, 17), served.clone()]), 0);
    assert_eq!(violations("update-stop-first", "short-tcp", &[refused(13, 16), served.clone()]), 0);
    assert_eq!(violations("update-stop-first", "short-tcp", &[refused(12, 13), served.clone()]), 1);
    assert_eq!(violations("update-stop-first", "short-tcp", &[refused(19, 24), served.clone()]), 1);
    assert_eq!(violations("update-start-first", "short-tcp", &[refused(12, 17), served]), 1);
    assert_eq!(violations("crash", "short-tcp", &[refused(12, 12)]), 0);
    assert_eq!(violations("crash", "short-tcp", &[refused(31, 31)]), 1);
}

fn only_a_killed_task_may_lose_requests() {
    let reset = [attempt(Kind::Waiting, 1, Some("old"), Some((12, End::Failed(String::new()))))];
    assert_eq!(violations("crash", "long-tcp", &reset), 0);
    assert_eq!(violations("update-stop-first", "long-tcp", &reset), 1);
    assert_eq!(violations("crash", "long-tcp", &[attempt(Kind::Idle, 1, Some("old"), None)]), 1);
}

fn udp_flow_moves_only_from_a_stopped_task() {
    let answered = |time, task| attempt(Kind::Datagram(256), time, Some(task), Some((time, End::Completed)));
    let flow = |lost: u64| -> Vec<Attempt> {
        let lost = (0..lost).map(|number| attempt(Kind::Datagram(256), 11 + number, None, None));
        [answered(9, "old")].into_iter().chain(lost).chain([answered(21, "new")]).collect()
    };

    assert_eq!(violations("update-start-first", "small-udp", &flow(1)), 0);
    assert_eq!(violations("update-start-first", "small-udp", &flow(8)), 1);
    assert_eq!(violations("update-stop-first", "small-udp", &flow(8)), 0);
    assert_eq!(violations("scale-up", "small-udp", &flow(0)), 1);
}

fn only_the_first_connections_to_a_task_may_be_relayed() {
    let case = matching("drain,long-tcp,outside,ingress-port,ipv6-client,dual-stack-server,one-replica")[0];
    let new = task("new", 20);
    let judge = |opened, end: Option<(u64, End)>| {
        let kinds = [Kind::Busy, Kind::Idle, Kind::Waiting];
        let connections = kinds.map(|kind| attempt(kind, opened, Some("new"), end.clone()));
        let evidence = Evidence {
            flow: flows(case)[0],
            attempts: &connections.into_iter().enumerate().collect(),
            tasks: vec![&new],
            client_addresses: &BTreeSet::from([[0x2001, 0xdb8, 0, 0, 0, 0, 0, 1].into()]),
            node_addresses: &BTreeSet::from([[192, 0, 2, 1].into()]),
        };
        let timeline = Timeline { steady: at(5), event: at(10), recovered: at(30) };
        (evidence.check_steady(at(30), at(31)).is_ok(), evidence.violations(timeline).len())
    };

    assert!(judge(20, None).0);
    assert!(!judge(23, None).0);
    assert_eq!(judge(20, Some((40, End::Completed))).1, 0);
    assert_eq!(judge(20, Some((40, End::Failed(String::new())))).1, 3, "a relayed connection must not be reset");
}
