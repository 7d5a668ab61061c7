//! What-if simulations of a user's own services and nodes, as run by `shoal simulate`.
//!
//! A simulation kills, disconnects or drains some nodes. Its report shows which services drop below their replica
//! count, for how long, and which services do not recover.

mod declaration;
mod report;
mod selector;

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::path::{Path, PathBuf};
use std::time::Duration;

use shoal_cluster::intent::model::node::{Availability, NodeSpec};
use shoal_cluster::intent::model::service::ServiceSpec;
use shoal_cluster::intent::model::service::mounts::MountClass;
use shoal_cluster::name::Name;
use shoal_cluster::plan::volumes::{Affinities, VolumeAffinity};
use shoal_cluster::{Command, ServiceId};

pub use declaration::{NodeLine, Nodes, ServiceLine, Services};
pub use report::{Dip, Trial, WhatIf};
pub use selector::NodeSelector;

use crate::options::Options;
use crate::world::World;
use crate::{files, parallel};

/// How long tasks get to write to their anonymous volumes, and their nodes to claim them.
const WRITE_TIME: Duration = Duration::from_secs(3);
/// How often the running replicas are counted.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// How long the cluster has to start all services before the fault.
const START_MAX: Duration = Duration::from_mins(1);
/// How long replicas are counted after the fault: a base time plus a time per affected node, because failures are
/// detected one at a time.
const AFTER: Duration = Duration::from_secs(40);
const AFTER_EACH: Duration = Duration::from_secs(15);

/// The fault that is applied to the selected nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The nodes lose power.
    Kill,
    /// The nodes are disconnected from the other nodes, but not from each other.
    Cut,
    /// An operator drains the nodes.
    Drain,
}

/// The reason why a simulation cannot run.
#[derive(Debug, thiserror::Error)]
pub enum WhatIfError {
    /// A file cannot be parsed.
    #[error("{}: {reason}", path.display())]
    File { path: PathBuf, reason: String },
    /// The services, nodes or node selection are invalid.
    #[error("{0}")]
    Declaration(String),
}

/// Parses a TOML file of services or nodes. `path` is used in error messages.
pub fn parse<T: serde::de::DeserializeOwned>(path: &Path, text: &str) -> Result<T, WhatIfError> {
    toml::from_str(text).map_err(|error| WhatIfError::File { path: path.to_path_buf(), reason: error.to_string() })
}

/// Runs the services on the nodes, and applies the fault to each selected set of nodes in a separate world.
pub fn what_if(
    specs: &[ServiceSpec],
    nodes: &Nodes,
    fault: Fault,
    selector: &NodeSelector,
    seed: u64,
) -> Result<WhatIf, WhatIfError> {
    let (sets, sampled) = selector::sets(nodes, selector, seed)?;
    let trials = parallel::each(&sets, |set| try_one(specs, nodes, fault, set, seed), Result::is_ok);
    Ok(WhatIf { fault, trials: trials.into_iter().collect::<Result<_, _>>()?, sampled })
}

/// Starts all services, applies the fault to one set of nodes, and counts the running replicas.
fn try_one(
    specs: &[ServiceSpec],
    nodes: &Nodes,
    fault: Fault,
    set: &BTreeSet<usize>,
    seed: u64,
) -> Result<Trial, WhatIfError> {
    let mut options = Options::draw(seed, nodes.node.len());
    options.faults.clear();
    options.workers = 0;
    options.silent_hosts = true;
    let mut world = World::new(options, BTreeSet::new());

    for (machine, line) in world.nodes.iter_mut().zip(&nodes.node) {
        let name = Name::new(&line.name)
            .map_err(|error| WhatIfError::Declaration(format!("invalid node name {:?}: {error}", line.name)))?;
        machine.become_machine(name, line.cpus, line.memory_mib);
    }

    world.run_until(12_000_000);
    let ids = declare(&mut world, specs, nodes)?;
    // In a large cluster the plan is computed with a short delay.
    world.run_until(world.at_us + SAMPLE_INTERVAL.as_micros() as u64);

    let all: BTreeSet<usize> = (0..nodes.node.len()).collect();
    let others = &all - set;
    let full = wanted(&world, specs, &ids, &all);
    let mut sides = match fault {
        Fault::Kill => vec![Side::new(&world, specs, &ids, &others, others.clone())],
        // Tasks on drained nodes keep serving until they are replaced.
        Fault::Drain => vec![Side::new(&world, specs, &ids, &others, all.clone())],
        Fault::Cut => [&others, set].map(|side| Side::new(&world, specs, &ids, side, side.clone())).into(),
    };

    let started = world.at_us + START_MAX.as_micros() as u64;
    while world.at_us < started && counts(&world, &ids, &all).iter().zip(&full).any(|(runs, full)| runs < full) {
        world.run_until(world.at_us + SAMPLE_INTERVAL.as_micros() as u64);
    }

    if specs.iter().any(|spec| anonymous_targets(spec).next().is_some()) {
        world.run_until(world.at_us + WRITE_TIME.as_micros() as u64);
    }

    match fault {
        Fault::Kill => {
            for node in set {
                world.unplug(*node);
            }
        }
        Fault::Cut => world.network.split(set.clone()),
        Fault::Drain => {
            for node in set {
                update_node(&mut world, *node, &nodes.node[*node], Availability::Drain)?;
            }
        }
    }

    let end = world.at_us + (AFTER + AFTER_EACH * set.len() as u32).as_micros() as u64;
    while world.at_us < end {
        for side in &mut sides {
            side.sample(&world, &ids);
        }
        world.run_until(world.at_us + SAMPLE_INTERVAL.as_micros() as u64);
    }

    let mut dips = sides.into_iter().map(|side| side.end(&world, &ids));
    Ok(Trial {
        nodes: set.iter().map(|node| nodes.node[*node].name.clone()).collect(),
        dips: dips.next().unwrap_or_default(),
        alone: dips.next().unwrap_or_default(),
    })
}

/// Labels the nodes and creates the services. Returns the ids of the services.
fn declare(world: &mut World, specs: &[ServiceSpec], nodes: &Nodes) -> Result<Vec<ServiceId>, WhatIfError> {
    for (number, line) in nodes.node.iter().enumerate().filter(|(_, line)| !line.labels.is_empty()) {
        update_node(world, number, line, Availability::Active)?;
    }

    let mut ids = Vec::new();
    for spec in specs {
        // A user mounts an anonymous volume in order to write to it.
        let mut writing = spec.clone();
        for target in anonymous_targets(spec) {
            files::write_to_volume(&mut writing.task, target);
        }

        match world.command(0, Command::CreateService(writing)) {
            Some(Ok(shoal_cluster::Receipt::Service { id, .. })) => ids.push(id),
            Some(Err(error)) => return Err(refused(spec.name.as_str(), &format_args!("{error}"))),
            answer => return Err(refused(spec.name.as_str(), &answer)),
        }
    }
    Ok(ids)
}

fn update_node(world: &mut World, node: usize, line: &NodeLine, availability: Availability) -> Result<(), WhatIfError> {
    let id = world.nodes[node].id;
    let known = world.core(0).and_then(|core| Some(core.intent().nodes().get(&id)?.index));
    let spec = NodeSpec { labels: line.labels.clone(), availability };
    match world.command(0, Command::UpdateNode { node: id, version: known.unwrap_or_default(), spec }) {
        Some(Ok(_)) => Ok(()),
        answer => Err(refused(&line.name, &answer)),
    }
}

fn anonymous_targets(spec: &ServiceSpec) -> impl Iterator<Item = &str> {
    let anonymous = spec.task.container.classified().filter(|(_, class)| *class == MountClass::Anonymous);
    anonymous.map(|(mount, _)| mount.target.as_str())
}

fn refused(name: &str, answer: &dyn Debug) -> WhatIfError {
    WhatIfError::Declaration(format!("the simulated cluster rejected {name}: {answer:?}"))
}

/// Returns how many tasks of each service should run on these nodes.
///
/// A global service should run on every node that meets its constraints, whether or not there is room. If no node
/// meets them, one task is expected, so that the report shows that the service runs nowhere.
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

/// Returns how many slots of each service run on these nodes.
fn counts(world: &World, ids: &[ServiceId], on: &BTreeSet<usize>) -> Vec<u32> {
    let running = on.iter().flat_map(|node| world.nodes[*node].containers.running());
    let slots: BTreeSet<(ServiceId, u32)> = running.map(|order| (order.service, order.slot)).collect();
    ids.iter().map(|id| slots.range((*id, 0)..=(*id, u32::MAX)).count() as u32).collect()
}

/// A set of connected nodes, and the availability of each service on those nodes.
struct Side {
    nodes: BTreeSet<usize>,
    dips: Vec<Dip>,
}

impl Side {
    /// Returns a side that counts the tasks on `nodes`, and expects as many tasks as `eligible` should run.
    fn new(
        world: &World,
        specs: &[ServiceSpec],
        ids: &[ServiceId],
        eligible: &BTreeSet<usize>,
        nodes: BTreeSet<usize>,
    ) -> Self {
        let wanted = wanted(world, specs, ids, eligible);
        Self { nodes, dips: specs.iter().zip(wanted).map(|(spec, wanted)| Dip::new(&spec.name, wanted)).collect() }
    }

    /// Counts the running tasks of each service.
    fn sample(&mut self, world: &World, ids: &[ServiceId]) {
        for (dip, runs) in self.dips.iter_mut().zip(counts(world, ids, &self.nodes)) {
            dip.note(runs, SAMPLE_INTERVAL);
        }
    }

    /// Returns the services that dropped below their replica count, with the reason if they have not recovered.
    fn end(mut self, world: &World, ids: &[ServiceId]) -> Vec<Dip> {
        if let Some((_, core)) = world.up().find(|(node, _)| self.nodes.contains(node)) {
            let affinities = Affinities::of(core.intent());
            let takes_tasks = |id| core.plan().inputs().nodes.iter().any(|node| node.id == id && node.active);
            for (dip, id) in self.dips.iter_mut().zip(ids) {
                let of_slots = affinities.slots.range((*id, 0)..=(*id, u32::MAX)).map(|(_, affinity)| affinity);
                let mut all = affinities.services.get(id).into_iter().chain(of_slots);
                dip.awaited = all.find_map(|affinity| match affinity {
                    VolumeAffinity::At { volume, node } if !takes_tasks(*node) => Some(volume.clone()),
                    _ => None,
                });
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
    use std::collections::BTreeMap;

    use shoal_cluster::intent::model::service::container::{Mount, MountSource};
    use shoal_cluster::intent::model::service::volume_template::VolumeTemplate;

    use super::*;

    /// Returns nodes named n0, n1 and so on, which alternate between the zones `even` and `odd`.
    pub(super) fn nodes(count: usize) -> Nodes {
        let zone = |number: usize| if number.is_multiple_of(2) { "even" } else { "odd" };
        let line = |number: usize| format!("[[node]]\nname = \"n{number}\"\nlabels.zone = \"{}\"\n", zone(number));
        toml::from_str(&(0..count).map(line).collect::<String>()).expect("the nodes parse")
    }

    fn simulate(services: &str, count: usize, fault: Fault, selector: &str) -> WhatIf {
        let services: Services = toml::from_str(services).expect("the services parse");
        let specs = services.specs().expect("the services are valid");
        let selector = selector.parse().expect("the selector is valid");
        what_if(&specs, &nodes(count), fault, &selector, 1).expect("the simulation runs")
    }

    #[test]
    fn only_a_single_replica_goes_fully_down() {
        let services = "[[service]]\nname = \"web\"\nreplicas = 3\n[[service]]\nname = \"db\"";
        let what_if = simulate(services, 3, Fault::Kill, "any:1");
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
    fn service_waits_for_its_host_path_or_anonymous_volume() {
        let anonymous = MountSource::Volume { name: None, no_copy: false, labels: BTreeMap::new() };
        for source in [MountSource::Bind("/srv/db".to_owned()), anonymous] {
            let services: Services = toml::from_str("[[service]]\nname = \"db\"").expect("it parses");
            let mut specs = services.specs().expect("the service is valid");
            specs[0].task.container.mounts.push(Mount { target: "/data".to_owned(), read_only: false, source });

            let selector = "any:1".parse().expect("the selector is valid");
            let what_if = what_if(&specs, &nodes(3), Fault::Kill, &selector, 1).expect("the simulation runs");
            let dips: Vec<&Dip> = what_if.trials.iter().flat_map(|trial| &trial.dips).collect();
            assert_eq!(dips.len(), 1, "it ran on one node: {what_if}");
            assert!(dips[0].end == 0 && dips[0].awaited.is_some(), "{what_if}");
        }
    }

    #[test]
    fn only_the_slot_of_a_lost_volume_waits() {
        let services: Services = toml::from_str("[[service]]\nname = \"db\"\nreplicas = 3").expect("it parses");
        let mut specs = services.specs().expect("the service is valid");
        let template = VolumeTemplate::per_slot("data-");
        let name = template.stand_in().expect("the name is valid");
        specs[0].task.container.mounts.push(Mount::volume(name.clone()));
        specs[0].task.container.volume_templates.insert(name, template);

        let selector = "any:1".parse().expect("the selector is valid");
        let what_if = what_if(&specs, &nodes(3), Fault::Kill, &selector, 1).expect("the simulation runs");
        let dips = || what_if.trials.iter().flat_map(|trial| &trial.dips);
        assert!(dips().all(|dip| (dip.least, dip.end, dip.unplaced) == (2, 2, 1)), "{what_if}");
        assert_eq!(dips().filter_map(|dip| dip.awaited.as_ref()).collect::<BTreeSet<_>>().len(), 3, "{what_if}");
    }

    #[test]
    fn global_service_needs_an_eligible_node() {
        let services = "[[service]]\nname = \"agent\"\nglobal = true
            [[service]]\nname = \"odd\"\nglobal = true\nconstraints = [\"node.labels.zone==odd\"]
            [[service]]\nname = \"huge\"\nglobal = true\nreserve_millicpus = 9000
            [[service]]\nname = \"nowhere\"\nglobal = true\nconstraints = [\"node.labels.zone==none\"]";
        let what_if = simulate(services, 3, Fault::Kill, "n1");
        let dips = what_if.trials[0].dips.iter().map(|dip| (dip.service.as_str(), dip.end, dip.unplaced));
        assert_eq!(dips.collect::<Vec<_>>(), [("huge", 0, 2), ("nowhere", 0, 1)], "{what_if}");
        assert!(!what_if.holds(Duration::MAX), "two run nowhere");
    }

    #[test]
    fn service_waits_for_its_lost_volume() {
        let services = "[[service]]\nname = \"db\"\nvolumes = [\"data\"]";
        let what_if = simulate(services, 3, Fault::Kill, "any:1");
        let dips: Vec<&Dip> = what_if.trials.iter().flat_map(|trial| &trial.dips).collect();
        assert!(dips.len() == 1 && dips[0].end == 0 && dips[0].awaited.is_some(), "{what_if}");
        assert!(
            what_if.to_string().contains("1 would wait for volume data") && !what_if.holds(Duration::MAX),
            "{what_if}"
        );
    }

    #[test]
    fn constraints_and_room_limit_recovery() {
        let services = "[[service]]\nname = \"bound\"\nreplicas = 2\nconstraints = [\"node.labels.zone==odd\"]
            [[service]]\nname = \"large\"\nreplicas = 3\nreserve_millicpus = 3000
            [[service]]\nname = \"agent\"\nglobal = true";
        let what_if = simulate(services, 3, Fault::Kill, "n1");
        let mut dips: Vec<(&str, u32, u32)> =
            what_if.trials[0].dips.iter().map(|dip| (dip.service.as_str(), dip.end, dip.unplaced)).collect();
        dips.sort_unstable();
        assert_eq!(dips, [("bound", 0, 2), ("large", 2, 1)], "{what_if}");
        assert!(!what_if.holds(Duration::MAX), "two services do not recover");
    }

    #[test]
    fn each_side_of_a_partition_runs_what_it_can() {
        let services = "[[service]]\nname = \"web\"\nreplicas = 3
            [[service]]\nname = \"odd\"\nconstraints = [\"node.labels.zone==odd\"]";
        let what_if = simulate(services, 3, Fault::Cut, "n1");
        let of = |dips: &[Dip]| dips.iter().map(|dip| (dip.service.clone(), dip.end)).collect::<Vec<_>>();
        assert_eq!(of(&what_if.trials[0].dips), [("web".to_owned(), 3), ("odd".to_owned(), 0)], "{what_if}");
        assert_eq!(of(&what_if.trials[0].alone), [("web".to_owned(), 3)], "{what_if}");
        assert!(what_if.to_string().contains("n1 alone:") && !what_if.holds(Duration::MAX), "{what_if}");
    }

    #[test]
    fn drain_affects_only_unmovable_services() {
        let services = "[[service]]\nname = \"web\"\nreplicas = 6
            [[service]]\nname = \"odd\"\nconstraints = [\"node.labels.zone==odd\"]
            [[service]]\nname = \"db\"\nvolumes = [\"data\"]";
        let what_if = simulate(services, 3, Fault::Drain, "any:1");
        let dips = what_if.trials.iter().flat_map(|trial| &trial.dips);
        let mut dips: Vec<_> = dips.map(|dip| (dip.service.as_str(), dip.unplaced, dip.awaited.is_some())).collect();
        dips.sort_unstable();
        assert_eq!(dips, [("db", 1, true), ("odd", 1, false)], "{what_if}");
    }
}
