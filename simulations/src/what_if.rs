//! Drills: an operator's own services on their own nodes, some of which are lost, cut off or drained. They show which
//! services drop below their replicas, for how long, and what would not run at all.
//!
//! Input: a declaration of services and of nodes in TOML, a fault, and the nodes that it strikes. Output: a report,
//! and whether the drill was passed.

mod declaration;
mod report;
mod selector;

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::path::{Path, PathBuf};
use std::time::Duration;

use shoal_cluster::intent::model::node::{Availability, NodeSpec};
use shoal_cluster::intent::model::service::ServiceSpec;
use shoal_cluster::name::Name;
use shoal_cluster::plan::volumes::{self, VolumeAffinity};
use shoal_cluster::{Command, ServiceId};

pub use declaration::{NodeLine, Nodes, ServiceLine, Services};
pub use report::{Dip, Trial, WhatIf};
pub use selector::NodeSelector;

use crate::options::Options;
use crate::parallel;
use crate::world::World;

/// How often replicas are counted.
const LOOK: Duration = Duration::from_millis(100);
/// How long a shoal has to run everything at first.
const START_MAX: Duration = Duration::from_secs(60);
/// How long after a loss replicas are counted, and for each lost node: they are noticed one by one.
const AFTER: Duration = Duration::from_secs(40);
const AFTER_EACH: Duration = Duration::from_secs(15);

/// What happens to nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// They are lost.
    Kill,
    /// They are cut off from the others, but not from each other.
    Cut,
    /// An operator drains them.
    Drain,
}

/// A drill cannot be run.
#[derive(Debug, thiserror::Error)]
pub enum WhatIfError {
    /// A file is no declaration.
    #[error("{}: {reason}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// What is wrong, and where.
        reason: String,
    },
    /// The declaration is not valid.
    #[error("{0}")]
    Declaration(String),
}

/// Reads the text of a declaration; errors name its path.
pub fn parse<T: serde::de::DeserializeOwned>(path: &Path, text: &str) -> Result<T, WhatIfError> {
    toml::from_str(text).map_err(|error| WhatIfError::File { path: path.to_path_buf(), reason: error.to_string() })
}

/// Runs the services on the nodes and lets a fault happen to each set of nodes, in a world of its own.
pub fn what_if(
    specs: &[ServiceSpec],
    nodes: &Nodes,
    (fault, whom): (Fault, &NodeSelector),
    seed: u64,
) -> Result<WhatIf, WhatIfError> {
    let (sets, sampled) = selector::sets(nodes, whom, seed)?;
    let trials = parallel::each(&sets, |set| try_one(specs, nodes, (fault, set), seed), Result::is_ok);
    Ok(WhatIf { fault, trials: trials.into_iter().collect::<Result<_, _>>()?, sampled })
}

/// Runs everything, lets a fault happen to one set, and counts.
fn try_one(
    specs: &[ServiceSpec],
    nodes: &Nodes,
    (fault, set): (Fault, &BTreeSet<usize>),
    seed: u64,
) -> Result<Trial, WhatIfError> {
    let mut options = Options::draw(seed, nodes.node.len());
    options.faults.clear();
    options.workers = 0;
    let mut world = World::new(options, BTreeSet::new());
    for (machine, line) in world.nodes.iter_mut().zip(&nodes.node) {
        let name = Name::new(&line.name)
            .map_err(|error| WhatIfError::Declaration(format!("{:?} cannot be a node's name: {error}", line.name)))?;
        machine.become_machine(name, line.cpus, line.memory_mib);
    }
    world.run_until(12_000_000);
    let ids = declare(&mut world, specs, nodes)?;
    // In a large shoal plans follow a little later.
    world.run_until(world.at_us + LOOK.as_micros() as u64);
    let all: BTreeSet<usize> = (0..nodes.node.len()).collect();
    let (others, full) = (&all - set, wanted(&world, specs, &ids, &all));
    let mut sides = match fault {
        Fault::Kill => vec![Side::new(&world, specs, &ids, &others, others.clone())],
        // Their tasks serve until others do.
        Fault::Drain => vec![Side::new(&world, specs, &ids, &others, all.clone())],
        Fault::Cut => [&others, set].map(|side| Side::new(&world, specs, &ids, side, side.clone())).into(),
    };
    let started = world.at_us + START_MAX.as_micros() as u64;
    while world.at_us < started && counts(&world, &ids, &all).iter().zip(&full).any(|(runs, full)| runs < full) {
        world.run_until(world.at_us + LOOK.as_micros() as u64);
    }
    match fault {
        Fault::Kill => set.iter().for_each(|node| world.unplug(*node)),
        Fault::Cut => world.network.split(set.clone()),
        Fault::Drain => {
            set.iter().try_for_each(|node| want(&mut world, *node, &nodes.node[*node], Availability::Drain))?
        }
    }
    let end = world.at_us + (AFTER + AFTER_EACH * set.len() as u32).as_micros() as u64;
    while world.at_us < end {
        sides.iter_mut().for_each(|side| side.look(&world, &ids));
        world.run_until(world.at_us + LOOK.as_micros() as u64);
    }
    let mut dips = sides.into_iter().map(|side| side.end(&world, &ids));
    Ok(Trial {
        nodes: set.iter().map(|node| nodes.node[*node].name.clone()).collect(),
        dips: dips.next().unwrap_or_default(),
        alone: dips.next().unwrap_or_default(),
    })
}

/// Writes the specs of nodes and services. Returns the ids of the services.
fn declare(world: &mut World, specs: &[ServiceSpec], nodes: &Nodes) -> Result<Vec<ServiceId>, WhatIfError> {
    for (number, line) in nodes.node.iter().enumerate().filter(|(_, line)| !line.labels.is_empty()) {
        want(world, number, line, Availability::Active)?;
    }
    let mut ids = Vec::new();
    for spec in specs {
        match world.command(0, Command::CreateService(spec.clone())) {
            Some(Ok(shoal_cluster::Receipt::Service { id, .. })) => ids.push(id),
            answer => return Err(refused(spec.name.as_str(), &answer)),
        }
    }
    Ok(ids)
}

/// Writes the spec of one node.
fn want(world: &mut World, node: usize, line: &NodeLine, availability: Availability) -> Result<(), WhatIfError> {
    let id = world.nodes[node].id;
    let known = world.core(0).and_then(|core| Some(core.intent().nodes().get(&id)?.index));
    let spec = NodeSpec { labels: line.labels.clone(), availability };
    match world.command(0, Command::UpdateNode { node: id, version: known.unwrap_or_default(), spec }) {
        Some(Ok(_)) => Ok(()),
        answer => Err(refused(&line.name, &answer)),
    }
}

fn refused(name: &str, answer: &dyn Debug) -> WhatIfError {
    WhatIfError::Declaration(format!("{name} is refused: {answer:?}"))
}

/// Returns how many tasks of each service should run on these nodes. A global service should run on each that meets
/// its constraints, whether there is room or not; if no node at all meets them it should run one task, so that the
/// report shows that it runs nowhere.
fn wanted(world: &World, specs: &[ServiceSpec], ids: &[ServiceId], on: &BTreeSet<usize>) -> Vec<u32> {
    let may = |node: usize, id: &ServiceId| {
        world.up().next().is_some_and(|(_, core)| core.plan().may_run(&world.nodes[node].id, id))
    };
    let on_each = |id: &ServiceId| {
        let eligible: BTreeSet<usize> = (0..world.nodes.len()).filter(|node| may(*node, id)).collect();
        eligible.intersection(on).count() + usize::from(eligible.is_empty())
    };
    let each = specs.iter().zip(ids);
    each.map(|(spec, id)| if spec.mode.is_global() { on_each(id) as u32 } else { spec.replicas }).collect()
}

/// Returns how many slots of each service run on some of these nodes.
fn counts(world: &World, ids: &[ServiceId], on: &BTreeSet<usize>) -> Vec<u32> {
    let running = on.iter().flat_map(|node| world.nodes[*node].containers.running());
    let slots: BTreeSet<(ServiceId, u32)> = running.map(|order| (order.service, order.slot)).collect();
    ids.iter().map(|id| slots.range((*id, 0)..=(*id, u32::MAX)).count() as u32).collect()
}

/// Nodes that are connected, and how each service fares there.
struct Side {
    nodes: BTreeSet<usize>,
    dips: Vec<Dip>,
}

impl Side {
    /// Returns a side on which all should run that `takers` can run.
    fn new(
        world: &World,
        specs: &[ServiceSpec],
        ids: &[ServiceId],
        takers: &BTreeSet<usize>,
        nodes: BTreeSet<usize>,
    ) -> Self {
        let wanted = wanted(world, specs, ids, takers);
        Self { nodes, dips: specs.iter().zip(wanted).map(|(spec, wanted)| Dip::new(&spec.name, wanted)).collect() }
    }

    /// Counts the tasks of each service.
    fn look(&mut self, world: &World, ids: &[ServiceId]) {
        for (dip, runs) in self.dips.iter_mut().zip(counts(world, ids, &self.nodes)) {
            dip.note(runs, LOOK);
        }
    }

    /// Returns those services that had fewer tasks than they should, and what they wait for.
    fn end(mut self, world: &World, ids: &[ServiceId]) -> Vec<Dip> {
        if let Some((_, core)) = world.up().find(|(node, _)| self.nodes.contains(node)) {
            let affinities = volumes::affinities(core.intent());
            let takes_tasks = |id| core.plan().inputs().nodes.iter().any(|node| node.id == id && node.active);
            for (dip, id) in self.dips.iter_mut().zip(ids) {
                if let Some(VolumeAffinity::At { volume, node }) = affinities.get(id)
                    && !takes_tasks(*node)
                {
                    dip.awaited = Some(volume.clone());
                }
                let slots = core.plan().assignments.slots(id).count();
                dip.unplaced = dip.replicas.saturating_sub(u32::try_from(slots).unwrap_or(u32::MAX));
            }
        }
        self.dips.retain(|dip| dip.below > Duration::ZERO || dip.end < dip.replicas);
        self.dips
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Nodes n0, n1 and so on, by turns in the zones `even` and `odd`.
    pub(super) fn nodes(count: usize) -> Nodes {
        let zone = |number: usize| if number.is_multiple_of(2) { "even" } else { "odd" };
        let line = |number: usize| format!("[[node]]\nname = \"n{number}\"\nlabels.zone = \"{}\"\n", zone(number));
        toml::from_str(&(0..count).map(line).collect::<String>()).expect("it is TOML")
    }

    fn hold(services: &str, count: usize, fault: Fault, whom: &str) -> WhatIf {
        let services: Services = toml::from_str(services).expect("it is TOML");
        let whom = whom.parse().expect("it says whom");
        what_if(&services.specs().expect("they are right"), &nodes(count), (fault, &whom), 1).expect("it can be held")
    }

    #[test]
    fn a_lone_replica_is_gone_for_a_while_and_three_are_never_all_gone() {
        let services = "[[service]]\nname = \"web\"\nreplicas = 3\n[[service]]\nname = \"db\"";
        let what_if = hold(services, 3, Fault::Kill, "any:1");
        assert_eq!(what_if.trials.len(), 3);
        let web: Vec<&Dip> =
            what_if.trials.iter().flat_map(|trial| &trial.dips).filter(|dip| dip.service == "web").collect();
        assert_eq!(web.len(), 3, "one replica on each node: {what_if}");
        assert!(web.iter().all(|dip| (dip.least, dip.end, dip.none) == (2, 3, Duration::ZERO)), "{what_if}");
        let db: Vec<&Dip> =
            what_if.trials.iter().flat_map(|trial| &trial.dips).filter(|dip| dip.service == "db").collect();
        assert_eq!(db.len(), 1, "it ran on one node: {what_if}");
        assert!(db[0].none > Duration::from_secs(1) && db[0].end == 1, "{what_if}");
        assert!(what_if.holds(Duration::from_secs(30)) && !what_if.holds(Duration::from_secs(1)));
    }

    #[test]
    fn a_global_service_runs_on_each_node_that_is_left_and_may_run_it_or_does_not_hold() {
        let services = "[[service]]\nname = \"agent\"\nglobal = true
            [[service]]\nname = \"odd\"\nglobal = true\nconstraints = [\"node.labels.zone==odd\"]
            [[service]]\nname = \"huge\"\nglobal = true\nreserve_millicpus = 9000
            [[service]]\nname = \"nowhere\"\nglobal = true\nconstraints = [\"node.labels.zone==none\"]";
        let what_if = hold(services, 3, Fault::Kill, "n1");
        let dips = what_if.trials[0].dips.iter().map(|dip| (dip.service.as_str(), dip.end, dip.unplaced));
        assert_eq!(dips.collect::<Vec<_>>(), [("huge", 0, 2), ("nowhere", 0, 1)], "{what_if}");
        assert!(!what_if.holds(Duration::MAX), "two run nowhere");
    }

    #[test]
    fn a_service_waits_for_its_volume_when_the_node_that_has_it_is_lost() {
        let services = "[[service]]\nname = \"db\"\nvolumes = [\"data\"]";
        let what_if = hold(services, 3, Fault::Kill, "any:1");
        let dips: Vec<&Dip> = what_if.trials.iter().flat_map(|trial| &trial.dips).collect();
        assert!(dips.len() == 1 && dips[0].end == 0 && dips[0].awaited.is_some(), "{what_if}");
        assert!(
            what_if.to_string().contains("1 would wait for volume data") && !what_if.holds(Duration::MAX),
            "{what_if}"
        );
    }

    #[test]
    fn what_is_bound_to_lost_nodes_does_not_fit_and_the_rest_does() {
        let services = "[[service]]\nname = \"bound\"\nreplicas = 2\nconstraints = [\"node.labels.zone==odd\"]
            [[service]]\nname = \"large\"\nreplicas = 3\nreserve_millicpus = 3000
            [[service]]\nname = \"agent\"\nglobal = true";
        let what_if = hold(services, 3, Fault::Kill, "n1");
        let mut dips: Vec<(&str, u32, u32)> =
            what_if.trials[0].dips.iter().map(|dip| (dip.service.as_str(), dip.end, dip.unplaced)).collect();
        dips.sort_unstable();
        assert_eq!(dips, [("bound", 0, 2), ("large", 2, 1)], "{what_if}");
        assert!(!what_if.holds(Duration::MAX), "two services do not come back");
    }
    #[test]
    fn each_side_of_a_split_runs_what_it_can() {
        let services = "[[service]]\nname = \"web\"\nreplicas = 3
            [[service]]\nname = \"odd\"\nconstraints = [\"node.labels.zone==odd\"]";
        let what_if = hold(services, 3, Fault::Cut, "n1");
        let of = |dips: &[Dip]| dips.iter().map(|dip| (dip.service.clone(), dip.end)).collect::<Vec<_>>();
        assert_eq!(of(&what_if.trials[0].dips), [("web".to_owned(), 3), ("odd".to_owned(), 0)], "{what_if}");
        assert_eq!(of(&what_if.trials[0].alone), [("web".to_owned(), 3)], "{what_if}");
        assert!(what_if.to_string().contains("n1 alone:") && !what_if.holds(Duration::MAX), "{what_if}");
    }

    #[test]
    fn nothing_drops_while_nodes_are_drained_but_what_fits_nowhere_else() {
        let services = "[[service]]\nname = \"web\"\nreplicas = 6
            [[service]]\nname = \"odd\"\nconstraints = [\"node.labels.zone==odd\"]
            [[service]]\nname = \"db\"\nvolumes = [\"data\"]";
        let what_if = hold(services, 3, Fault::Drain, "any:1");
        let dips = what_if.trials.iter().flat_map(|trial| &trial.dips);
        let mut dips: Vec<_> = dips.map(|dip| (dip.service.as_str(), dip.unplaced, dip.awaited.is_some())).collect();
        dips.sort_unstable();
        assert_eq!(dips, [("db", 1, true), ("odd", 1, false)], "{what_if}");
    }
}
