//! Generates the steps of the fault phase from a seed.

mod draft;
mod outages;

use crate::options::{Fault, Options};
use crate::step::{Step, Timed};
use crate::workload::objects::OBJECTS;
use crate::workload::volumes::VOLUMES;
use crate::workload::{SHARED_OF, UPDATES, trust};

/// How many times per second an operator may send a command.
const COMMANDS: u64 = 4;
/// The number of nodes with slow read-modify-write clients.
const EDITORS: usize = 3;
/// The longest time that a node is down or away. The heal brings it back in any case.
const DOWN_MS_MAX: u64 = 20_000;
/// The factor by which some worlds extend that time.
const LONGER: u64 = 4;
/// The largest difference between wall clocks that do not jump. It is too small to trigger a warning.
const STEP_MS_MAX: u64 = 20_000;
/// The largest jump of a wall clock in either direction: 400 days.
const JUMP_MS_MAX: u64 = 400 * 86_400_000;
/// The largest clock drift, in parts per million. It is far worse than any working clock.
const DRIFT_PPM_MAX: u64 = 20_000;

/// Generates the steps for these options, ordered by time.
pub fn draw(options: &Options) -> Vec<Timed> {
    let lasting = options.stream("joins").below(3) == 0;
    let mut steps = draft::faults(options, lasting);
    commands(options, &mut steps);
    edits(options, &mut steps);
    wants(options, &mut steps);
    objects(options, &mut steps);

    if options.has(Fault::NewAddress) {
        addresses(options, &mut steps);
    }
    if options.has(Fault::Removal) {
        removed_nodes(options, &mut steps);
    }
    if options.changes_trust() {
        trust::draw(options, &mut steps);
    }
    if options.outages {
        outages::draw(options, &mut steps);
    }
    if options.volumes {
        releases(options, &mut steps);
    }
    if options.has(Fault::OneWay) && options.nodes >= 3 && !lasting {
        removal(options, &mut steps);
    }
    if options.has(Fault::MixedVersions) {
        binaries(options, &mut steps);
    }

    steps.sort_by_key(|timed| timed.at_ms);
    steps
}

/// Upgrades nodes in random order. In half of the worlds nodes are also downgraded again. In those worlds one node
/// keeps the released core throughout, so that the cluster stays on the released format.
fn binaries(options: &Options, steps: &mut Vec<Timed>) {
    let mut random = options.stream("binaries");
    let kept = (0..options.nodes).find(|node| options.is_released(*node)).filter(|_| random.below(2) == 0);
    for node in (0..options.nodes).filter(|node| kept != Some(*node)) {
        let mut released = options.is_released(node);
        let mut times = [(); 3].map(|()| random.below(options.safety_s.max(1) * 1_000));
        times.sort_unstable();
        let count = random.below(4) as usize;
        let most = if kept.is_some() { 3 } else { usize::from(released) };
        for at_ms in times.into_iter().take(count.min(most)) {
            released = !released;
            steps.push(Timed { at_ms, step: Step::Install { node, released } });
        }
    }
}

fn commands(options: &Options, steps: &mut Vec<Timed>) {
    let mut random = options.stream("operators");
    for quarter in 1..=options.safety_s * COMMANDS {
        if random.below(100) < options.commands_percent {
            let service = random.below(options.services.max(1));
            let step = Step::Write { service, node: random.below(1 << 32) as usize, roll: random.next() >> 1 };
            steps.push(Timed { at_ms: quarter * 1_000 / COMMANDS, step });
        }
        if random.below(1_000) < 3 {
            let node = random.below(options.nodes as u64) as usize;
            let back_ms = 2_000 + random.below(DOWN_MS_MAX);
            steps.push(Timed { at_ms: quarter * 1_000 / COMMANDS, step: Step::Leave { node, back_ms } });
        }
    }
}

/// In a third of the worlds, some clients write a service long after they have read it.
fn edits(options: &Options, steps: &mut Vec<Timed>) {
    let mut random = options.stream("clients");
    if random.below(3) > 0 {
        return;
    }

    let nodes = random.choose(&(0..options.nodes).collect::<Vec<_>>(), EDITORS);
    for second in 1..options.safety_s {
        let node = nodes[random.below(nodes.len() as u64) as usize];
        let service = random.below(options.services.max(1));
        let roll = random.next() >> 1;
        if random.below(50) < options.commands_percent {
            steps.push(Timed { at_ms: second * 1_000 + 400, step: Step::Edit { service, node, roll } });
        }
    }
}

/// Updates node specs, less often than services.
fn wants(options: &Options, steps: &mut Vec<Timed>) {
    let mut random = options.stream("operators of nodes");
    for second in 1..options.safety_s {
        let node = random.below(options.nodes as u64) as usize;
        let at = random.below(options.nodes as u64) as usize;
        let roll = random.next() >> 1;
        if random.below(400) < options.commands_percent {
            steps.push(Timed { at_ms: second * 1_000 + 100, step: Step::Want { node, at, roll } });
        }
    }
}

/// Creates and removes networks, secrets and configs frequently.
fn objects(options: &Options, steps: &mut Vec<Timed>) {
    let mut random = options.stream("operators of objects");
    for half in 1..2 * options.safety_s {
        let object = random.below(OBJECTS);
        let node = random.below(options.nodes as u64) as usize;
        let roll = random.next() >> 1;
        if random.below(200) < options.commands_percent {
            steps.push(Timed { at_ms: half * 500 + 50, step: Step::Object { object, node, roll } });
        }
    }
}

fn addresses(options: &Options, steps: &mut Vec<Timed>) {
    let mut random = options.stream("addresses");
    for second in 0..options.safety_s {
        let node = random.below(options.nodes as u64) as usize;
        let down_ms = 200 + random.below(DOWN_MS_MAX);
        if random.below(100) < 5 {
            steps.push(Timed { at_ms: second * 1_000, step: Step::Readdress { node, down_ms } });
        }
    }
}

fn removed_nodes(options: &Options, steps: &mut Vec<Timed>) {
    let mut random = options.stream("removed nodes");
    for second in 0..options.safety_s {
        let node = random.below(options.nodes as u64) as usize;
        let at = random.below(options.nodes as u64) as usize;
        let back_ms = 200 + random.below(DOWN_MS_MAX);
        if random.below(100) < 5 {
            steps.push(Timed { at_ms: second * 1_000 + 300, step: Step::Remove { node, at, back_ms } });
        }
    }
}

/// Occasionally tries to release a volume. Most attempts fail, because the volume is in use.
fn releases(options: &Options, steps: &mut Vec<Timed>) {
    let mut random = options.stream("volumes");
    for second in 1..options.safety_s {
        let volume = random.below(VOLUMES);
        let node = random.below(options.nodes as u64) as usize;
        if random.below(400) < options.commands_percent {
            steps.push(Timed { at_ms: second * 1_000 + 200, step: Step::Release { volume, node } });
        }
    }
}

/// Stages the case that tombstones exist for, which rarely happens by chance. A node receives the tombstone of a
/// service that it never had, restarts, and then receives the service itself from a node that was cut off.
fn removal(options: &Options, steps: &mut Vec<Timed>) {
    let mut random = options.stream("removal");
    let nodes: Vec<usize> = (0..options.nodes).collect();
    // Pick a service that is only ever written on its home node.
    let service = random.below(SHARED_OF - 1);
    let home = service as usize % options.nodes;
    let others: Vec<usize> = nodes.iter().copied().filter(|node| *node != home).collect();
    let pair = random.choose(&others, 2);
    let deaf = pair[0];
    let away = pair[1];

    let mut at_ms = 1_000 * random.below(options.safety_s.saturating_sub(8).max(1));
    let mut push = |after_ms: u64, moment: Vec<Step>| {
        at_ms += after_ms;
        steps.extend(moment.into_iter().map(|step| Timed { at_ms, step }));
    };
    let mut write = |percent: u64| Step::Write { service, node: home, roll: random.below(1 << 50) * 100 + percent };

    push(0, vec![Step::Join, Step::Split { side: vec![deaf] }]);
    push(100, vec![write(UPDATES)]);
    let mute = nodes.iter().map(|to| Step::Cut { from: deaf, to: *to });
    push(400, [Step::Join, Step::Split { side: vec![away] }].into_iter().chain(mute).collect());
    push(100, vec![write(0)]);
    let crash = Step::Crash { node: deaf, after: 0, down_ms: 200, power: false };
    push(400, vec![crash, Step::Join, Step::Split { side: pair }]);
    push(5_000, vec![Step::Join]);
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use shoal_cluster::intent::model::object::DataKind;

    use super::*;
    use crate::workload::objects::SHARED_DATA;
    use crate::world::World;

    #[test]
    fn link_faults_can_isolate_a_whole_node() {
        let mut options = Options::draw(1, 10);
        options.safety_s = 600;
        options.faults = [Fault::OneWay, Fault::Partial].into();
        let steps = draw(&options);
        let alike = |end: fn(&Step) -> Option<usize>| {
            let mut moments = steps.chunk_by(|one, other| one.at_ms == other.at_ms);
            let of = |moment: &[Timed], node| moment.iter().filter(|timed| end(&timed.step) == Some(node)).count();
            moments.any(|moment| (0..10).any(|node| of(moment, node) >= 9))
        };

        assert!(
            alike(|step| if let Step::Cut { from, .. } = step { Some(*from) } else { None }),
            "every node can send"
        );
        assert!(alike(|step| if let Step::Cut { to, .. } = step { Some(*to) } else { None }), "every node can receive");
        assert!(
            alike(|step| if let Step::Sever { a, .. } = step { Some(*a) } else { None }),
            "every node has several peers"
        );
    }

    #[test]
    fn secret_is_written_just_before_disk_loss() {
        let mut options = Options::draw(1, 4);
        options.safety_s = 2_000;
        options.commands_percent = 0;
        options.faults = [Fault::LostDisk].into();
        let just_before = |pair: &[Timed]| match (&pair[0].step, &pair[1].step) {
            (Step::Object { node: at, .. }, Step::LoseDisk { node, .. }) => at == node,
            _ => false,
        };
        assert!(draw(&options).windows(2).any(just_before));

        let mut world = World::new(options, BTreeSet::new());
        world.run_until(5_000_000);
        for object in SHARED_DATA {
            world.step(&Step::Object { object, node: 2, roll: 1 });
        }
        let core = world.core(2).expect("the node is up");
        for kind in [DataKind::Secret, DataKind::Config] {
            assert_eq!(core.intent().data(kind).len(), 1, "{kind:?}");
        }
    }

    #[test]
    fn only_enabled_faults_generate_steps() {
        let mut options = Options::draw(1, 10);
        options.safety_s = 600;
        options.faults.clear();
        let quiet = draw(&options);
        let calm = |step: &Step| {
            use Step::{Edit, Leave, Object, Want, Write};
            matches!(step, Write { .. } | Edit { .. } | Object { .. } | Want { .. } | Leave { .. })
        };
        assert!(quiet.iter().all(|timed| calm(&timed.step)), "{quiet:?}");

        let silent = [Fault::Loss, Fault::Delay, Fault::Reorder, Fault::Duplicate, Fault::Truncate];
        let passive = [Fault::TornWrite, Fault::SlowPull];
        for fault in Fault::all().iter().filter(|fault| !silent.contains(fault) && !passive.contains(fault)) {
            options.faults = [*fault].into();
            assert!(draw(&options).len() > quiet.len(), "{fault:?} generates no steps");
        }
    }
}
