//! Tests of the plan, and the fixtures that they share with the tests of the agent.

extern crate std;

use alloc::string::ToString;
use core::time::Duration;
use std::format;

use proptest::prelude::*;

use super::*;
use crate::address::Addresses;
use crate::clock::Instant;
use crate::config::MembershipConfig;
use crate::crdt::Actor;
use crate::id::{ServiceId, TaskId};
use crate::intent::model::node::{Availability, NodeIntent, NodeSpec};
use crate::intent::model::service::{ImageRef, Service, ServiceSpec, TaskSpec};
use crate::membership::member::{Member, MemberState, NodeMeta, Role};
use crate::name::Name;
use crate::plan::placement::Obstacles;
use crate::reports::Head;
use crate::reports::attempts::Attempts;
use crate::reports::task::{TaskReport, TaskState};
use crate::seed::Stream;
use crate::signer::HashSigner;
use crate::wire::extension::FORMAT_OLDEST;

pub(crate) const SHOAL: [u8; 32] = [9; 32];

pub(crate) fn id(number: u8) -> NodeId {
    NodeId([number; 32])
}

pub(crate) fn member(number: u8, state: MemberState) -> Member {
    let name = Name::new(&format!("n{number}")).expect("a valid name");
    let meta = NodeMeta {
        tunnel: ([10, 0, 1, number], 7946).into(),
        os: "linux".into(),
        architecture: "amd64".into(),
        nano_cpus: 1,
        memory_bytes: 1,
        ..NodeMeta::new(name, ([10, 0, 0, number], 7946).into(), Role::Manager)
    };
    Member { id: id(number), incarnation: 1, state, meta: meta.into() }
}

/// Creates the membership of node 0, which has this metadata and knows no other member.
pub(crate) fn own_membership(meta: NodeMeta) -> Membership {
    let random = Stream::new(&[0; 32], "membership");
    Membership::new(id(0), meta, 1, Vec::new(), MembershipConfig::default(), random, Instant::default())
}

/// Creates the membership of node 0 with these other members.
pub(crate) fn membership(others: &[(u8, MemberState)]) -> Membership {
    let meta = Arc::unwrap_or_clone(member(0, MemberState::Alive).meta);
    let mut membership = own_membership(NodeMeta { counts: true, ..meta });
    for (number, state) in others {
        membership.restore(member(*number, *state));
    }
    membership
}

pub(crate) fn service(number: u8, name: &str, replicas: u32, revision: u64) -> Service {
    let image = ImageRef { reference: "web".into(), digest: None };
    let spec = ServiceSpec::new(Name::new(name).expect("a valid name"), replicas, TaskSpec::new(image));
    Service {
        id: ServiceId([number; 16]),
        version: revision,
        index: 0,
        revision,
        created_ms: 0,
        updated_ms: 0,
        author: id(0),
        rollout: None,
        history: Vec::new(),
        ports_ms: BTreeMap::new(),
        contents: BTreeMap::new(),
        scheduled: None,
        users: Default::default(),
        https_ms: Default::default(),
        reserved_before: None,
        kept_secrets: Default::default(),
        keeps_restrictions: None,
        changes: Default::default(),
        spec,
    }
}

/// Creates intent with these services. Each entry of `blocks` is a node number and the block that the node claims.
pub(crate) fn intent(services: &[Service], blocks: &[(u8, u16)]) -> Intent {
    let mut intent = Intent::new(Actor { node: id(99), epoch: 1 }, HashSigner::manager());
    intent.raise_format(1, FORMAT);
    for service in services {
        intent.write_service(1, service);
    }

    let mut authors: BTreeMap<u8, Intent> = BTreeMap::new();
    for (number, block) in blocks {
        let author = authors
            .entry(*number)
            .or_insert_with(|| Intent::new(Actor { node: id(*number), epoch: 1 }, HashSigner::manager()));
        intent.learn(author.claim_block(1, *block));
    }
    intent
}

/// Adds a report with these tasks from node `number`.
pub(crate) fn report(reports: &mut Reports, number: u8, epoch: u64, tasks: impl IntoIterator<Item = TaskReport>) {
    report_past(reports, number, epoch, tasks, None);
}

/// Like [`report`], but also reports the attempts of slot 1, revision 1 of service 1.
pub(crate) fn report_past(
    reports: &mut Reports,
    number: u8,
    epoch: u64,
    tasks: impl IntoIterator<Item = TaskReport>,
    past: Option<Attempts>,
) {
    let mut theirs = Reports::new(id(number), epoch);
    theirs.begin();
    for task in tasks {
        theirs.report_task(task);
    }
    if past.is_some() {
        theirs.report_attempts((ServiceId([1; 16]), 1, 1), past.as_ref());
    }

    let range = theirs.range(&id(number), Head::default(), usize::MAX).expect("the report has changes");
    reports.follow(&range);
}

pub(crate) fn task(number: u8, service: u8, slot: u32, state: TaskState, addresses: Addresses) -> TaskReport {
    TaskReport {
        id: TaskId([number; 16]),
        service: ServiceId([service; 16]),
        slot,
        revision: 1,
        addresses,
        state,
        stable: None,
        proven: None,
        held: false,
        since_ms: 0,
        error: "".into(),
        exit_code: None,
        origin: None,
        reported_end: None,
        is_stand_in: false,
        stop_reason: None,
    }
}

fn host(node: u8, number: u16, host: u8) -> Addresses {
    Block::derive(&SHOAL, &id(node), Some(number)).host(host)
}

#[test]
fn names_list_running_tasks_by_slot() {
    let membership = membership(&[(1, MemberState::Alive), (2, MemberState::Down), (3, MemberState::Left)]);
    let intent = intent(&[service(1, "Web", 4, 1), service(2, "db", 1, 1)], &[(0, 10), (1, 11), (2, 12)]);

    let mut reports = Reports::new(id(9), 1);
    let own = [
        task(1, 1, 2, TaskState::Running, host(0, 10, 2)),
        task(2, 1, 3, TaskState::Stopping, host(0, 10, 3)),
        task(3, 1, 5, TaskState::Running, host(0, 10, 4)),
        task(4, 1, 0, TaskState::Running, host(0, 10, 5)),
        task(5, 7, 1, TaskState::Running, host(0, 10, 6)),
        task(6, 2, 1, TaskState::Failed, host(0, 10, 7)),
    ];
    report(&mut reports, 0, 1, own);

    let theirs = [
        task(11, 1, 1, TaskState::Running, host(1, 11, 2)),
        task(12, 1, 4, TaskState::Running, host(1, 11, 3)),
        task(13, 1, 3, TaskState::Running, host(0, 10, 9)),
    ];
    report(&mut reports, 1, 1, theirs);
    report(&mut reports, 2, 1, [task(21, 1, 3, TaskState::Running, host(2, 12, 2))]);

    let plan = plan(&SHOAL, &intent, &membership, &reports);
    let web = [host(1, 11, 2), host(0, 10, 2), host(1, 11, 3)].to_vec();
    assert_eq!(plan.names.services, BTreeMap::from([("web".to_string(), web), ("db".to_string(), Vec::new())]));
    assert!(plan.assignments.iter().all(|(_, node)| [id(0), id(1)].contains(&node)));
    assert_eq!(plan.assignments.len(), 5);
}

#[test]
fn assigned_node_displaces_others_in_dns() {
    let mut members = membership(&[(1, MemberState::Alive), (2, MemberState::Alive)]);
    let intent = intent(&[service(1, "web", 6, 1)], &[(0, 10), (1, 11), (2, 12)]);
    let assignments = plan(&SHOAL, &intent, &members, &Reports::new(id(9), 1)).assignments;
    let slots = |node: u8| assignments.of(&id(node)).map(|(_, slot)| slot as u8).collect::<Vec<u8>>();
    let honest =
        |node: u8, slot: u8| task(slot, 1, slot.into(), TaskState::Running, host(node, 10 + u16::from(node), slot + 1));

    let mut reports = Reports::new(id(9), 1);
    report(&mut reports, 0, 1, slots(0).into_iter().map(|slot| honest(0, slot)));

    // Node 2 falsely reports many tasks in every slot, some with the ids of other nodes' tasks.
    let lies = (1..=6).flat_map(|slot| (0..9).map(move |more| (slot, slot + 10 * more)));
    let lies = lies.map(|(slot, number)| task(number, 1, slot.into(), TaskState::Running, host(2, 12, number + 1)));
    report(&mut reports, 2, 1, lies);

    let answers = |intent: &Intent, members: &Membership, reports: &Reports| {
        let names = plan(&SHOAL, intent, members, reports).names;
        let of = |node: u8| Block::derive(&SHOAL, &id(node), Some(10 + u16::from(node)));
        [0, 1, 2].map(|node| names.services["web"].iter().filter(|at| of(node).contains(at.v6.into())).count())
    };

    let [own, late, liar] = [0, 1, 2].map(|node| slots(node).len());
    // Node 1 has reported nothing yet, so its slots may still be moving away from node 2.
    assert_eq!(answers(&intent, &members, &reports), [own, 0, 2 * (liar + late)], "the slots stay on node 2");

    report(&mut reports, 1, 1, slots(1).into_iter().map(|slot| honest(1, slot)));
    assert_eq!(answers(&intent, &members, &reports), [own, late, 2 * liar]);

    // Node 1 restarts and has not reported its tasks yet.
    let mut restarted = member(1, MemberState::Alive);
    restarted.incarnation = 2;
    Arc::make_mut(&mut restarted.meta).epoch = 2;
    members.restore(restarted);
    assert_eq!(answers(&intent, &members, &reports)[0], own);
    assert!(answers(&intent, &members, &reports)[2] > 2 * liar);
}

#[test]
fn routes_list_peers_that_are_up() {
    let membership = membership(&[(1, MemberState::Alive), (2, MemberState::Down)]);
    let intent = intent(&[], &[(0, 10), (1, 20), (1, 12)]);
    let plan = plan(&SHOAL, &intent, &membership, &Reports::new(id(0), 1));
    let routes = routes(&id(0), &plan, &membership);

    assert_eq!(routes.own, Block::derive(&SHOAL, &id(0), Some(10)));
    assert_eq!(routes.peers.keys().copied().collect::<Vec<_>>(), [id(1)]);
    let peer = routes.peers[&id(1)];
    assert_eq!(peer.endpoint, ([10, 0, 1, 1], 7946).into());
    assert_eq!(peer.block, Block::derive(&SHOAL, &id(1), Some(12)), "a node uses the lower of its two blocks");
}

#[test]
fn suspects_keep_their_slots_and_names() {
    let services = [service(1, "web", 4, 1)];
    let intent = intent(&services, &[(0, 10), (1, 11)]);
    let alive = membership(&[(1, MemberState::Alive)]);
    let mut suspect = alive.clone();
    suspect.peer_lost(Instant::default(), id(1));
    suspect.timeout(Instant::default() + Duration::from_millis(400));
    assert_eq!(suspect.members()[&id(1)].state, MemberState::Suspect);

    let mut reports = Reports::new(id(0), 1);
    report(&mut reports, 1, 1, [task(11, 1, 1, TaskState::Running, host(1, 11, 2))]);

    let plans = [&alive, &suspect].map(|membership| plan(&SHOAL, &intent, membership, &reports));
    assert_eq!(plans[0], plans[1]);
}

/// Returns the pinned slots of a service with four slots and these labels. `idle` sets the availability of one node.
fn pinned(labels: &[(&str, &str)], tasks: &[(u8, TaskReport)], idle: Option<(u8, Availability)>) -> Vec<(u32, NodeId)> {
    let mut service = service(1, "web", 4, 1);
    service.spec.labels.extend(labels.iter().map(|(key, value)| (key.to_string(), value.to_string())));
    let mut intent = intent(&[service], &[]);
    if let Some((node, availability)) = idle {
        let spec = NodeSpec { availability, ..NodeSpec::default() };
        intent.write_node(1, &NodeIntent { node: id(node), version: 1, index: 0, spec, removed: false });
    }

    let members = membership(&[(1, MemberState::Alive), (2, MemberState::Alive), (3, MemberState::Down)]);
    let mut reports = Reports::new(id(0), 1);
    for node in 1..4 {
        report(&mut reports, node, 1, tasks.iter().filter(|(of, _)| *of == node).map(|(_, task)| task.clone()));
    }

    let nodes = inputs::nodes(&[], &intent, &members);
    let services = inputs::services(&intent, Plugins::new(&members, &reports));
    let pinned = inputs::pinned(&intent, &members, &reports, &Affinities::of(&intent), &services, &nodes, None).pinned;
    pinned.into_iter().map(|((_, slot), node)| (slot, node)).collect()
}

#[test]
fn rebalance_off_pins_running_slots() {
    let run = |node: u8, number: u8, slot: u32, state: TaskState, since_ms: u64, held: bool| {
        (node, TaskReport { since_ms, held, ..task(number, 1, slot, state, host(node, 11, number)) })
    };
    let tasks = [
        run(1, 10, 1, TaskState::Running, 50, false),
        // The task that has been running longest wins, and a running task wins over a starting task.
        run(2, 20, 1, TaskState::Running, 40, false),
        run(1, 11, 2, TaskState::Starting, 10, false),
        run(2, 21, 2, TaskState::Running, 60, false),
        // The failed task will be restarted on its node. The task that was shut down has moved away.
        run(2, 22, 3, TaskState::Failed, 70, true),
        run(1, 12, 3, TaskState::Shutdown, 20, false),
        // Node 3 is down.
        run(3, 30, 4, TaskState::Running, 10, false),
        // Slot 5 does not exist.
        run(1, 13, 5, TaskState::Running, 10, false),
    ];

    let off = [("shoal.rebalance", "off")];
    assert_eq!(pinned(&off, &tasks, None), [(1, id(2)), (2, id(2)), (3, id(2))]);
    assert_eq!(pinned(&[("shoal.rebalance", "on")], &tasks, None), []);
    assert_eq!(pinned(&[], &tasks, None), []);
    assert_eq!(pinned(&off, &tasks, Some((2, Availability::Drain))), [(1, id(1)), (2, id(1))]);
    // A paused node keeps its running tasks regardless of the label, but it does not restart failed tasks.
    assert_eq!(pinned(&[], &tasks, Some((2, Availability::Pause))), [(1, id(2)), (2, id(2))]);
    assert_eq!(pinned(&off, &tasks, Some((2, Availability::Pause))), [(1, id(2)), (2, id(2))]);
}

proptest! {
    /// A plan does not depend on the order in which state arrived, or on whether it was computed from scratch or from
    /// an earlier plan. Different assignments give different digests.
    #[test]
    fn equal_state_gives_equal_plans(
        replicas in prop::collection::vec(0..5_u32, 0..4),
        states in prop::collection::vec(0..8_u8, 0..6),
        swap in any::<bool>(),
    ) {
        let services: Vec<Service> = replicas.iter().enumerate()
            .map(|(number, replicas)| service(number as u8, &format!("s{number}"), *replicas, 1)).collect();
        let members = membership(&[(1, MemberState::Alive), (2, MemberState::Alive)]);
        let tasks: Vec<TaskReport> = states.iter().enumerate().map(|(number, state)| {
            let states = [TaskState::Accepted, TaskState::Preparing, TaskState::Starting, TaskState::Running,
                TaskState::Stopping, TaskState::Complete, TaskState::Failed, TaskState::Shutdown];
            task(number as u8, (number % 3) as u8, 1 + (number as u32 % 2), states[usize::from(*state)], host(1, 11, 2 + number as u8))
        }).collect();

        let compute = |backwards: bool| {
            let mut services = services.clone();
            let mut tasks = tasks.clone();
            if backwards {
                services.reverse();
                tasks.reverse();
            }

            let mut reports = Reports::new(id(0), 1);
            report(&mut reports, 1, 1, tasks);
            let intent = self::intent(&services, &[(1, 11)]);

            if backwards {
                // Start from the plan of a different state: half the services, fewer nodes and no reports.
                let fewer = self::intent(&services[..services.len() / 2], &[(1, 12)]);
                let before = plan(&SHOAL, &fewer, &membership(&[(1, MemberState::Down)]), &Reports::new(id(0), 1));
                let mut unheard = follow(before, &SHOAL, &intent, &members, &Reports::new(id(0), 1));
                let touched = reports.take_touched();
                if follow_locations(&mut unheard, &SHOAL, &intent, &members, &reports) {
                    return unheard;
                }
                return follow_reports(unheard, &intent, &members, &reports, &touched.answers);
            }
            plan(&SHOAL, &intent, &members, &reports)
        };

        let one = compute(false);
        let other = compute(swap);
        prop_assert_eq!(&one, &other);
        if !one.assignments.is_empty() {
            let elsewhere: Assignments = one.assignments.iter().map(|(slot, _)| (slot, id(77))).collect();
            prop_assert_ne!(digest(&digest_placed(FORMAT, &elsewhere.digest(), &one.block_sum), &one.names), one.digest);
        }
    }
}

#[test]
fn addresses_limit_the_tasks_per_node() {
    let members = membership(&[(1, MemberState::Alive), (2, MemberState::Alive)]);
    let loads = |replicas: u32| {
        let intent = intent(&[service(1, "web", replicas, 1)], &[]);
        let plan = plan(&SHOAL, &intent, &members, &Reports::new(id(9), 1));
        let why = Obstacles::of(plan.inputs(), &plan.assignments, &ServiceId([1; 16])).expect("the service exists");
        ([0, 1, 2].map(|node| plan.assignments.of(&id(node)).count()), why.to_string())
    };

    let hosts = crate::address::TASK_HOSTS_COUNT;
    let (even, _) = loads(745);
    assert_eq!(even.iter().sum::<usize>(), 745);
    assert!(even.iter().all(|load| *load < hosts), "{even:?}: each node needs a spare address for a replacement task");

    let (full, why) = loads(800);
    assert_eq!(full, [crate::limits::PLACED_PER_NODE_MAX; 3]);
    assert_eq!(why, "no suitable node (no address for another task on 3 nodes)");
}

#[test]
fn node_with_older_format_acts_as_paused() {
    let mut members = membership(&[(1, MemberState::Alive)]);
    let mut behind = member(2, MemberState::Alive);
    Arc::make_mut(&mut behind.meta).wire_version = FORMAT_OLDEST;
    members.restore(behind);
    let mut intent = Intent::new(Actor { node: id(99), epoch: 1 }, HashSigner::manager());
    intent.write_service(1, &service(1, "web", 6, 1));

    let mut reports = Reports::new(id(9), 1);
    let addresses = Addresses { v4: None, v6: core::net::Ipv6Addr::LOCALHOST };
    report(&mut reports, 2, 1, [task(1, 1, 1, TaskState::Running, addresses)]);

    let of = |intent: &Intent| plan(&SHOAL, intent, &members, &reports);
    assert_eq!((of(&intent).version, of(&intent).assignments.of(&id(2)).count()), (FORMAT_OLDEST, 2));

    intent.raise_format(1, FORMAT);
    let behind: Vec<_> = of(&intent).assignments.of(&id(2)).collect();
    assert_eq!((of(&intent).version, behind), (FORMAT, Vec::from([(ServiceId([1; 16]), 1)])));

    intent.raise_format(2, FORMAT + 1);
    assert_eq!(of(&intent).version, FORMAT, "the version is capped at the newest format of this release");
}
