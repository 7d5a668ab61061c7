//! Removes a task from DNS and load balancing a short time before the task is asked to exit.
//!
//! Clients that have just resolved the task's address keep using it until their DNS answer expires. See
//! `docs/internals/rollouts.md#draining`.

use crate::agent::outbox::{AgentAction, Outbox};
use crate::agent::tasks::Tasks;
use crate::agent::tasks::task::Task;
use crate::agent::turn::Turn;
use crate::clock::Now;
use crate::id::TaskId;
use crate::io::TaskCommand;
use crate::plan::StateRef;
use crate::reports::stop::StopReason;
use crate::reports::task::TaskState;

/// Stops a task. If other tasks serve the same name, drains the task first so that clients can switch to them.
pub(crate) fn stop_task(turn: &Turn<'_>, tasks: &mut Tasks, id: TaskId, reason: StopReason, outbox: &mut Outbox) {
    let Turn { now, cluster, .. } = *turn;
    let running = tasks.get(&id).filter(|task| task.report.state == TaskState::Running);
    let drains = running.is_some_and(|task| others_answer(cluster, task) || is_replaced_here(tasks, task));

    tasks.mark_stopping(now, id, reason, outbox);
    let command = if drains { TaskCommand::Drain(id) } else { TaskCommand::Stop(id) };
    outbox.push(AgentAction::Task(command));
}

/// Returns `true` if a successor runs in the same slot on this node. It may have started so recently that it is
/// not in DNS yet.
fn is_replaced_here(tasks: &Tasks, task: &Task) -> bool {
    tasks.values().any(|other| {
        other.report.id != task.report.id && other.slot() == task.slot() && other.report.state == TaskState::Running
    })
}

/// Returns `true` if the name of the task's service also resolves to other tasks.
fn others_answer(cluster: StateRef<'_>, task: &Task) -> bool {
    let service = cluster.intent.service(&task.report.service);
    let names = service.and_then(|service| cluster.plan.names.services.get(service.spec.name.folded()));
    names.is_some_and(|names| names.iter().any(|addresses| *addresses != task.report.addresses))
}

/// Stops a task without a drain, in an [emergency](StopReason::emergency). This also ends a drain that has begun.
pub(crate) fn stop_at_once(now: Now, tasks: &mut Tasks, id: TaskId, reason: StopReason, outbox: &mut Outbox) {
    debug_assert!(reason.emergency().is_some(), "other stops wait for the task's clients");
    let Some(task) = tasks.get(&id).filter(|task| !task.report.state.is_final()) else { return };
    let is_repeated = task.emergency().is_some();

    tasks.mark_stopping(now, id, reason, outbox);
    if !is_repeated {
        outbox.push(AgentAction::Task(TaskCommand::Stop(id)));
    }
}
