//! Records what the executor reports about tasks. The next turn decides what follows.

use alloc::collections::BTreeMap;
use alloc::string::String;

use super::outbox::{AgentAction, Outbox};
use super::parts::Parts;
use super::tasks::task::{Slot, Task};
use crate::clock::Now;
use crate::id::TaskId;
use crate::io::{TaskEvent, TaskOrder};
use crate::reports::stop::StopReason;
use crate::reports::task::TaskState;

/// Handles an event from the executor.
pub(crate) fn handle_event(parts: &mut Parts, now: Now, event: TaskEvent, outbox: &mut Outbox) {
    match event {
        TaskEvent::History(finished) => {
            let last: BTreeMap<Slot, TaskId> =
                finished.iter().map(|(order, _)| ((order.service, order.slot), order.id)).collect();
            for (order, outcome) in finished {
                parts.tasks.restore(&order, outcome, last[&(order.service, order.slot)] == order.id, outbox);
            }
        }
        TaskEvent::AlreadyExited(ids) => parts.tasks.mark_already_exited(ids),
        TaskEvent::Recovered(found) => {
            parts.tasks.is_recovered = true;
            for (order, state) in found {
                adopt(parts, now, &order, state, outbox);
            }
        }
        TaskEvent::ShuttingDown => {
            parts.rivals.takeover.remember_own_slots(&parts.tasks);
            for id in parts.tasks.live().into_values().flatten() {
                parts.tasks.mark_stopping(now, id, StopReason::NodeShutdown, outbox);
            }
        }
        TaskEvent::Prepared(id) => prepared(parts, id, outbox),
        TaskEvent::Starting(id) => advance(parts, now, id, TaskState::Starting, outbox),
        TaskEvent::Running(id) => advance(parts, now, id, TaskState::Running, outbox),
        TaskEvent::Unhealthy(id) => parts.tasks.give_up(now, id, outbox),
        TaskEvent::HasAnonymousVolume(id) => parts.tasks.mark_anonymous_volume(id),
        TaskEvent::FoundFileSystem { home, id } => outbox.push(AgentAction::RecordFileSystem(home, id)),
        TaskEvent::Overdue(id) => parts.tasks.mark_overdue(id, outbox),
        TaskEvent::StartFailed { id, exit_code, error } => failed_to_start(parts, now, id, exit_code, error, outbox),
        TaskEvent::Ended { id, exit_code, error } => ended(parts, now, id, exit_code, error, outbox),
    }
}

/// Adopts a container that outlived the previous daemon. The next reconciliation decides whether to keep it.
fn adopt(parts: &mut Parts, now: Now, order: &TaskOrder, state: TaskState, outbox: &mut Outbox) {
    if !parts.tasks.adopt(now, order) {
        return;
    }

    if state == TaskState::Stopping {
        parts.tasks.mark_stopping(now, order.id, StopReason::BeforeRestart, outbox);
    } else {
        advance(parts, now, order.id, state, outbox);
    }
}

fn advance(parts: &mut Parts, now: Now, id: TaskId, state: TaskState, outbox: &mut Outbox) {
    if let Some(task) = parts.tasks.advance(now, id, state, outbox)
        && state == TaskState::Running
    {
        parts.history.start_failures.clear(task);
    }
}

/// Handles that a preparation has succeeded.
fn prepared(parts: &mut Parts, id: TaskId, outbox: &mut Outbox) {
    let Some(task) = parts.tasks.get(&id).filter(|task| task.is_preparation) else { return };
    parts.updates.preparations.set(task.slot(), task.report.revision, true);
    parts.tasks.forget(id, outbox);
}

/// Handles a task that has failed before its process started.
fn failed_to_start(
    parts: &mut Parts,
    now: Now,
    id: TaskId,
    exit_code: Option<i32>,
    error: String,
    outbox: &mut Outbox,
) {
    let lacks_image = parts.tasks.get(&id).is_some_and(|task| task.report.state < TaskState::Starting);
    if let Some(task) = parts.tasks.finish(now, id, false, exit_code, error, outbox) {
        parts.history.start_failures.add(now, task, lacks_image);
    }
}

/// Handles that a task's container has exited.
fn ended(parts: &mut Parts, now: Now, id: TaskId, exit_code: Option<i32>, error: String, outbox: &mut Outbox) {
    // A start that was cancelled has no exit code.
    let has_started = exit_code.is_some() || parts.tasks.get(&id).is_some_and(Task::has_run);
    let Some(task) = parts.tasks.finish(now, id, has_started, exit_code, error, outbox) else { return };
    // A task with a health check may exit before it has reached the running state.
    if has_started && !task.has_run() {
        parts.history.start_failures.clear(&task);
    }
    // The task's lease may have expired while this daemon was hung, and another node may have replaced the task.
    if task.has_lease {
        parts.rivals.single_writer.confirm_again(now, task.slot());
    }

    parts.history.count_exit(now, task, outbox);
}
