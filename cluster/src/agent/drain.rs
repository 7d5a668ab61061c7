//! Removes a task from DNS and load balancing a short time before the task is asked to exit.
//!
//! Clients that have just resolved the task's address keep using it until their DNS answer expires. See
//! `docs/internals/rollouts.md#draining`.

use super::task::Task;
use super::{Agent, AgentAction};
use crate::clock::Now;
use crate::id::TaskId;
use crate::io::TaskCommand;
use crate::plan::StateRef;
use crate::reports::task::TaskState;

impl Agent {
    /// Stops a task. If other tasks serve the same name, drains the task first so that clients can switch to them.
    pub(super) fn stop(&mut self, now: Now, id: TaskId, cluster: StateRef<'_>) {
        let running = self.tasks.get(&id).filter(|task| task.report.state == TaskState::Running);
        let drains = running.is_some_and(|task| others_answer(cluster, task) || self.is_replaced_here(task));

        self.advance(now, id, TaskState::Stopping);
        let command = if drains { TaskCommand::Drain(id) } else { TaskCommand::Stop(id) };
        self.actions.push_back(AgentAction::Task(command));
    }

    /// Returns `true` if a successor runs in the same slot on this node. It may have started so recently that it is
    /// not in DNS yet.
    fn is_replaced_here(&self, task: &Task) -> bool {
        self.tasks.values().any(|other| {
            other.report.id != task.report.id && other.slot() == task.slot() && other.report.state == TaskState::Running
        })
    }
}

/// Returns `true` if the name of the task's service also resolves to other tasks.
fn others_answer(cluster: StateRef<'_>, task: &Task) -> bool {
    let service = cluster.intent.service(&task.report.service);
    let names = service.and_then(|service| cluster.plan.names.services.get(service.spec.name.folded()));
    names.is_some_and(|names| names.iter().any(|addresses| *addresses != task.report.addresses))
}
