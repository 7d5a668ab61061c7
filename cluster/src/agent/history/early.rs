//! Holds back the exits that happen before the first reconciliation, when the agent does not know the cluster yet.

use alloc::vec::Vec;

use super::attempts::Restarts;
use super::failures::FailedSlots;
use super::servers::{restore_stopped_servers, server_signs};
use crate::agent::outbox::Outbox;
use crate::agent::tasks::Tasks;
use crate::agent::tasks::task::Task;
use crate::agent::turn::Turn;
use crate::clock::Now;
use crate::reports::task::TaskState;

#[derive(Clone, Debug)]
pub(crate) struct EarlyExits {
    /// The tasks that exited by themselves before the first reconciliation, with their exit times. `None` afterwards.
    early: Option<Vec<(Now, Task)>>,
}

impl Default for EarlyExits {
    fn default() -> Self {
        Self { early: Some(Vec::new()) }
    }
}

impl EarlyExits {
    /// Counts a task that exited by itself, or holds it back until the first reconciliation.
    pub(crate) fn count(
        &mut self,
        now: Now,
        task: Task,
        restarts: &mut Restarts,
        failures: &mut FailedSlots,
        outbox: &mut Outbox,
    ) {
        match &mut self.early {
            Some(early) => early.push((now, task)),
            None => restarts.count(now, &task, failures, outbox),
        }
    }

    /// Counts the exits that happened before the first reconciliation, such as exits while the daemon was down.
    /// Ignores revisions that no slot should run.
    pub(crate) fn count_early(
        &mut self,
        turn: &Turn<'_>,
        tasks: &mut Tasks,
        restarts: &mut Restarts,
        failures: &mut FailedSlots,
        outbox: &mut Outbox,
    ) {
        let Turn { cluster, ref goals, .. } = *turn;
        let Some(early) = self.early.take() else { return };
        restore_stopped_servers(cluster, tasks, outbox);

        for (at, mut task) in early {
            let slot = task.slot();
            let revision = task.report.revision;
            let Some(service) = cluster.intent.service(&slot.0) else { continue };
            let goal = goals.of(service);
            let mut aims = [Some(goal.target), goal.base].into_iter().flatten();
            let Some(aim) = aims.find(|aim| aim.revision == revision) else { continue };

            restarts.follow(slot, service, revision);
            restarts.learn(at, cluster, slot, service, aim);
            task.trial = goals.trial(service, slot.1, revision);
            task.signs = server_signs(at, turn, tasks, &task);
            if task.report.state == TaskState::Complete && task.is_server(at.mono) {
                task.mark_stopped_server();
                tasks.insert(task.clone(), outbox);
            }
            restarts.count(at, &task, failures, outbox);
        }
    }
}
