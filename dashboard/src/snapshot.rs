//! The state of the cluster from which pages are rendered. All text in it is untrusted.

use std::collections::BTreeSet;
use std::net::IpAddr;

use bollard::models::{self, TaskState};
use shoal_api::backups::ShownSchedule;
use shoal_api::problems::{Problem, ProblemKind, SubjectKind};
use shoal_api::schedules::ScheduleStatus;
use shoal_api::timestamp::parse_rfc3339;
use shoal_cluster::intent::model::node::Availability;
use shoal_cluster::intent::model::object::DataKind;
use shoal_cluster::intent::model::service::Reserved;
use shoal_cluster::intent::model::update::Verdict;
use shoal_cluster::membership::member::MemberState;
use shoal_cluster::{NodeId, ObjectId, ServiceId, TaskId};

use crate::history::Deployment;

const SHORT_ID_BYTES: usize = 12;

/// Live pages are rendered again only if their snapshot differs from the previous snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Snapshot {
    /// The name of the node that serves the dashboard.
    pub served_by: String,
    /// The digest of the plan. Like `intent`, it reveals changes to data that pages read through the API.
    pub plan: [u8; 32],
    pub intent: [u8; 32],
    pub conflicts: usize,
    pub problems: Vec<Problem>,
    pub nodes: Vec<Node>,
    /// The services and jobs, in order of name.
    pub services: Vec<Service>,
    /// The volumes that are tied to a node.
    pub volumes: Vec<Volume>,
    pub backups: Vec<ShownSchedule>,
    pub networks: Vec<Network>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    pub id: NodeId,
    pub name: String,
    pub state: MemberState,
    pub is_manager: bool,
    pub availability: Availability,
    pub address: String,
    pub version: String,
    pub platform: String,
    pub capacity: Amounts,
    pub reserved: Amounts,
    /// The node labels and the engine labels, as `KEY=VALUE`.
    pub labels: Vec<String>,
    pub conditions: Vec<String>,
    /// The most urgent of the node's problems.
    pub problem: Option<ProblemKind>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Amounts {
    pub nano_cpus: u64,
    pub memory_bytes: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Service {
    pub id: ServiceId,
    pub name: String,
    pub stack: Option<String>,
    /// Docker's word for the mode, such as `replicated`.
    pub mode: &'static str,
    pub is_job: bool,
    pub is_global: bool,
    pub has_health_check: bool,
    /// `false` if the service runs, but no health check, port or route shows whether it works.
    pub is_checked: bool,
    pub image: String,
    pub updated_ms: u64,
    /// Whether there is an earlier version to roll back to.
    pub has_history: bool,
    pub replicas: u32,
    /// The number of slots that should have a working task now.
    pub wanted: u64,
    /// The number of those slots that have one.
    pub running: u64,
    /// The number of completed tasks of a job, or the number of slots of a service that have done their work.
    pub completed: u64,
    /// The reservation of each task.
    pub reserved: Reserved,
    pub ports: Vec<String>,
    /// The HTTPS routes that the service holds, each as its host name and path.
    pub routes: Vec<String>,
    /// The creation and the last rollout.
    pub deployments: Vec<Deployment>,
    /// The most urgent of the service's problems.
    pub problem: Option<ProblemKind>,
    pub rollout: Option<Rollout>,
    pub schedule: Option<ScheduleStatus>,
    /// The tasks and the waiting slots, in order of slot. The history of a slot follows its current task.
    pub tasks: Vec<Task>,
    /// The number of further waiting slots.
    pub unlisted: usize,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rollout {
    pub verdict: Verdict,
    /// Whether a canary holds back the rollout.
    pub has_canary: bool,
    /// Whether the canary has started, and only an operator promotes it.
    pub needs_promotion: bool,
    pub message: String,
    pub updated: u32,
    pub total: u32,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Task {
    /// `None` for a slot that has no task.
    pub id: Option<TaskId>,
    pub slot: u32,
    /// The position in [`Snapshot::nodes`].
    pub node: Option<usize>,
    pub address: Option<IpAddr>,
    pub state: State,
    /// Whether the task runs another version than the service should.
    pub is_outdated: bool,
    /// Whether the task runs, but fails its clients, is overdue or is in a crash loop.
    pub is_failing: bool,
    pub since_ms: Option<u64>,
    /// The task's error, the way in which it fails its clients, or the reason why the slot waits.
    pub detail: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum State {
    /// The restart policy allows no further task in the slot.
    GivenUp,
    /// The slot waits for its restart delay.
    Restarting,
    Pending,
    Preparing,
    Starting,
    Stopping,
    Running,
    Failed,
    /// The task's node is down.
    Lost,
    Complete,
    Stopped,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Volume {
    pub name: String,
    /// The path on the node, if this is the home of a host path.
    pub host_path: Option<String>,
    /// The position in [`Snapshot::nodes`], or `None` if the node was removed.
    pub node: Option<usize>,
    pub services: Vec<String>,
    /// The start of the last complete backup.
    pub backed_up_ms: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Network {
    pub id: String,
    pub name: String,
    pub is_internal: bool,
    pub services: Vec<String>,
}

/// The images, secrets and configs of the cluster, in order of name.
#[derive(Clone, Debug, Default)]
pub struct Inventory {
    pub images: Vec<Image>,
    pub data: Vec<Data>,
}

#[derive(Clone, Debug, Default)]
pub struct Image {
    /// The name and tag, or the digest of an image without a name.
    pub name: String,
    /// The nodes that are up and have the image.
    pub nodes: BTreeSet<String>,
    pub services: Vec<String>,
}

/// A secret or a config, without its contents.
#[derive(Clone, Debug)]
pub struct Data {
    pub kind: DataKind,
    pub name: String,
    pub updated_ms: u64,
    pub services: Vec<String>,
    /// Whether the HTTPS proxy uses the secret as a certificate, or to order certificates.
    pub is_for_https: bool,
}

impl Snapshot {
    /// Gives each node and each service its most urgent problem, which decides its colour on all pages.
    pub fn assign_problems(&mut self) {
        let all = || self.problems.iter().flat_map(Problem::with_effects);
        for node in &mut self.nodes {
            node.problem = all().filter(|problem| node.is_affected_by(problem)).map(|problem| problem.kind).min();
        }
        for service in &mut self.services {
            service.problem = all().filter(|problem| service.is_affected_by(problem)).map(|problem| problem.kind).min();
        }
    }

    /// Finds a task by its ID, or by the short ID that commands print.
    pub(crate) fn task(&self, text: &str) -> Option<(&Service, &Task)> {
        let whole = parse_task_id(text);
        self.tasks().find(|(_, task)| match (task.id, whole) {
            (Some(id), Some(whole)) => id == whole,
            (Some(id), None) => text.len() >= SHORT_ID_BYTES && id.to_string().starts_with(text),
            (None, _) => false,
        })
    }

    /// Converts an ended task that only the API still knows. Returns `None` if its service was removed.
    pub(crate) fn archived_task(&self, task: &models::Task) -> Option<(&Service, Task)> {
        let service = ServiceId(ObjectId::parse(task.service_id.as_ref()?)?.0);
        let node = task.node_id.as_ref()?;
        let status = task.status.as_ref()?;

        let converted = Task {
            id: parse_task_id(task.id.as_ref()?),
            slot: task.slot.and_then(|slot| slot.try_into().ok()).unwrap_or(0),
            node: self.nodes.iter().position(|known| known.id.to_string() == *node),
            state: match status.state {
                Some(TaskState::COMPLETE) => State::Complete,
                Some(TaskState::FAILED | TaskState::REJECTED) => State::Failed,
                _ => State::Stopped,
            },
            address: None,
            is_outdated: false,
            is_failing: false,
            since_ms: status.timestamp.as_deref().and_then(parse_rfc3339),
            detail: status.err.clone().unwrap_or_default(),
        };
        Some((self.services.iter().find(|known| known.id == service)?, converted))
    }

    pub(crate) fn service(&self, name: &str) -> Option<&Service> {
        self.services.iter().find(|service| service.name.eq_ignore_ascii_case(name))
    }

    /// Returns the position of a node. If two nodes have the name, the node that is up is chosen.
    pub(crate) fn node_position(&self, name: &str) -> Option<usize> {
        let named = self.nodes.iter().enumerate().filter(|(_, node)| node.name.eq_ignore_ascii_case(name));
        named.max_by_key(|(_, node)| node.state.is_up()).map(|(position, _)| position)
    }

    /// Returns the name of a task, such as `web.1`. The task of a global service is named after its node.
    pub(crate) fn task_name(&self, service: &Service, task: &Task) -> String {
        match task.node.filter(|_| service.is_global) {
            Some(node) => format!("{}.{}", service.name, self.nodes[node].name),
            None if service.is_global => service.name.clone(),
            None => format!("{}.{}", service.name, task.slot),
        }
    }

    /// Returns the tasks of all services, including their history.
    pub(crate) fn tasks(&self) -> impl Iterator<Item = (&Service, &Task)> {
        self.services.iter().flat_map(|service| service.tasks.iter().map(move |task| (service, task)))
    }

    /// Returns the current tasks of each node, in the order of [`Self::nodes`].
    pub(crate) fn tasks_by_node(&self) -> Vec<Vec<(&Service, &Task)>> {
        let mut by_node = vec![Vec::new(); self.nodes.len()];
        for (service, task) in self.tasks().filter(|(_, task)| !task.state.is_history()) {
            if let Some(node) = task.node {
                by_node[node].push((service, task));
            }
        }
        by_node
    }
}

impl Node {
    fn is_affected_by(&self, problem: &Problem) -> bool {
        // A new machine can have the name of a node that is down.
        problem.kind.subject_kind() == SubjectKind::Node
            && problem.subject == self.name
            && matches!(problem.kind, ProblemKind::NodeDown | ProblemKind::NodeMaintenance) != self.state.is_up()
    }
}

impl Service {
    /// Returns the number of slots that should have a working task, but have none.
    pub(crate) fn missing_tasks(&self) -> u64 {
        self.wanted - self.running
    }

    /// Returns `true` if a problem concerns the service or one of its host names.
    pub fn is_affected_by(&self, problem: &Problem) -> bool {
        let subject = problem.subject.as_str();
        match problem.kind.subject_kind() {
            SubjectKind::Service => subject == self.name,
            SubjectKind::Host => self.routes.iter().any(|route| route.split('/').next() == Some(subject)),
            _ => false,
        }
    }

    pub(crate) fn has_pending_tasks(&self) -> bool {
        self.tasks.iter().any(|task| task.state == State::Pending)
    }

    pub(crate) fn has_canary(&self) -> bool {
        self.rollout.as_ref().is_some_and(|rollout| rollout.has_canary)
    }

    /// Returns the tasks that are not history.
    pub(crate) fn current_tasks(&self) -> impl Iterator<Item = &Task> {
        self.tasks.iter().filter(|task| !task.state.is_history())
    }

    /// Returns the rollout while it is running or paused.
    pub(crate) fn active_rollout(&self) -> Option<&Rollout> {
        self.rollout.as_ref().filter(|rollout| rollout.verdict.is_open() || rollout.verdict.is_paused())
    }
}

impl Amounts {
    pub fn add(&mut self, reserved: Reserved) {
        self.nano_cpus = self.nano_cpus.saturating_add(reserved.nano_cpus);
        self.memory_bytes = self.memory_bytes.saturating_add(reserved.memory_bytes);
    }
}

impl std::iter::Sum for Amounts {
    fn sum<I: Iterator<Item = Self>>(amounts: I) -> Self {
        amounts.fold(Self::default(), |sum, next| Self {
            nano_cpus: sum.nano_cpus.saturating_add(next.nano_cpus),
            memory_bytes: sum.memory_bytes.saturating_add(next.memory_bytes),
        })
    }
}

impl State {
    /// Returns `true` if the task no longer stands for its slot.
    pub fn is_history(self) -> bool {
        self >= Self::Failed
    }
}

fn parse_task_id(text: &str) -> Option<TaskId> {
    ObjectId::parse(text).map(|id| TaskId(id.0))
}

/// Returns a key that sorts `node2` before `node10`.
pub fn natural_order(name: &str) -> (String, usize, String) {
    let stem = name.trim_end_matches(|character: char| character.is_ascii_digit());
    (stem.to_ascii_lowercase(), name.len(), name.to_owned())
}
