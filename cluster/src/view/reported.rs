//! Keeps the parts of the views that grow with the number of services and tasks, and rebuilds only what has changed.
//!
//! The sequence numbers of a report show which of its items are new. See `docs/internals/replication.md#shared-views`.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::cmp::Reverse;

use super::decrypted::Decrypted;
use super::{Services, TaskView, Tasks};
use crate::id::{NodeId, ServiceId, TaskId};
use crate::intent::Intent;
use crate::intent::model::service::Service;
use crate::intent::model::service::https::{Route, Target};
use crate::plan::StateRef;
use crate::plan::https::Https;
use crate::plan::placement::Assignments;
use crate::reports::item::ItemKey;
use crate::reports::listening::Listeners;
use crate::reports::usage::Usage;
use crate::reports::{Head, NodeReport};

/// The fields of [`Views`](super::Views) that have the same names, and the state that they were computed from.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reported {
    pub(super) decrypted: Decrypted,
    pub(super) https: Arc<Https>,
    pub(super) tasks: Tasks,
    pub(super) listening: Arc<BTreeMap<TaskId, Listeners>>,
    pub(super) usage: Arc<BTreeMap<TaskId, Usage>>,
    pub(super) images: Arc<BTreeMap<String, BTreeSet<NodeId>>>,
    /// The services as they are stored.
    services: Services,
    sources: BTreeMap<NodeId, Source>,
    assignments: Assignments,
    jobs: Vec<ServiceId>,
}

/// A node and its report at the last update.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Source {
    status: Status,
    head: Head,
    /// The service of each task. A report no longer has it once the task is withdrawn.
    services: BTreeMap<TaskId, ServiceId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Status {
    is_up: bool,
    is_outsider: bool,
    is_removed: bool,
}

/// The parts that an update must rebuild.
#[derive(Clone, Default)]
struct Outdated {
    /// The services, each with the nodes on which it may have new tasks.
    services: BTreeMap<ServiceId, BTreeSet<NodeId>>,
    listening: bool,
    usage: bool,
    images: bool,
}

impl Outdated {
    fn add_tasks<'a>(&mut self, node: NodeId, services: impl Iterator<Item = &'a ServiceId>) {
        self.listening = true;
        for service in services {
            self.services.entry(*service).or_default().insert(node);
        }
    }

    fn add_report(&mut self, node: NodeId, source: &Source) {
        self.add_tasks(node, source.services.values());
        self.usage = true;
        self.images = true;
    }
}

impl Source {
    /// Catches up with a later state of the same edition of a report.
    fn follow(&mut self, node: NodeId, report: &NodeReport, outdated: &mut Outdated) {
        for key in report.changed_after(self.head.seq) {
            outdated.listening |= matches!(key, ItemKey::Listeners(_));
            outdated.usage |= matches!(key, ItemKey::Usage);
            outdated.images |= matches!(key, ItemKey::Image(_));

            if let ItemKey::Task(id) = key {
                let before = self.services.remove(id);
                self.services.extend(report.tasks.get(id).map(|task| (*id, task.service)));
                outdated.add_tasks(node, before.iter().chain(self.services.get(id)));
            }
        }
        self.head = report.head();
    }
}

impl Reported {
    /// Catches up with the state of a core. The result does not depend on the earlier updates from that core.
    pub fn update(&mut self, cluster: StateRef<'_>) {
        self.follow_services(cluster.intent);
        let mut outdated = self.follow_reports(cluster);

        // Whether a job's task is desired depends on more than its assignment, so jobs are always rebuilt.
        let earlier_jobs = core::mem::replace(&mut self.jobs, cluster.intent.jobs().map(|job| job.id).collect());
        let reassigned = cluster.plan.assignments.changed_services(&self.assignments);
        for service in reassigned.iter().chain(&earlier_jobs).chain(&self.jobs) {
            outdated.services.entry(*service).or_default();
        }
        self.assignments = cluster.plan.assignments.clone();

        let mut rebuilt = BTreeMap::new();
        for (service, mut nodes) in outdated.services {
            nodes.extend(self.tasks.of(&service).iter().map(|task| task.node));
            rebuilt.insert(service, tasks(cluster, service, &nodes));
        }
        self.tasks.replace(rebuilt);

        if outdated.listening {
            self.listening = Arc::new(listening(cluster));
        }
        if outdated.usage {
            self.usage = Arc::new(usage(cluster));
        }
        if outdated.images {
            self.images = Arc::new(images(cluster, true));
        }
    }

    fn follow_services(&mut self, intent: &Intent) {
        let earlier = self.services.clone();
        self.services.follow(intent);
        self.decrypted.follow(intent, &self.services);

        if self.services.changes(&earlier).any(|change| https_claims(change.before).ne(https_claims(change.after))) {
            self.https = Arc::new(Https::of(intent.services()));
        }
    }

    fn follow_reports(&mut self, cluster: StateRef<'_>) -> Outdated {
        let mut outdated = Outdated::default();
        for (node, source) in self.sources.extract_if(.., |node, _| cluster.reports.of(node).is_none()) {
            outdated.add_report(node, &source);
        }

        for (node, report) in cluster.reports.iter() {
            let head = report.head();
            let status = Status {
                is_up: cluster.membership.is_up(node),
                is_outsider: cluster.membership.is_outsider(node),
                is_removed: cluster.intent.out().contains_key(node),
            };

            if let Some(source) = self.sources.get_mut(node) {
                if source.status == status && source.head.same_edition(&head) && source.head <= head {
                    source.follow(*node, report, &mut outdated);
                    continue;
                }
                outdated.add_report(*node, source);
            }

            let services = report.tasks.iter().map(|(id, task)| (*id, task.service)).collect();
            let source = Source { status, head, services };
            outdated.add_report(*node, &source);
            self.sources.insert(*node, source);
        }
        outdated
    }
}

fn https_claims(service: Option<&Service>) -> impl Iterator<Item = (ServiceId, (Route, Target, u64))> {
    service.into_iter().flat_map(|service| service.https_claims().map(move |claim| (service.id, claim)))
}

/// Returns the tasks that a service has on these nodes.
fn tasks(cluster: StateRef<'_>, service: ServiceId, nodes: &BTreeSet<NodeId>) -> Vec<TaskView> {
    let mut tasks = Vec::new();
    for node in nodes.iter().filter(|node| !cluster.membership.is_outsider(node)) {
        let Some(reported) = cluster.reports.of(node) else { continue };
        let reachable = cluster.membership.is_up(node);
        tasks.extend(reported.tasks_in(service, 0..=u32::MAX).map(|report| {
            let assigned = cluster.plan.assignments.get(&(service, report.slot)) == Some(node)
                || super::running::keeps_running(cluster, node, report);
            TaskView { node: *node, report: report.clone(), reachable, desired: assigned && !report.state.is_final() }
        }));
    }

    tasks.sort_by_cached_key(|task| {
        let report = &task.report;
        (report.slot, report.state.is_final(), Reverse(report.since_ms), task.node, report.id)
    });
    tasks
}

pub(super) fn images(cluster: StateRef<'_>, up: bool) -> BTreeMap<String, BTreeSet<NodeId>> {
    let mut images: BTreeMap<String, BTreeSet<NodeId>> = BTreeMap::new();
    let is_included = |node: &NodeId| cluster.membership.is_up(node) == up && !cluster.intent.out().contains_key(node);

    for (node, report) in cluster.reports.iter().filter(|(node, _)| is_included(node)) {
        for image in &report.images {
            if let Some(nodes) = images.get_mut(image) {
                nodes.insert(*node);
            } else {
                images.insert(image.clone(), BTreeSet::from([*node]));
            }
        }
    }
    images
}

fn usage(cluster: StateRef<'_>) -> BTreeMap<TaskId, Usage> {
    let reported = cluster.reports.iter().flat_map(|(_, report)| &report.usage);
    reported.map(|(task, usage)| (*task, *usage)).collect()
}

/// Returns the listeners of live tasks. A node can only describe the tasks that it reports itself.
fn listening(cluster: StateRef<'_>) -> BTreeMap<TaskId, Listeners> {
    let reported = cluster.reports.iter().flat_map(|(_, report)| {
        let is_live = |task: &TaskId| report.tasks.get(task).is_some_and(|task| !task.state.is_final());
        report.listening.iter().filter(move |(task, _)| is_live(task))
    });
    reported.map(|(task, listeners)| (*task, listeners.clone())).collect()
}
