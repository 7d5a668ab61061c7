//! Reports finished tasks and anonymous volumes as the daemon's executor does, in worlds with
//! [`like_daemon`](crate::options::Options::like_daemon).

use shoal_cluster::reports::task::{End, TaskState};
use shoal_cluster::{Input, TaskEvent, TaskOrder, TaskOutcome};

use super::World;
use crate::containers::{Container, Phase};

/// The repository of the images that declare a `VOLUME`.
pub(crate) const VOLUME_IMAGE: &str = "cache";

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

    /// Tells a core which services have anonymous volumes on its node, if they have changed since the last report.
    pub(super) fn report_anonymous_data(&mut self, node: usize) {
        if !self.options.like_daemon {
            return;
        }

        let machine = &mut self.nodes[node];
        let with_volume = machine.containers.running().filter(|it| it.spec.image.reference.starts_with(VOLUME_IMAGE));
        let services = with_volume.map(|order| order.service).collect();
        if services != machine.anonymous_data {
            machine.anonymous_data.clone_from(&services);
            self.input(node, Input::AnonymousData(services));
        }
    }
}
