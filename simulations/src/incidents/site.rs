//! The machines of an incident, and what an operator can do with them.

use std::collections::BTreeSet;

use shoal_cluster::intent::model::node::Availability;
use shoal_cluster::intent::model::service::{Service, ServiceSpec};
use shoal_cluster::seed::Stream;
use shoal_cluster::{Command, CommandError, Receipt};

use super::model::{Harm, Model};
use crate::options::{Fault, Options};
use crate::world::World;

/// How often the model looks at the containers, in microseconds.
const SAMPLE_US: u64 = 100_000;

pub(super) struct Site {
    pub(super) world: World,
    pub(super) model: Model,
    pub(super) random: Stream,
    /// The machines in an order that the seed has chosen.
    pub(super) machines: Vec<usize>,
    pub(super) defect: Option<Defect>,
}

/// Makes the containers of an image exit as soon as they run.
#[derive(Clone, Copy)]
pub(super) struct Defect {
    pub(super) image: &'static str,
    /// The only machine on which the image fails, or `None` for all machines.
    pub(super) machine: Option<usize>,
    pub(super) exit_code: i32,
}

impl Site {
    /// Creates a cluster of three to five managers.
    pub(super) fn new(seed: u64, is_released: bool) -> Result<Self, Harm> {
        let nodes = 3 + seed as usize % 3;
        let options = Options {
            faults: is_released.then_some(Fault::MixedVersions).into_iter().collect(),
            released: nodes,
            workers: 0,
            same_blocks: false,
            horizon_s: None,
            ..Options::draw(seed, nodes)
        };

        let mut random = options.stream("incident");
        let mut machines = Vec::from_iter(0..nodes);
        machines.sort_by_cached_key(|_| random.next());
        let mut site = Self {
            world: World::new(options, BTreeSet::new()),
            model: Model::default(),
            random,
            machines,
            defect: None,
        };
        site.wait(8)?;
        Ok(site)
    }

    pub(super) fn wait(&mut self, seconds: u64) -> Result<(), Harm> {
        for _ in 0..seconds * 1_000_000 / SAMPLE_US {
            self.world.run_until(self.world.at_us + SAMPLE_US);
            let mut processes = Vec::new();
            for (machine, node) in self.world.nodes.iter().enumerate() {
                processes.extend(node.containers.running().map(|order| (machine, order.clone())));
            }
            for (machine, order) in &processes {
                if let Some(defect) = self.defect
                    && order.spec.image.reference == defect.image
                    && defect.machine.is_none_or(|only| only == *machine)
                {
                    self.world.end_container(*machine, order.id, defect.exit_code);
                }
            }
            self.model.observe(processes)?;
        }
        Ok(())
    }

    /// Boots a machine that reaches no other, because its link comes up late or because they have lost power.
    pub(super) fn boot_alone(&mut self, machine: usize) -> Result<(), Harm> {
        if self.random.below(2) == 0 {
            self.world.network.split([machine].into());
        } else {
            for other in &self.machines {
                self.world.unplug(*other);
            }
        }
        self.world.boot(machine);
        self.wait(30)
    }

    /// Repairs all links and clocks, and boots the remaining machines one after another.
    pub(super) fn recover(&mut self) -> Result<(), Harm> {
        self.world.network.join();
        let mut order = self.machines.clone();
        order.sort_by_cached_key(|_| self.random.next());
        for machine in order {
            self.world.nodes[machine].clock.set(0);
            self.world.boot(machine);
            let delay = self.random.below(8);
            self.wait(delay)?;
        }
        self.wait(60)
    }

    pub(super) fn command(&mut self, machine: usize, command: Command) -> Result<(), Harm> {
        expect_success(self.world.command(machine, command))
    }

    /// Does what `service inspect` does.
    pub(super) fn inspect(&mut self, machine: usize, name: &str) -> Result<Service, Harm> {
        self.world.inspect(machine, name).ok_or_else(|| Harm::CommandFailed(format!("no such service: {name}")))
    }

    pub(super) fn update(&mut self, machine: usize, name: &str, change: impl Fn(&mut ServiceSpec)) -> Result<(), Harm> {
        let Service { id, index, mut spec, .. } = self.inspect(machine, name)?;
        change(&mut spec);
        self.command(machine, Command::UpdateService { id, version: index, spec })
    }

    pub(super) fn set_availability(&mut self, machine: usize, availability: Availability) -> Result<(), Harm> {
        expect_success(self.world.set_availability(machine, machine, availability))
    }

    /// Makes the only container of a service use its whole grace period when it is stopped. Returns its machine.
    pub(super) fn stop_slowly(&mut self, name: &str) -> Result<usize, Harm> {
        let (machine, order) = self.model.running(name, 1)?[0];
        self.world.nodes[*machine].containers.hang(&order.id);
        Ok(*machine)
    }
}

fn expect_success(answer: Option<Result<Receipt, CommandError>>) -> Result<(), Harm> {
    match answer {
        Some(Ok(_)) => Ok(()),
        answer => Err(Harm::CommandFailed(format!("{answer:?}"))),
    }
}
