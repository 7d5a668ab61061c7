//! Compares the forecast of a failure in a nearly full cluster with the result of starts in a random order.

use super::*;

const CPUS_PER_NODE: u64 = 8;
const RESERVED_MILLI_CPUS: [u64; 5] = [100, 250, 500, 1_000, 2_000];

struct Random(u64);

impl Random {
    fn below(&mut self, limit: usize) -> usize {
        self.0 += 1;
        (mix(self.0) % limit as u64) as usize
    }
}

/// Returns a cluster of 3 to 10 nodes whose services reserve nearly `percent` of the CPUs that one failure leaves.
fn cluster(random: &mut Random, percent: u64) -> Inputs {
    let nodes = 3 + random.below(8) as u16;
    let mut free = u64::from(nodes - 1) * CPUS_PER_NODE * 1_000 * percent / 100;

    let mut services = Vec::new();
    for number in 0..100 {
        let replicas = 1 + random.below(6) as u32;
        let milli_cpus = RESERVED_MILLI_CPUS[random.below(RESERVED_MILLI_CPUS.len())];
        if let Some(rest) = free.checked_sub(milli_cpus * u64::from(replicas)) {
            free = rest;
            let reserved = Amounts { nano_cpus: milli_cpus * 1_000_000, memory_bytes: 0 };
            services.push(ServiceInput { reserved, ..service(number, replicas) });
        }
    }

    let first = random.below(60_000) as u16;
    let nodes = (first..first + nodes).map(|number| node(number, CPUS_PER_NODE, &[])).collect();
    let mut inputs = settled(&with_kept_slots(Inputs::new(services, nodes)));
    inputs.stability.values_mut().for_each(|stability| *stability = Stability::Settled);
    inputs
}

/// Starts one random slot after another on the node to which it is assigned at that moment.
fn outcome(inputs: &Inputs, random: &mut Random) -> Assignments {
    let mut tasks: BTreeMap<Slot, NodeId> = inputs.locations.iter().map(|task| (task.slot, task.node)).collect();
    for _ in 0..1_000 {
        let assignments = Placement::of(running(inputs, tasks.clone())).assignments();
        let moving: Vec<_> = assignments.iter().filter(|(slot, node)| tasks.get(slot) != Some(node)).collect();
        if moving.is_empty() {
            return assignments;
        }

        let (slot, node) = moving[random.below(moving.len())];
        tasks.insert(slot, node);
    }
    panic!("the slots never stop moving");
}

struct Trial {
    is_approximate: bool,
    begins_recovery: bool,
    is_wrong: bool,
}

/// Fails one node of a random cluster. The starts that follow are not fixed by a recovery.
fn trial(percent: u64, seed: u64, is_paused: bool) -> Trial {
    let mut random = Random(seed << 32);
    let mut inputs = cluster(&mut random, percent);
    let lost = random.below(inputs.nodes.len());
    if is_paused {
        pause(&mut inputs, lost);
    }
    let forecast = Forecast::of(inputs.clone(), &[Change::Fail(inputs.nodes[lost].id)]);

    let rest = Inputs { has_down_members: true, ..without(&inputs, lost) };
    let is_wrong = outcome(&rest, &mut random) != forecast.after.assignments();
    let begins_recovery = crate::plan::recovery::depends_on_start_order(&Placement::of(rest));
    Trial { is_approximate: forecast.is_approximate(), begins_recovery, is_wrong }
}

#[test]
fn wrong_forecasts_are_marked_approximate() {
    for seed in 0..300 {
        let Trial { is_approximate, is_wrong, .. } = trial(100, seed, true);
        assert!(is_approximate || !is_wrong, "seed {seed}");
    }
}

#[test]
fn order_of_starts_matters_only_if_a_recovery_would_begin() {
    for seed in 0..300 {
        let Trial { begins_recovery, is_wrong, .. } = trial(95, seed, false);
        assert!(begins_recovery || !is_wrong, "seed {seed}");
    }
}
