//! Compares the forecast of a failure or a drain with its result, in clusters that are nearly full.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::support::{World, node_id, spec};
use shoal_cluster::intent::model::node::{Availability, NodeSpec};
use shoal_cluster::intent::model::verbatim::HEARTBEAT;
use shoal_cluster::plan::forecast::{Change, Forecast};
use shoal_cluster::plan::placement::Inputs;
use shoal_cluster::seed::Stream;
use shoal_cluster::{Command, Config, NodeId, ServiceId, TaskId};

const MILLI_CPUS_PER_NODE: u64 = 2_000;
const RESERVED_MILLI_CPUS: [u64; 4] = [100, 250, 400, 700];

fn tune(config: &mut Config) {
    config.rebalance_delay = Duration::from_secs(1);
}

/// Returns 3 to 5 nodes whose services reserve nearly `percent` of the CPUs that one failure leaves. In every third
/// cluster, some services are pinned.
fn cluster(seed: u64, percent: u64) -> World {
    let mut random = Stream::new(&[0; 32], &seed.to_string());
    let nodes = 3 + random.below(3);
    let mut world = World::tuned(nodes as usize, tune);
    world.run_until("all agree", World::agreed);

    let mut free = (nodes - 1) * MILLI_CPUS_PER_NODE * percent / 100;
    for number in 0..40 {
        let replicas = 1 + random.below(4);
        let milli_cpus = RESERVED_MILLI_CPUS[random.below(4) as usize];
        let Some(rest) = free.checked_sub(milli_cpus * replicas) else { continue };
        free = rest;

        let mut spec = spec(&format!("s{number}"), replicas as u32);
        spec.reserved.nano_cpus = milli_cpus * 1_000_000;
        if seed.is_multiple_of(3) && random.below(3) == 0 {
            spec.labels.insert("shoal.rebalance".to_owned(), "off".to_owned());
        }
        world.apply(0, Command::CreateService(spec)).unwrap();
    }
    world.run(Duration::from_secs(20));
    world
}

fn tasks(world: &World) -> BTreeMap<TaskId, ((ServiceId, u32), NodeId)> {
    let orders = world.nodes.iter().flat_map(|node| node.containers.values().map(|order| (order, node.id)));
    orders.map(|(order, node)| (order.id, ((order.service, order.slot), node))).collect()
}

fn power_off(world: &mut World, node: usize) {
    world.crash(node);
    world.nodes[node].containers.clear();
}

struct Trial {
    had_recovery: bool,
    is_approximate: bool,
    /// Whether a task is not where the forecast has put it, or a task that should stay was replaced.
    is_wrong: bool,
}

/// Takes node 1 away, by a drain for every fourth seed and by a failure otherwise.
fn trial(seed: u64, percent: u64) -> Trial {
    let mut world = cluster(seed, percent);
    let inputs = Inputs::clone(world.core(0).plan().inputs());
    let before = tasks(&world);

    let change = if seed.is_multiple_of(4) {
        let spec = NodeSpec { availability: Availability::Drain, ..NodeSpec::default() };
        world.apply(0, Command::UpdateNode { node: node_id(1), version: 0, spec }).unwrap();
        Change::Drain(node_id(1))
    } else {
        power_off(&mut world, 1);
        Change::Fail(node_id(1))
    };

    let mut had_recovery = false;
    for _ in 0..15 {
        world.run(Duration::from_secs(1));
        had_recovery |= world.core(0).plan().is_recovering();
    }
    world.run_until("the recovery has ended", |world| !world.core(0).plan().is_recovering());
    world.run(Duration::from_secs(5));

    let forecast = Forecast::of(inputs, &[change]);
    let expected: BTreeSet<_> = forecast.after.assignments().iter().collect();
    let after = tasks(&world);
    let actual: BTreeSet<_> = after.values().copied().filter(|(_, node)| *node != node_id(1)).collect();
    let replaces_bystander = before.iter().any(|(id, place)| expected.contains(place) && !after.contains_key(id));

    Trial {
        had_recovery,
        is_approximate: forecast.is_approximate(),
        is_wrong: actual != expected || replaces_bystander,
    }
}

/// Returns a cluster in which node 1 has just failed and a recovery has begun.
fn recovering() -> World {
    let mut world = cluster(1, 120);
    power_off(&mut world, 1);
    world.run_until("a recovery has begun", |world| world.core(0).plan().is_recovering());
    world
}

#[test]
fn loss_of_a_node_matches_its_forecast() {
    let mut recoveries = 0;
    for seed in (0..8).chain([128, 132, 158]) {
        let Trial { had_recovery, is_approximate, is_wrong } = trial(seed, 100);
        assert!(!is_approximate && !is_wrong, "seed {seed}: approximate {is_approximate}, wrong {is_wrong}");
        recoveries += usize::from(had_recovery);
    }
    assert!(recoveries > 0, "no cluster needs a recovery");
}

#[test]
fn overcommitted_node_makes_the_forecast_approximate() {
    let mut world = cluster(1, 100);
    let is_approximate = |world: &World| {
        Forecast::of(Inputs::clone(world.core(0).plan().inputs()), &[Change::Fail(node_id(1))]).is_approximate()
    };
    assert!(!is_approximate(&world));

    let (slot, _) = tasks(&world).into_values().find(|(_, node)| *node == node_id(0)).unwrap();
    let mut service = world.core(0).intent().service(&slot.0).unwrap().clone();
    service.spec.reserved.nano_cpus *= 1_000;
    world.apply(0, Command::UpdateService { id: service.id, version: service.index, spec: service.spec }).unwrap();
    world.run(Duration::from_secs(20));
    assert!(is_approximate(&world));
}

#[test]
fn other_changes_end_the_recovery() {
    let changes: [fn(&mut World); 3] = [
        |world| assert!(world.apply(0, Command::CreateService(spec("new", 1))).is_ok()),
        |world| world.start(1),
        |world| {
            world.crash(0);
            world.start(0);
        },
    ];

    for change in changes {
        let mut world = recovering();
        change(&mut world);
        world.run(Duration::from_millis(1_500));
        assert!(!world.core(0).plan().is_recovering());
        world.run_until("all agree", World::agreed);
    }
}

#[test]
fn recovery_ends_at_its_deadline_if_a_slot_does_not_start() {
    let mut world = cluster(1, 120);
    let verbatim = [(HEARTBEAT.to_owned(), Duration::from_mins(5).as_nanos().to_string())].into();
    world.apply(0, Command::UpdateSettings { version: 1, verbatim }).unwrap();
    world.run(Duration::from_secs(5));
    power_off(&mut world, 1);

    world.run(Duration::from_secs(50));
    assert!(world.core(0).plan().is_recovering());
    world.run(Duration::from_secs(30));
    assert!(!world.core(0).plan().is_recovering());
}

#[test]
#[ignore = "prints figures for the documentation"]
fn figures_of_forecasts() {
    for percent in [70, 85, 100, 120] {
        let trials: Vec<Trial> = (0..300).map(|seed| trial(seed, percent)).collect();
        let marked = trials.iter().filter(|trial| trial.is_approximate).count();
        let wrong = trials.iter().filter(|trial| trial.is_wrong).count();
        let unmarked: Vec<_> = (0..300).filter(|at| trials[*at].is_wrong && !trials[*at].is_approximate).collect();
        eprintln!("{percent} %: {marked} approximate, {wrong} wrong, unmarked {unmarked:?}");
    }
}
