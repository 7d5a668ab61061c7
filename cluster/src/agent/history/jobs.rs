//! Records the completed slots of jobs in intent.
//!
//! A job's task is never moved while it runs. No node starts the slot again until that task has exited, or its node
//! has been down for some time. See `docs/internals/rollouts.md#jobs`.

use core::time::Duration;

use crate::agent::outbox::{AgentAction, Outbox};
use crate::agent::rivals::absences::Absences;
use crate::agent::tasks::Tasks;
use crate::agent::tasks::task::Slot;
use crate::agent::turn::Turn;
use crate::clock::Instant;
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

/// The reason why a job's slot must not start now.
#[derive(Clone, Copy, Debug)]
pub(crate) enum JobHold {
    /// The slot has completed, or the job has been revoked.
    Over,
    /// The slot may run on another node.
    Elsewhere { check_at: Instant },
}

/// Records newly completed slots, and deletes the completions of jobs that were removed.
pub(crate) fn record_completions(cluster: StateRef<'_>, tasks: &Tasks, outbox: &mut Outbox) {
    let complete = tasks.values().filter(|task| task.report.state == TaskState::Complete);
    for report in complete.map(|task| &task.report) {
        let service = cluster.intent.service(&report.service);
        let Some(job) = service.filter(|service| is_current_job_task(service, report.slot, report.revision)) else {
            continue;
        };
        if mutation::on(Mutation::CompletionsForgotten) {
            break;
        }
        if !cluster.intent.is_completed(job, report.slot) {
            outbox.push(AgentAction::Complete(job.id, job.revision, report.slot));
        }
    }

    let outlived = cluster.intent.outlived();
    outbox.extend(outlived.into_iter().map(AgentAction::ForgetCompletions));
}

/// Returns why a job's slot must not start now. A local completion applies even before it has reached intent.
pub(crate) fn job_hold(
    turn: &Turn<'_>,
    tasks: &Tasks,
    absences: &Absences,
    job: &Service,
    slot: Slot,
) -> Option<JobHold> {
    let Turn { now, cluster, .. } = *turn;
    // Nodes drop a revoked job at different times, and the first to do so delete their completions.
    if cluster.intent.is_held_over(job) {
        return Some(JobHold::Over);
    }

    let mut own = tasks.values().map(|task| &task.report).filter(|task| (task.service, task.slot) == slot);
    let done_here = own.any(|task| task.state == TaskState::Complete && task.revision == job.revision);
    if done_here || cluster.intent.is_completed(job, slot.1) {
        return Some(JobHold::Over);
    }

    let last_live = if mutation::on(Mutation::StoppingJobIgnored) { TaskState::Running } else { TaskState::Stopping };
    let others = cluster.reports.iter().filter(|(node, _)| may_have_tasks(turn, absences, node));
    let mut tasks = others.flat_map(|(_, report)| report.tasks_in(slot.0, slot.1..=slot.1));
    let has_just_resumed = absences.resumed_at.is_some_and(|at| now.mono.since(at) < RESUME_WAIT);
    let waits = has_just_resumed || tasks.any(|task| task.state <= last_live);
    waits.then(|| JobHold::Elsewhere { check_at: now.mono + POLL_INTERVAL })
}

/// Returns `true` if another node may still run the tasks that it has last reported.
fn may_have_tasks(turn: &Turn<'_>, absences: &Absences, node: &NodeId) -> bool {
    let Turn { now, cluster, .. } = *turn;
    let has_just_failed =
        absences.is_recent(node, now.mono, RESTART_GRACE) && !mutation::on(Mutation::JobReplacedAtOnce);
    *node != turn.own && (cluster.membership.is_up(node) || has_just_failed)
}

/// Returns `true` if the service is a job, and this slot and revision belong to its current spec.
fn is_current_job_task(service: &Service, slot: u32, revision: u64) -> bool {
    service.spec.mode.is_job() && service.revision == revision && service.spec.has_slot(slot)
}
