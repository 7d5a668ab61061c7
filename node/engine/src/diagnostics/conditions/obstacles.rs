//! Finds problems that prevent a service from starting on this particular node, such as a missing host path.
//!
//! A service is checked once its tasks have failed here several times in a row, when the core reports that they cannot
//! start here, or when one of its host-mode ports cannot be opened. It is then checked repeatedly until the problem is
//! gone.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use shoal_cluster::intent::model::service::Service;
use shoal_cluster::reports::condition::NodeCondition;
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::{NodeId, ServiceId, Views};
use shoal_sys::host::DiskSpace;

use crate::executor;
use crate::network::ports::{self, Ports};

/// The number of consecutive failures after which the host is checked.
const FAILURES: u64 = 3;

/// The services that this node cannot start.
pub(super) struct Obstacles {
    own: NodeId,
    data: PathBuf,
    ports: Arc<Ports>,
    /// The services that were blocked at the last check.
    blocked: BTreeSet<ServiceId>,
}

impl Obstacles {
    pub(super) fn new(own: NodeId, data: &Path, ports: Arc<Ports>, saved: &[NodeCondition]) -> Self {
        let blocked = saved.iter().flat_map(|condition| condition.blocks.iter().copied()).collect();
        Self { own, data: data.to_owned(), ports, blocked }
    }

    /// Returns the services that currently cannot start on this node, each with the reason.
    pub(super) fn check(&mut self, views: &Views) -> BTreeMap<ServiceId, String> {
        let failing = views.attempts.iter().filter(|(slot, past)| {
            past.in_a_row >= FAILURES && !past.is_over() && views.assignments.get(slot) == Some(&self.own)
        });
        let failed = failing.filter(|(slot, _)| has_failed_on(views, self.own, **slot)).map(|(slot, _)| &slot.0);
        let closed = self.ports.closed();
        let avoiding = views.inputs.services.iter().filter(|service| service.avoided.contains(&self.own));
        let reported = avoiding.map(|service| &service.id);

        let mut suspects: BTreeSet<&ServiceId> = failed.chain(&self.blocked).chain(reported).collect();
        if !closed.is_empty() {
            let services = views.services.iter();
            let with_closed =
                services.filter(|service| ports::on_host(service).any(|(port, _)| closed.contains(&port)));
            suspects.extend(with_closed.map(|service| &service.id));
        }
        let suspects: Vec<&Service> = suspects.into_iter().filter_map(|id| views.service(id)).collect();

        let mut found = BTreeMap::new();
        for service in suspects {
            if let Some(reason) = self.probe(service) {
                found.insert(service.id, reason);
            }
        }

        self.blocked = found.keys().copied().collect();
        found
    }

    fn probe(&self, service: &Service) -> Option<String> {
        let task = &service.spec.task;
        let missing = executor::host_paths(task).find_map(|path| match shoal_sys::host_path::exists_blocking(&path) {
            Ok(true) => None,
            Ok(false) => Some(format!("{} is missing", path.display())),
            Err(hung) => Some(hung.to_string()),
        });
        let full = || DiskSpace::of(&self.data).filter(DiskSpace::is_full).map(|_| "its disk is full".to_owned());
        let taken = || ports::on_host(service).find_map(|port| self.ports.taken(port));
        missing.or_else(full).or_else(taken)
    }
}

/// Returns `true` if the newest task of a slot has failed on a node. The views list each slot's tasks newest first.
fn has_failed_on(views: &Views, node: NodeId, (service, slot): (ServiceId, u32)) -> bool {
    let tasks = views.tasks_of(&service);
    let newest = tasks.get(tasks.partition_point(|task| task.report.slot < slot));
    newest.is_some_and(|task| task.report.slot == slot && task.node == node && task.report.state == TaskState::Failed)
}
