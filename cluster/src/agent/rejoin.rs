//! Withdraws the failures that this node saw while it was cut off from the majority.
//!
//! Such a task has probably failed because it could not reach its database or its registry. The failure says nothing
//! about the revision, so it must not pause or roll back an update. See `docs/internals/rollouts.md#cut-off-nodes`.

use core::time::Duration;

use super::{Agent, AgentAction};
use crate::clock::Now;
use crate::intent::model::service::RestartCondition;
use crate::plan::StateRef;

/// How long tasks may already have been failing when a node notices that it is cut off.
const DETECTION_TIME: Duration = Duration::from_secs(30);

impl Agent {
    /// Follows this node's standing. When the node is no longer isolated, withdraws its failures and tries again.
    pub(super) fn watch_standing(&mut self, now: Now, cluster: StateRef<'_>) {
        if cluster.reports.standing(&self.own).is_isolated() {
            self.isolated_since.get_or_insert(now.mono);
            return;
        }
        let Some(since) = self.isolated_since.take() else { return };

        for (service, direction) in core::mem::take(&mut self.failures).into_keys() {
            self.actions.push_back(AgentAction::ReportFailures(service, direction, None));
        }
        self.start_failures.withdraw();

        for ((id, _), restart) in &mut self.slots {
            let Some(service) = cluster.intent.service(id) else { continue };
            if restart.failed_at().is_none_or(|at| at + DETECTION_TIME < since) {
                continue;
            }

            // A job, or a task that must not be restarted, may not be safe to run again.
            let task = &service.spec.task;
            if service.spec.mode.is_job() || task.restart.condition == RestartCondition::None {
                restart.skip_delay();
            } else {
                restart.try_again();
            }
        }
    }
}
