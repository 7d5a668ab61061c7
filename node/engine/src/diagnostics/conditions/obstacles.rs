//! Finds problems that prevent a service from starting on this particular node, such as a missing host path.
//!
//! A service is checked once its tasks have failed here several times in a row, when the core reports that they cannot
//! start here, or when one of its host-mode ports cannot be opened. It is then checked repeatedly until the problem is
//! gone.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use shoal_cluster::intent::model::service::Service;
use shoal_cluster::reports::condition::NodeCondition;
use shoal_cluster::reports::task::{TaskReport, TaskState};
use shoal_cluster::rules::Rules;
use shoal_cluster::view::TaskView;
use shoal_cluster::{NodeId, ServiceId, Views};
use shoal_sys::host::DiskSpace;

use crate::executor;
use crate::network::ports::{self, Ports};

/// The number of consecutive failures after which the host is checked.
const FAILURES: u64 = 3;
/// How long a service is blocked if its tasks failed to start and the checks found no cause.
const UNEXPLAINED: Duration = Duration::from_secs(600);
/// The exit code of a task whose container could not be created.
const NOT_CREATED: i32 = 125;

/// The services that this node cannot start.
pub(super) struct Obstacles {
    own: NodeId,
    data: PathBuf,
    ports: Arc<Ports>,
    /// The services that were blocked at the last check.
    blocked: BTreeSet<ServiceId>,
    /// The services that run on other nodes but failed to start here for an unknown reason.
    unexplained: HashMap<ServiceId, UnexplainedFailure>,
}

struct UnexplainedFailure {
    revision: u64,
    error: String,
    since: Instant,
}

impl Obstacles {
    pub(super) fn new(own: NodeId, data: &Path, ports: Arc<Ports>, saved: &[NodeCondition]) -> Self {
        let blocked = saved.iter().flat_map(|condition| condition.blocks.iter().copied()).collect();
        Self { own, data: data.to_owned(), ports, blocked, unexplained: HashMap::new() }
    }

    /// Returns the services that currently cannot start on this node, each with the reason.
    pub(super) fn check(&mut self, views: &Views) -> BTreeMap<ServiceId, String> {
        let failing = views.attempts.iter().filter(|(slot, past)| {
            past.in_a_row >= FAILURES && !past.is_over() && views.assignments.get(slot) == Some(&self.own)
        });
        let failed: HashMap<ServiceId, &TaskReport> =
            failing.filter_map(|(slot, _)| Some((slot.0, last_failure(views, self.own, *slot)?))).collect();
        let closed = self.ports.closed();
        let avoiding = views.inputs.services.iter().filter(|service| service.avoided.contains(&self.own));
        let reported = avoiding.map(|service| &service.id);

        let mut suspects: BTreeSet<&ServiceId> = failed.keys().chain(&self.blocked).chain(reported).collect();
        if !closed.is_empty() {
            let services = views.services.iter();
            let with_closed = services.filter(|service| ports::on_host(service).any(|port| closed.contains(&port)));
            suspects.extend(with_closed.map(|service| &service.id));
        }
        let suspects: Vec<&Service> = suspects.into_iter().filter_map(|id| views.service(id)).collect();

        let mut found = BTreeMap::new();
        for service in suspects {
            let failure = failed.get(&service.id).copied();
            if let Some(reason) = self.probe(views, service).or_else(|| self.unexplained(views, service, failure)) {
                found.insert(service.id, reason);
            }
        }

        self.blocked = found.keys().copied().collect();
        self.unexplained.retain(|service, _| found.contains_key(service));
        found
    }

    fn probe(&self, views: &Views, service: &Service) -> Option<String> {
        let (_, task) = views.effective(service);
        let missing = executor::host_paths(task).find_map(|path| match shoal_sys::host_path::exists_blocking(&path) {
            Ok(true) => None,
            Ok(false) => Some(format!("{} is missing", path.display())),
            Err(hung) => Some(hung.to_string()),
        });
        let full = || DiskSpace::of(&self.data).filter(DiskSpace::is_full).map(|_| "its disk is full".to_owned());
        let taken = || ports::on_host(service).find_map(|port| self.ports.taken(port));
        missing.or_else(full).or_else(taken)
    }

    /// Returns the error of a task that never started here although the same revision runs on another node. In that
    /// case the cause must be this node, not the image. In newer formats, the core reports such failures itself.
    fn unexplained(&mut self, views: &Views, service: &Service, failure: Option<&TaskReport>) -> Option<String> {
        if views.upgrade.rules() >= Rules::V15 {
            return None;
        }

        let (revision, _) = views.effective(service);
        let runs_elsewhere = || {
            let mut others = views.tasks.iter().filter(|task| task.node != self.own && task.reachable);
            others.any(|TaskView { report, .. }| {
                report.service == service.id && report.revision == revision && report.state == TaskState::Running
            })
        };

        // If the service was already blocked, the failure may stem from a problem that has just been fixed.
        if let Some(task) = failure
            && !self.blocked.contains(&service.id)
            && matches!(task.exit_code, None | Some(NOT_CREATED))
            && runs_elsewhere()
        {
            let failure = UnexplainedFailure { revision, error: task.error.clone(), since: Instant::now() };
            self.unexplained.insert(service.id, failure);
        }

        let failure = self.unexplained.get(&service.id)?;
        (failure.revision == revision && failure.since.elapsed() < UNEXPLAINED).then(|| failure.error.clone())
    }
}

/// Returns the newest task of a slot if it failed on this node. The views list each slot's tasks newest first.
fn last_failure(views: &Views, own: NodeId, slot: (ServiceId, u32)) -> Option<&TaskReport> {
    let tasks = views.tasks_of(&slot.0);
    let first = tasks.partition_point(|task| task.report.slot < slot.1);
    let task = tasks.get(first).filter(|task| task.report.slot == slot.1)?;
    (task.node == own && task.report.state == TaskState::Failed).then_some(&task.report)
}
