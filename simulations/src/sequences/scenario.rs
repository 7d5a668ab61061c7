//! Runs the steps of one sequence in a simulated world, and shows the [`Model`] what a user would see.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use shoal_cluster::intent::model::node::Availability;
use shoal_cluster::{ObjectId, TaskId, TaskOrder};

use super::machines::Power;
use super::model::{Container, Harm, Life, Model, Readings};
use super::nodes::{NODES_MAX, Nodes};
use super::requests::Cause;
use super::rules::{self, Rule};
use super::sequence::{Family, Layout, Step};
use super::shop::{Contents, Release, Service};
use crate::containers::{self, Phase};
use crate::options::Options;
use crate::world::World;

const SECOND_US: u64 = 1_000_000;
/// The cluster is quiet once no container has changed for longer than the monitor time of an update.
const QUIET_US: u64 = 8 * SECOND_US;
/// How long the reactions to an event can take to begin. The longest is the failover of a writer to a share.
const REACTION_US: u64 = 60 * SECOND_US;
/// How long a quiet cluster gets to meet the rules, and how long if a machine has booted without a majority.
const PATIENCE_US: u64 = 100 * SECOND_US;
const BOOT_PATIENCE_US: u64 = 360 * SECOND_US;
/// How long containers may keep changing after a step.
const RESTLESS_US: u64 = 900 * SECOND_US;
/// How long a hurried step waits for its first effect.
const FIRST_EFFECT_US: u64 = 5 * SECOND_US;
/// The shortest time between two steps.
const STEP_US: u64 = 20_000;
/// How long the client waits at most for other nodes to store a command.
const COMMAND_US: u64 = 5 * SECOND_US;

#[derive(Clone, Debug)]
pub(super) struct Scenario {
    pub(super) world: World,
    pub(super) model: Model,
    /// The number of each version of a secret or config, by the id of its parts.
    pub(super) file_numbers: BTreeMap<ObjectId, u32>,
    /// The number of the secret that the stack file names.
    pub(super) secret_in_file: u32,
    /// The machines that no step has told apart yet.
    pub(super) alike: Nodes,
    pub(super) is_quiet: bool,
    /// The commands and events so far, as a person would type them.
    pub(super) transcript: Vec<String>,
    /// Whether the transcript also gets the changes of containers.
    pub(super) is_verbose: bool,
}

impl Scenario {
    /// Creates a quiet cluster that runs the first release. The services with one writer run on the last node.
    pub(super) fn new(layout: Layout, seed: u64) -> Self {
        let options = Options {
            faults: BTreeSet::new(),
            workers: layout.workers(),
            same_blocks: false,
            silent_hosts: true,
            horizon_s: None,
            like_daemon: true,
            ..Options::draw(seed, NODES_MAX)
        };
        let others: Nodes = (0..layout.nodes() - 1).collect();
        let mut scenario = Self {
            world: World::new(options, (layout.nodes()..NODES_MAX).collect()),
            model: Model::new(layout),
            file_numbers: BTreeMap::new(),
            secret_in_file: 1,
            alike: others,
            is_quiet: false,
            transcript: Vec::new(),
            is_verbose: false,
        };

        scenario.wait(5 * SECOND_US);
        let (single, spread): (Vec<Service>, Vec<Service>) =
            Service::SERVERS.iter().partition(|service| service.is_exclusive());
        scenario.create_files();
        scenario.set_availability(others, Availability::Pause);
        scenario.create_in_stack(&single);
        scenario.wait(10 * SECOND_US);

        scenario.set_availability(others, Availability::Active);
        scenario.create_in_stack(&spread);
        scenario.create_in_stack(&[Service::Report]);
        scenario.model.begin_event();
        scenario.settle();
        scenario
    }

    pub(super) fn take(&mut self, step: Step) {
        self.model.begin_step();
        let effects = self.model.effects;
        (step.kind.run)(self, step.nodes);
        self.is_quiet = false;
        self.observe();
        if !step.nodes.includes(self.alike) && !(step.nodes & self.alike).is_empty() {
            self.alike = Nodes::NONE;
        }

        if !step.is_hurried {
            return self.settle();
        }
        let end_us = self.world.at_us + FIRST_EFFECT_US;
        while self.model.effects == effects && self.world.at_us < end_us {
            self.world.run_until_change(end_us);
            self.observe();
        }
        self.wait(STEP_US);
        if step.kind.family == Family::Releases {
            self.wait_until_stored();
        }

        // An update that no node can run is rolled back without starting or stopping a task.
        if let Some(manager) = self.operator() {
            let readings = BTreeMap::from([(manager, self.read(manager))]);
            self.note_rollbacks(&readings);
        }
        self.say("# Continue as soon as the first task starts or stops.".to_owned());
    }

    /// Waits until the machines that the operator's manager reaches have the command, as the model assumes.
    fn wait_until_stored(&mut self) {
        let end_us = self.world.at_us + COMMAND_US;
        while let Some(manager) = self.operator().filter(|_| self.world.at_us < end_us) {
            let reached = self.model.machines.side(manager) & self.model.machines.responsive(self.model.now_us);
            let cores = self.world.up().filter(|(node, _)| reached.contains(*node));
            if cores.map(|(_, core)| core.intent().digest()).collect::<BTreeSet<_>>().len() <= 1 {
                return;
            }
            self.wait(STEP_US);
        }
    }

    pub(super) fn say(&mut self, line: String) {
        self.transcript.push(line);
    }

    fn wait(&mut self, time_us: u64) {
        let end_us = self.world.at_us + time_us;
        while self.world.at_us < end_us {
            self.world.run_until_change(end_us);
            self.observe();
        }
    }

    /// Waits until the cluster is quiet, and applies the rules for a quiet cluster.
    pub(super) fn settle(&mut self) {
        let began_us = self.world.at_us;
        loop {
            let now_us = self.world.at_us;
            if now_us > began_us + RESTLESS_US {
                let text = "containers keep starting and stopping".to_owned();
                return self.model.report(Rule::EverythingRuns.broken("cluster", text));
            }

            let event_us = self.model.event_us.max(self.model.machines.changed_us);
            let quiet_us = (self.model.active_us + QUIET_US).max(event_us + REACTION_US);
            let is_shutting_down = !self.model.machines.with_power(Power::ShuttingDown).is_empty();
            if now_us < quiet_us || self.model.is_busy() || is_shutting_down {
                self.wait(quiet_us.saturating_sub(now_us).max(SECOND_US));
                continue;
            }

            self.model.machines.note_majorities();
            let readings = self.read_managers();
            self.note_rollbacks(&readings);
            let are_rules_met = self.judge_tasks().is_empty() && self.judge_managers(&readings).is_empty();
            if are_rules_met || now_us >= self.model.active_us + self.patience_us() {
                return self.conclude(&readings);
            }
            self.wait(10 * SECOND_US);
        }
    }

    fn patience_us(&self) -> u64 {
        let machines = &self.model.machines;
        if machines.running().iter().all(|node| machines.had_majority(node)) { PATIENCE_US } else { BOOT_PATIENCE_US }
    }

    fn read_managers(&mut self) -> BTreeMap<usize, Readings> {
        let managers = self.model.machines.running() & self.model.machines.managers();
        managers.iter().map(|node| (node, self.read(node))).collect()
    }

    /// Tells the model about the automatic rollbacks that have happened.
    fn note_rollbacks(&mut self, readings: &BTreeMap<usize, Readings>) {
        for (manager, readings) in readings {
            for service in &readings.rolled_back {
                let history = self.model.machines.requests(*manager).of(*service);
                if history.cause != Cause::AutomaticRollback {
                    self.model.judge(*service, rules::rollback_has_reason(history, *service));
                    self.model.machines.conclude(*manager, |it| it.history(*service).roll_back_automatically());
                    self.model.reset_progress(*service);
                    self.model.is_rolling_back = true;
                }
            }
        }
    }

    /// Returns the services whose tasks are wrong in a quiet cluster.
    fn judge_tasks(&self) -> Vec<(Service, Harm)> {
        let mut harms = Vec::new();
        for side in self.model.machines.sides() {
            for service in Service::all().filter(|service| self.model.is_judged(*service)) {
                let result = rules::everything_runs(&self.model, side, service);
                harms.extend(result.err().map(|harm| (service, harm)));
            }
        }
        harms
    }

    /// Returns the new faults in the backups and the clean-up of a quiet cluster.
    fn judge_managers(&self, readings: &BTreeMap<usize, Readings>) -> Vec<Harm> {
        let mut results = Vec::new();
        for (manager, readings) in readings {
            results.extend(rules::caution_has_reason(&self.model, *manager, readings));
            results.push(rules::no_downgrade_by_restore(&self.model, *manager, readings));
        }
        results.into_iter().filter_map(Result::err).filter(|harm| !self.model.has_reported(harm)).collect()
    }

    /// Records the remaining violations, and the releases that have worked.
    fn conclude(&mut self, readings: &BTreeMap<usize, Readings>) {
        for (service, harm) in std::mem::take(&mut self.model.downgrades).into_iter().chain(self.judge_tasks()) {
            self.model.judge(service, Err(harm));
        }
        for harm in self.judge_managers(readings) {
            self.model.report(Err(harm));
        }

        for side in self.model.machines.sides() {
            let Some(manager) = (side & self.model.machines.managers()).iter().next() else { continue };
            let mut completed = Service::SERVERS.to_vec();
            completed.retain(|service| rules::has_completed(&self.model, side, *service));
            self.model.machines.conclude(manager, |requests| {
                for service in completed {
                    requests.history(service).prove();
                }
            });
        }
        self.is_quiet = true;
    }

    /// Identifies a quiet state by everything that a user can see of it.
    pub(super) fn fingerprint(&mut self) -> u64 {
        let mut hasher = DefaultHasher::new();
        (self.read_managers(), &self.model).hash(&mut hasher);
        hasher.finish()
    }

    /// Tells the model how the machines and their containers have changed.
    pub(super) fn observe(&mut self) {
        let now_us = self.world.at_us;
        self.model.now_us = now_us;
        self.model.machines.advance(now_us);
        for (node, machine) in self.world.nodes.iter().enumerate() {
            let power = if self.world.kept_out.contains(&node) {
                Power::Absent
            } else if machine.lost_power {
                Power::Off
            } else if machine.is_shutting_down {
                Power::ShuttingDown
            } else {
                Power::On
            };
            self.model.machines.set_power(node, power, now_us);
        }
        self.model.machines.advance(now_us);

        let mut changes = Vec::new();
        for (id, known) in &self.model.containers {
            let life = self.world.nodes[known.node].containers.find(id).map(life);
            if life != Some(known.life) {
                changes.push((*id, life));
            }
        }
        // At one instant, a container can begin to work, and its node can react by stopping and creating others.
        changes.sort_by_key(|(_, life)| *life != Some(Life::Working));
        for (id, life) in changes {
            self.narrate(id, life);
            self.model.change(id, life);
        }
        self.observe_new_containers();
    }

    fn observe_new_containers(&mut self) {
        let mut created = Vec::new();
        for (node, machine) in self.world.nodes.iter().enumerate() {
            for container in machine.containers.iter().filter(|it| !self.model.containers.contains_key(&it.order.id)) {
                created.push((container.order.id, self.describe(node, &container.order), life(container)));
            }
        }

        for (id, container, life) in created {
            // Databases use their whole grace period, so that a successor which does not wait is noticed.
            if container.service.is_exclusive() {
                self.world.nodes[container.node].containers.hang(&id);
            }
            self.model.create(id, container);
            if life != Life::Created {
                self.model.change(id, Some(life));
            }
        }
    }

    fn describe(&self, node: usize, order: &TaskOrder) -> Container {
        let service = Service::all().find(|service| service.name() == order.service_name.as_str());
        let mut contents = Contents { release: Release::of(&order.spec), ..Contents::FIRST };
        for file in &order.spec.container.files {
            let parts = order.spec.pinned(&file.id).map_or(file.id, |content| content.parts);
            *contents.file(file.kind) = self.file_numbers[&parts];
        }

        Container {
            node,
            service: service.expect("only the stack runs"),
            slot: order.slot,
            revision: order.revision,
            contents,
            life: Life::Created,
            since_us: self.world.at_us,
            is_rival: false,
            must_not_start: false,
        }
    }

    fn narrate(&mut self, id: TaskId, life: Option<Life>) {
        let container = self.model.containers[&id];
        let verb = match life {
            _ if !self.is_verbose => return,
            Some(Life::Created | Life::Cancelled) => return,
            Some(Life::Working) => "works",
            Some(Life::Failing) => "runs, and fails",
            Some(Life::Stopping) => "gets its stop signal",
            None => "is gone",
        };
        self.say(format!("#   {:6.1} s  {container} {verb}", self.world.at_us as f64 / 1e6));
    }
}

fn life(container: &containers::Container) -> Life {
    match container.phase {
        Phase::Starting => Life::Created,
        Phase::Running if container.flaw.is_some() => Life::Failing,
        Phase::Running => Life::Working,
        Phase::Stopping if container.since_us.is_some() => Life::Stopping,
        Phase::Stopping => Life::Cancelled,
    }
}
