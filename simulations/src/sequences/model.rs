//! Follows the containers of all machines, and asks the [`rules`] about each change.
//!
//! The model has no access to a core. It gets containers, the commands of the operator, and [`Readings`].

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::hash::{Hash, Hasher};

use shoal_cluster::TaskId;
use shoal_cluster::intent::model::update::FailureAction;

use super::machines::Machines;
use super::nodes::Nodes;
use super::rules::{self, Rule, Stop};
use super::sequence::Layout;
use super::shop::{Contents, Release, Service};
use crate::workload::Flaw;

/// How long the end of a job's task needs to reach the other nodes, in microseconds.
const REPORT_US: u64 = 2_000_000;

pub(super) type Slot = (Service, u32);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Life {
    /// The container has no process yet.
    Created,
    /// The process serves its clients.
    Working,
    /// The process is about to crash, or never passes its health check.
    Failing,
    /// The process has got its stop signal, and may still write.
    Stopping,
    /// The container was stopped before it had a process.
    Cancelled,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Container {
    pub(super) node: usize,
    pub(super) service: Service,
    pub(super) slot: u32,
    /// Identifies the run of a job.
    pub(super) revision: u64,
    pub(super) contents: Contents,
    pub(super) life: Life,
    /// When the container reached that state.
    pub(super) since_us: u64,
    /// Whether it was started in place of a task that had no reason to leave its node.
    pub(super) is_rival: bool,
    /// Whether it is a downgrade that its node must cancel before the process starts.
    pub(super) must_not_start: bool,
}

impl Container {
    pub(super) fn slot(&self) -> Slot {
        (self.service, self.slot)
    }

    pub(super) fn has_process(&self) -> bool {
        matches!(self.life, Life::Working | Life::Failing | Life::Stopping)
    }
}

impl fmt::Display for Container {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The slots of a global service are not numbered for users.
        let slot = if self.service == Service::Agent { String::new() } else { format!(".{}", self.slot) };
        write!(f, "{}{slot} on node{} ({})", self.service.name(), self.node, self.contents)
    }
}

/// What the commands of one manager print when the cluster is quiet.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Readings {
    /// The services whose update `service inspect` shows as rolled back.
    pub(super) rolled_back: BTreeSet<Service>,
    /// The release that a backup of the cluster would restore for each service.
    pub(super) backed_up: BTreeMap<Service, Release>,
    /// The reasons why the node makes no backup of the cluster, and removes no old images or backups.
    pub(super) backup_refusal: Option<String>,
    pub(super) clean_up_refusal: Option<String>,
}

/// The tasks that `shoal plan` has named before the last step.
#[derive(Clone, Debug)]
pub(super) struct Forecast {
    pub(super) slots: BTreeSet<Slot>,
    /// The machines that the operator's node reached.
    pub(super) side: Nodes,
}

/// The last run of the scheduled job.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Run {
    /// How many different runs have started.
    pub(super) count: u64,
    pub(super) revision: u64,
    pub(super) started_us: u64,
    ended_us: Option<u64>,
    /// Whether the run was stopped, or something happened before the other nodes could know its result.
    pub(super) is_interrupted: bool,
    /// The machines that could see the run.
    pub(super) witnesses: Nodes,
}

/// A violation of a rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Harm {
    pub rule: Rule,
    /// The short name of a service, or another word for the part that is affected.
    pub subject: &'static str,
    pub text: String,
}

#[derive(Clone, Debug)]
pub(super) struct Model {
    pub(super) now_us: u64,
    pub(super) machines: Machines,
    pub(super) containers: BTreeMap<TaskId, Container>,
    /// The last contents that have worked in each slot since the last rollback, and the machines that have seen that.
    pub(super) progress: BTreeMap<Slot, (Contents, Nodes)>,
    /// The downgrades that are right only if the quiet cluster shows an automatic rollback.
    pub(super) downgrades: Vec<(Service, Harm)>,
    /// The slots that an update has stopped and that do not work again yet, each with its machine.
    pub(super) updating: BTreeMap<Slot, usize>,
    /// The machine on whose disk each service has its data.
    pub(super) data_nodes: BTreeMap<Service, usize>,
    pub(super) run: Run,
    pub(super) forecast: Option<Forecast>,
    /// Whether the last step was a rollback, or has led to one.
    pub(super) is_rolling_back: bool,
    /// How many containers of servers were created or stopped.
    pub(super) effects: u64,
    /// When a container of a server last changed, apart from those that keep crashing.
    pub(super) active_us: u64,
    /// When the last step on a machine began.
    pub(super) event_us: u64,
    /// All violations so far. Each rule is reported once for each subject.
    pub(super) harms: Vec<Harm>,
    /// The services whose tasks have departed from the model. Further violations would only repeat the first.
    departed: BTreeSet<Service>,
}

impl Model {
    pub(super) fn new(layout: Layout) -> Self {
        Self {
            now_us: 0,
            machines: Machines::new(layout),
            containers: BTreeMap::new(),
            progress: BTreeMap::new(),
            downgrades: Vec::new(),
            updating: BTreeMap::new(),
            data_nodes: BTreeMap::new(),
            run: Run::default(),
            forecast: None,
            is_rolling_back: false,
            effects: 0,
            active_us: 0,
            event_us: 0,
            harms: Vec::new(),
            departed: BTreeSet::new(),
        }
    }

    /// Forgets the expectations that hold only while nothing else happens.
    pub(super) fn begin_step(&mut self) {
        self.forecast = None;
        self.is_rolling_back = false;
        self.active_us = self.now_us;
        for container in self.containers.values_mut() {
            container.is_rival = false;
        }
    }

    /// Records the beginning of a step that concerns machines.
    pub(super) fn begin_event(&mut self) {
        self.event_us = self.now_us;
        self.run.is_interrupted |= self.run.ended_us.is_none_or(|ended_us| self.now_us < ended_us + REPORT_US);
    }

    /// Forgets how far the slots of a service have come, because the operator wants them to go back or to start over.
    pub(super) fn reset_progress(&mut self, service: Service) {
        self.progress.retain(|(other, _), _| *other != service);
        self.downgrades.retain(|(other, _)| *other != service);
    }

    pub(super) fn working(&self, service: Service, nodes: Nodes) -> impl Iterator<Item = &Container> {
        let all = self.containers.values();
        all.filter(move |it| it.service == service && it.life == Life::Working && nodes.contains(it.node))
    }

    /// Returns `true` if a container of a server is starting or stopping.
    pub(super) fn is_busy(&self) -> bool {
        self.containers.values().any(|it| is_activity(it) && !matches!(it.life, Life::Working | Life::Failing))
    }

    pub(super) fn create(&mut self, id: TaskId, mut container: Container) {
        if container.service != Service::Report {
            self.effects += 1;
            container.is_rival = rules::is_rival(self, &container);
            // A machine that has just booted may cancel the container when it hears from the others.
            if self.machines.has_just_booted(container.node, self.now_us) {
                container.must_not_start = rules::no_downgrade(self, &container).is_err();
            } else {
                self.judge_downgrade(&container);
            }
        }
        self.note_activity(&container);
        self.containers.insert(id, container);
    }

    fn judge_downgrade(&mut self, container: &Container) {
        match rules::no_downgrade(self, container) {
            Err(harm) if self.may_roll_back(container) => self.downgrades.push((container.service, harm)),
            result => self.judge(container.service, result),
        }
    }

    fn may_roll_back(&self, container: &Container) -> bool {
        let mut recent = self.machines.recent_requests(container.node, self.now_us);
        recent.any(|requests| requests.of(container.service).may_roll_back(container.service))
    }

    /// Records the next state of a container, or that it is gone.
    pub(super) fn change(&mut self, id: TaskId, life: Option<Life>) {
        let mut container = self.containers.remove(&id).expect("the container was created");
        self.note_activity(&container);

        let is_lost = !self.machines.running().contains(container.node);
        if container.service == Service::Report {
            self.change_run(&container, life, is_lost);
        } else if container.life == Life::Working && is_lost {
            self.report(rules::true_forecast(self, &container));
        } else if container.life == Life::Working {
            self.stop(&container);
        } else if life == Some(Life::Working) || life == Some(Life::Failing) {
            self.start(&container, life == Some(Life::Working));
        }

        if let Some(life) = life {
            container.life = life;
            container.since_us = self.now_us;
            self.containers.insert(id, container);
        }
    }

    fn start(&mut self, container: &Container, works: bool) {
        self.judge(container.service, rules::keeps_data(self, container));
        self.judge(container.service, rules::one_writer(self, container));
        if container.service.has_local_data() {
            self.data_nodes.entry(container.service).or_insert(container.node);
        }
        if container.must_not_start {
            self.judge_downgrade(container);
        }
        if works || container.service.failure_action() == FailureAction::Continue {
            self.updating.remove(&container.slot());
        }
        if !works {
            return;
        }

        if !self.machines.requests(container.node).of(container.service).is_rejected(container.contents) {
            let is_silent = self.machines.is_silent(container.node, self.now_us);
            let witnesses = if is_silent { Nodes::one(container.node) } else { self.machines.side(container.node) };
            self.progress.insert(container.slot(), (container.contents, witnesses));
        }
    }

    fn stop(&mut self, container: &Container) {
        self.effects += 1;
        let reason = rules::no_needless_stop(self, container);
        if !matches!(reason, Ok(Stop::Update)) {
            self.report(rules::true_forecast(self, container));
        }

        match reason {
            Ok(Stop::Update) => {
                self.updating.insert(container.slot(), container.node);
            }
            Ok(Stop::Unwanted) => {
                self.progress.remove(&container.slot());
            }
            Ok(Stop::Succeeded | Stop::Evacuated | Stop::SecondWriter) => {}
            Err(harm) => self.judge(container.service, Err(harm)),
        }
    }

    fn change_run(&mut self, container: &Container, life: Option<Life>, is_lost: bool) {
        match life {
            Some(Life::Working) => {
                self.judge(Service::Report, rules::one_run(self, container));
                let revision = container.revision;
                let count = self.run.count + u64::from(revision != self.run.revision);
                // The machine may start the run before it has noticed that it is cut off.
                let is_interrupted = !self.machines.missing(container.node).is_empty() && !rules::is_steady(self);
                let witnesses = self.machines.side(container.node);
                self.run = Run { count, revision, started_us: self.now_us, ended_us: None, is_interrupted, witnesses };
            }
            None if container.life == Life::Working && !is_lost => self.run.ended_us = Some(self.now_us),
            _ => self.run.is_interrupted |= container.life == Life::Working,
        }
    }

    fn note_activity(&mut self, container: &Container) {
        if is_activity(container) {
            self.active_us = self.now_us;
        }
    }

    pub(super) fn is_judged(&self, service: Service) -> bool {
        !self.departed.contains(&service)
    }

    /// Records the result of a rule about the tasks of a service.
    pub(super) fn judge(&mut self, service: Service, result: Result<(), Harm>) {
        let Err(mut harm) = result else { return };
        // A rollback to the wrong settings stops tasks, starts others or leaves slots empty.
        if self.is_rolling_back && !matches!(harm.rule, Rule::OneWriter | Rule::KeepsData) {
            harm.rule = Rule::ExactRollback;
        }
        if self.departed.insert(service) {
            self.report(Err(harm));
        }
    }

    /// Records the result of a rule whose violation changes no task.
    pub(super) fn report(&mut self, result: Result<(), Harm>) {
        if let Err(harm) = result
            && !self.has_reported(&harm)
        {
            self.harms.push(harm);
        }
    }

    pub(super) fn has_reported(&self, harm: &Harm) -> bool {
        self.harms.iter().any(|other| (other.rule, other.subject) == (harm.rule, harm.subject))
    }
}

/// Returns `true` unless a container is expected to come and go in a quiet cluster.
fn is_activity(container: &Container) -> bool {
    container.service != Service::Report && container.contents.release.flaw != Some(Flaw::Exit)
}

/// Identifies a quiet state, regardless of times and task ids.
impl Hash for Model {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        let mut containers: Vec<&Container> = self.containers.values().filter(|it| is_activity(it)).collect();
        containers.sort_by_key(|it| (it.slot(), it.node, it.life));
        for container in containers {
            (container.slot(), container.node, container.contents, container.life).hash(hasher);
        }

        (&self.machines, &self.progress, &self.updating, &self.departed).hash(hasher);
        for harm in &self.harms {
            (harm.rule, harm.subject).hash(hasher);
        }
    }
}
