//! Fails a new version whose tasks listen only at a loopback address.
//!
//! A health check runs inside the task, so it passes even if the server listens only on 127.0.0.1. See
//! `docs/internals/rollouts.md#closed-ports`.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use super::rolling::{Goals, wake};
use super::{Agent, AgentAction};
use crate::clock::{Instant, Now};
use crate::id::TaskId;
use crate::intent::model::service::Service;
use crate::plan::StateRef;
use crate::plan::rollout::Goal;
use crate::reports::NodeReport;
use crate::reports::symptoms::{PORT_NOT_LISTENING, Symptom, is_ignored};
use crate::reports::task::TaskState;

/// How long a task may listen only at a loopback address. Databases do that while they prepare their files.
const LOOPBACK_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a closed port is checked. Symptoms do not wake the agent.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long a task of a new version has listened only at a loopback address.
#[derive(Clone, Debug, Default)]
pub(super) struct PortCheck {
    on_loopback_since: Option<Instant>,
    /// The error of a task that has failed the check.
    pub(super) error: Option<String>,
}

impl PortCheck {
    /// Returns `true` if the update must wait for the task, and sets the error once it has waited for too long.
    fn waits(&mut self, now: Instant, task: TaskId, own: &NodeReport) -> bool {
        // A closed port is no mistake: the server may be slow, be a standby, or no longer need the port.
        let Some(port) = own.symptoms.get(&Symptom::LoopbackOnly(task)) else {
            *self = Self::default();
            return false;
        };

        if now.since(*self.on_loopback_since.get_or_insert(now)) >= LOOPBACK_TIMEOUT {
            self.error =
                Some(format!("task: listens on port {port} only at a loopback address, which clients cannot reach"));
        }
        true
    }
}

impl Agent {
    /// Checks the ports of the tasks of new versions. A task's monitor period does not run while it is on loopback.
    ///
    /// A failure stops no task, because a database may be converting its files. Only a rollback does that.
    pub(super) fn watch_ports<'a>(&mut self, now: Now, cluster: StateRef<'a>, goals: &mut Goals<'a>) {
        let Some(own) = cluster.reports.of(&self.own) else { return };
        let mut failed = Vec::new();
        for task in self.tasks.values_mut().filter(|task| task.report.state < TaskState::Stopping) {
            let Some(service) = cluster.intent.service(&task.report.service) else { continue };
            let is_running = task.report.state == TaskState::Running;

            let waits = is_running
                && is_checked(service, &goals.of(service), task.report.revision)
                && task.ports.waits(now.mono, task.report.id, own);
            if waits {
                task.running_since = None;
                wake(&mut self.wake_at, now.mono + POLL_INTERVAL);
            } else if is_running {
                task.running_since.get_or_insert(now.mono);
            }

            let error = task.ports.error.as_deref().unwrap_or_default();
            if is_running && task.report.error != error {
                task.report.error = error.into();
                self.actions.push_back(AgentAction::Report(task.report.clone()));
            }
            if let Some(direction) = goals.of(service).direction()
                && waits
                && task.ports.error.is_some()
            {
                failed.push((task.slot(), direction, task.report.id));
            }
        }

        for (slot, direction, id) in failed {
            self.report_failed_slot(slot, direction, id);
        }
    }
}

/// Returns `true` if the tasks of a revision must be reachable to pass. A rollback is not checked.
fn is_checked(service: &Service, goal: &Goal<'_>, revision: u64) -> bool {
    let is_rollback = service.rollout.is_some_and(|rollout| rollout.backward) || service.failed_update().is_some();
    goal.proof.is_some()
        && revision == goal.target.revision
        && !is_rollback
        && !is_ignored(&service.spec.labels, PORT_NOT_LISTENING)
}
