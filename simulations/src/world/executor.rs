//! Reports host paths and changed anonymous volumes as the daemon's executor does. In worlds with
//! [`like_daemon`](crate::options::Options::like_daemon), it also reports finished tasks.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_cluster::plan::host_paths::HomeChoices;
use shoal_cluster::reports::host_paths::{PathFinding, PathKey, PathState};
use shoal_cluster::reports::task::{End, TaskState};
use shoal_cluster::{Input, TaskEvent, TaskId, TaskOrder, TaskOutcome};

use super::{Event, World};
use crate::containers::{Container, Phase};
use crate::files::{Files, SHARED_DIRECTORY};

/// How long a container runs before it writes its first files.
const WRITE_DELAY: Duration = Duration::from_secs(1);
/// How often a daemon checks its host paths while the plan stays the same, in microseconds.
const PATH_CHECK_US: u64 = 1_000_000;

/// The last check of the host paths by one daemon.
#[derive(Clone, Debug, Default)]
pub(crate) struct PathChecks {
    plan_digest: [u8; 32],
    next_us: u64,
    findings: BTreeMap<PathKey, PathFinding>,
}

impl World {
    /// Stores the reported outcome of a task with its container, for the next daemon.
    pub(super) fn record_outcome(&mut self, node: usize, order: TaskOrder) {
        if !self.options.like_daemon {
            return;
        }

        let machine = &mut self.nodes[node];
        let own = machine.core().and_then(|core| core.reports().of(&machine.id));
        if let Some(report) = own.and_then(|own| own.tasks.get(&order.id)) {
            let outcome = TaskOutcome {
                state: report.state,
                since_ms: report.since_ms,
                exit_code: report.exit_code,
                error: report.error.clone(),
                end: report.end(),
            };
            machine.containers.finished.push((order, outcome));
        }
    }

    /// Stores the outcome that the next daemon infers for a container whose machine has lost power.
    pub(super) fn record_interruption(&mut self, node: usize, container: Container) {
        if !self.options.like_daemon {
            return;
        }

        let state = match container.phase {
            Phase::Starting => return,
            Phase::Running => TaskState::Failed,
            Phase::Stopping => TaskState::Shutdown,
        };
        let since_ms = self.nodes[node].now(self.at_us).wall_ms;
        let error = "task: interrupted".to_owned();
        let outcome = TaskOutcome { state, since_ms, exit_code: None, error, end: Some(End::Interrupted) };
        self.nodes[node].containers.finished.push((container.order, outcome));
    }

    pub(super) fn report_history(&mut self, node: usize) {
        if self.options.like_daemon {
            let finished = self.nodes[node].containers.finished.clone();
            self.input(node, Input::Task(TaskEvent::History(finished)));
        }
    }

    /// Lets a container that has just started write its files later, if it has any.
    pub(super) fn queue_write(&mut self, node: usize, order: &TaskOrder) {
        if !Files::of(order).is_empty() {
            self.queue_at(WRITE_DELAY, Event::Write { node, id: order.id });
        }
    }

    /// Writes the files of a container, unless it has exited. The daemon notices that at once.
    pub(super) fn write_files(&mut self, node: usize, id: TaskId) {
        let machine = &mut self.nodes[node];
        if let Some(container) = machine.containers.find(&id) {
            machine.files.add(Files::of(&container.order));
            self.report_changed_volumes(node);
        }
    }

    /// Tells a current core which anonymous volumes on its machine have changed.
    pub(super) fn report_changed_volumes(&mut self, node: usize) {
        let machine = &self.nodes[node];
        if machine.core().is_some() && !machine.files.changed_volumes.is_empty() {
            self.input(node, Input::ChangedVolumes(machine.files.changed_volumes.clone()));
        }
    }

    /// Tells a current core what is at the host paths that have no home. In a world without host paths, the core gets
    /// no input, so that recorded runs stay the same.
    pub(super) fn check_host_paths(&mut self, node: usize) {
        let machine = &self.nodes[node];
        let Some(core) = machine.core() else { return };
        let plan_digest = core.plan().digest;
        if plan_digest == machine.path_checks.plan_digest && self.at_us < machine.path_checks.next_us {
            return;
        }

        let mut findings = BTreeMap::new();
        for (key, check) in HomeChoices::of(core.state()).checks {
            let is_shared = self.options.shares && check.path == SHARED_DIRECTORY;
            let state = if is_shared { PathState::Shared } else { machine.files.state(&check.path) };
            findings.insert(key, PathFinding { state, file_system: None });
        }

        let checks = &mut self.nodes[node].path_checks;
        checks.plan_digest = plan_digest;
        checks.next_us = self.at_us + PATH_CHECK_US;
        if findings != checks.findings {
            checks.findings.clone_from(&findings);
            self.input(node, Input::HostPaths(findings));
        }
    }
}
