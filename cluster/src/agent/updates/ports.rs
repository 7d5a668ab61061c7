//! Fails a new version whose tasks listen only at a loopback address.
//!
//! A health check runs inside the task, so it passes even if the server listens only on 127.0.0.1. See
//! `docs/internals/rollouts.md#closed-ports`.

use alloc::format;
use core::time::Duration;

use crate::agent::history::failures::FailedSlots;
use crate::agent::outbox::Outbox;
use crate::agent::tasks::Tasks;
use crate::agent::tasks::task::PortCheck;
use crate::agent::turn::Turn;
use crate::clock::Instant;
use crate::id::TaskId;
use crate::intent::model::service::Service;
use crate::plan::rollout::Goal;
use crate::reports::NodeReport;
use crate::reports::symptoms::{PORT_NOT_LISTENING, Symptom, is_ignored};
use crate::reports::task::TaskState;

/// How long a task may listen only at a loopback address. Databases do that while they prepare their files.
const LOOPBACK_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a closed port is checked. Symptoms do not wake the agent.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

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

/// Checks the ports of the tasks of new versions. A task's monitor period does not run while it is on loopback.
///
/// A failure stops no task, because a database may be converting its files. Only a rollback does that.
pub(crate) fn watch_ports(turn: &Turn<'_>, tasks: &mut Tasks, failures: &mut FailedSlots, outbox: &mut Outbox) {
    let Turn { now, cluster, ref goals, .. } = *turn;
    let Some(own) = cluster.reports.of(&turn.own) else { return };

    for task in tasks.values_mut().filter(|task| task.report.state == TaskState::Running) {
        let Some(service) = cluster.intent.service(&task.report.service) else { continue };
        let goal = goals.of(service);

        // A task of another revision keeps its error, which explains the rollback.
        let mut waits = false;
        if task.report.revision == goal.target.revision {
            if is_checked(service, &goal) {
                waits = task.ports.waits(now.mono, task.report.id, own);
            } else {
                task.ports = PortCheck::default();
            }
        }

        if waits {
            task.running_since = None;
            outbox.wake(now.mono + POLL_INTERVAL);
        } else {
            task.running_since.get_or_insert(now.mono);
        }

        let error = task.ports.error.as_deref().unwrap_or_default();
        if task.report.error != error {
            task.report.error = error.into();
            outbox.report(&task.report);
        }
        if let Some(direction) = goal.direction()
            && waits
            && task.ports.error.is_some()
        {
            failures.report_failed_slot(task.slot(), direction, task.report.id, outbox);
        }
    }
}

/// Returns `true` if the tasks of the target must be reachable to pass. A rollback is not checked.
fn is_checked(service: &Service, goal: &Goal<'_>) -> bool {
    let is_rollback = service.rollout.is_some_and(|rollout| rollout.backward) || service.failed_update().is_some();
    goal.proof.is_some() && !is_rollback && !is_ignored(&service.spec.labels, PORT_NOT_LISTENING)
}
