//! Obstacles: what keeps this node, and not every node, from starting the tasks of a service.
//!
//! Input: the views, and the host. Output: for each such service, why. A service is looked at once its tasks have
//! failed here a few times in a row, and from then on until the obstacle is gone.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use shoal_cluster::intent::model::service::Service;
use shoal_cluster::reports::condition::NodeCondition;
use shoal_cluster::reports::task::{TaskReport, TaskState};
use shoal_cluster::{NodeId, ServiceId, Views};

use crate::executor;
use crate::network::ports::{self, Ports};
use crate::sys::host::DiskSpace;

/// Failures in a row after which the host is looked at.
const FAILURES: u64 = 3;
/// How long a service stays away whose tasks failed to start for a reason that cannot be looked at.
const UNEXPLAINED: Duration = Duration::from_secs(600);
/// The exit code of a task whose container could not be made.
const NOT_MADE: i32 = 125;

/// The services that this node cannot start.
pub(super) struct Obstacles {
    own: NodeId,
    data: PathBuf,
    ports: Arc<Ports>,
    /// Those of the last look.
    known: BTreeSet<ServiceId>,
    /// Those that run elsewhere and did not start here: the revision, the error, and since when.
    unexplained: HashMap<ServiceId, (u64, String, Instant)>,
}

impl Obstacles {
    pub(super) fn new(own: NodeId, data: &Path, ports: Arc<Ports>, noted: &[NodeCondition]) -> Self {
        let known = noted.iter().flat_map(|condition| condition.blocks.iter().copied()).collect();
        Self { own, data: data.to_owned(), ports, known, unexplained: HashMap::new() }
    }

    /// Returns why each of them cannot start now.
    pub(super) fn look(&mut self, views: &Views) -> BTreeMap<ServiceId, String> {
        let failing = views.attempts.iter().filter(|(slot, past)| {
            past.in_a_row >= FAILURES && !past.is_over() && views.assignments.get(slot) == Some(&self.own)
        });
        let failed: HashMap<ServiceId, &TaskReport> =
            failing.filter_map(|(slot, _)| Some((slot.0, last_failure(views, self.own, *slot)?))).collect();
        let closed = self.ports.closed();
        let mut found = BTreeMap::new();
        for service in views.services.iter() {
            let failure = failed.get(&service.id).copied();
            let has_closed = || ports::on_host(service).any(|port| closed.contains(&port));
            if failure.is_some() || self.known.contains(&service.id) || has_closed() {
                let why = self.probe(views, service).or_else(|| self.unexplained(views, service, failure));
                found.extend(why.map(|why| (service.id, why)));
            }
        }
        self.known = found.keys().copied().collect();
        self.unexplained.retain(|service, _| found.contains_key(service));
        found
    }

    fn probe(&self, views: &Views, service: &Service) -> Option<String> {
        let (_, task) = service.effective(views.verdict(&service.id));
        let missing = executor::host_paths(task).find(|path| !path.exists());
        let missing = missing.map(|path| format!("{} is missing", path.display()));
        let full = || DiskSpace::of(&self.data).filter(DiskSpace::is_full).map(|_| "its disk is full".to_owned());
        let taken = || ports::on_host(service).find_map(|port| self.ports.taken(port));
        missing.or_else(full).or_else(taken)
    }

    /// A task that never started here, of a revision that runs elsewhere, has failed by no fault of its image.
    fn unexplained(&mut self, views: &Views, service: &Service, failure: Option<&TaskReport>) -> Option<String> {
        let (revision, _) = service.effective(views.verdict(&service.id));
        let runs_elsewhere = || {
            let mut others = views.tasks.iter().filter(|task| task.node != self.own && task.reachable);
            others.any(|it| {
                (it.report.service, it.report.revision, it.report.state) == (service.id, revision, TaskState::Running)
            })
        };
        // While the host has what it needs, failures from before it had say nothing.
        let is_new = !self.known.contains(&service.id);
        if let Some(task) =
            failure.filter(|task| is_new && matches!(task.exit_code, None | Some(NOT_MADE)) && runs_elsewhere())
        {
            self.unexplained.insert(service.id, (revision, task.error.clone(), Instant::now()));
        }
        let (of, error, since) = self.unexplained.get(&service.id)?;
        (*of == revision && since.elapsed() < UNEXPLAINED).then(|| error.clone())
    }
}

/// Returns the newest task of a slot, if it failed on this node: the views have them newest first.
fn last_failure(views: &Views, own: NodeId, slot: (ServiceId, u32)) -> Option<&TaskReport> {
    let first = views.tasks.partition_point(|task| (task.report.service, task.report.slot) < slot);
    let task = views.tasks.get(first).filter(|task| (task.report.service, task.report.slot) == slot)?;
    (task.node == own && task.report.state == TaskState::Failed).then_some(&task.report)
}
