//! Records the completed slots of jobs in intent.
//!
//! A job's task is never moved while it runs. No node starts the slot again until that task has exited, or its node
//! has been down for some time. See `docs/internals/rollouts.md#jobs`.

use core::time::Duration;

use super::rolling::wake;
use super::{Agent, AgentAction, Slot};
use crate::clock::Now;
use crate::id::NodeId;
use crate::intent::model::service::Service;
use crate::mutation::{self, Mutation};
use crate::plan::StateRef;
use crate::reports::task::TaskState;

/// How long a node must be down before its task of a job is replaced. The task outlives a crash of the daemon.
const RESTART_GRACE: Duration = Duration::from_secs(30);
/// How long a node needs after a pause to learn whether another node has taken over one of its slots.
const RESUME_WAIT: Duration = Duration::from_secs(5);
/// How often a waiting slot is checked. The exits of remote tasks do not wake the agent.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

impl Agent {
    /// Records newly completed slots, and deletes the completions of jobs that were removed.
    pub(super) fn record_completions(&mut self, cluster: StateRef<'_>) {
        let complete = self.tasks.values().filter(|task| task.report.state == TaskState::Complete);
        for report in complete.map(|task| &task.report) {
            let service = cluster.intent.service(&report.service);
            let Some(job) = service.filter(|service| is_current_job_task(service, report.slot, report.revision)) else {
                continue;
            };
            if mutation::on(Mutation::CompletionsForgotten) {
                break;
            }
            if !cluster.intent.is_completed(job, report.slot) {
                self.actions.push_back(AgentAction::Complete(job.id, job.revision, report.slot));
            }
        }

        let outlived = cluster.intent.outlived();
        self.actions.extend(outlived.into_iter().map(AgentAction::ForgetCompletions));
    }

    /// Returns `true` if a job's slot must not start now, because it has completed, may run on another node, or
    /// belongs to a revoked job. A local completion applies even before it has reached intent.
    pub(super) fn holds_job(&mut self, now: Now, job: &Service, slot: Slot, cluster: StateRef<'_>) -> bool {
        // Nodes drop a revoked job at different times, and the first to do so delete their completions.
        if cluster.intent.is_held_over(job) {
            return true;
        }

        let mut own = self.tasks.values().map(|task| &task.report).filter(|task| (task.service, task.slot) == slot);
        let done_here = own.any(|task| task.state == TaskState::Complete && task.revision == job.revision);
        if done_here || cluster.intent.is_completed(job, slot.1) {
            return true;
        }

        let last_live =
            if mutation::on(Mutation::StoppingJobIgnored) { TaskState::Running } else { TaskState::Stopping };
        let others = cluster.reports.iter().filter(|(node, _)| self.may_have_tasks(now, node, cluster));
        let mut tasks = others.flat_map(|(_, report)| report.tasks_in(slot.0, slot.1..=slot.1));
        let has_just_resumed = self.resumed_at.is_some_and(|at| now.mono.since(at) < RESUME_WAIT);
        let waits = has_just_resumed || tasks.any(|task| task.state <= last_live);
        if waits {
            wake(&mut self.wake_at, now.mono + POLL_INTERVAL);
        }
        waits
    }

    /// Returns `true` if another node may still run the tasks that it has last reported.
    fn may_have_tasks(&self, now: Now, node: &NodeId, cluster: StateRef<'_>) -> bool {
        let has_just_failed =
            self.absences.is_recent(node, now.mono, RESTART_GRACE) && !mutation::on(Mutation::JobReplacedAtOnce);
        *node != self.own && (cluster.membership.is_up(node) || has_just_failed)
    }
}

/// Returns `true` if the service is a job, and this slot and revision belong to its current spec.
fn is_current_job_task(service: &Service, slot: u32, revision: u64) -> bool {
    service.spec.mode.is_job() && service.revision == revision && service.spec.has_slot(slot)
}
