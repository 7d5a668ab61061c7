//! Withdraws the failures that this node saw while it was cut off from the majority.
//!
//! Such a task has probably failed because it could not reach its database or its registry. The failure says nothing
//! about the revision, so it must not pause or roll back an update. See `docs/internals/rollouts.md#cut-off-nodes`.

use core::time::Duration;

use super::attempts::Restarts;
use super::failures::FailedSlots;
use super::start_failures::StartFailures;
use crate::agent::outbox::Outbox;
use crate::agent::turn::Turn;
use crate::clock::Instant;
use crate::intent::model::service::RestartCondition;

/// How long tasks may already have been failing when a node notices that it is cut off.
const DETECTION_TIME: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Isolation {
    /// Since when this node has been cut off from the majority.
    isolated_since: Option<Instant>,
}

impl Isolation {
    /// Follows this node's standing. When the node is no longer isolated, withdraws its failures and tries again.
    pub(crate) fn watch(
        &mut self,
        turn: &Turn<'_>,
        restarts: &mut Restarts,
        failures: &mut FailedSlots,
        start_failures: &mut StartFailures,
        outbox: &mut Outbox,
    ) {
        let Turn { now, cluster, .. } = *turn;
        if cluster.reports.standing(&turn.own).is_isolated() {
            self.isolated_since.get_or_insert(now.mono);
            return;
        }
        let Some(since) = self.isolated_since.take() else { return };

        failures.withdraw(outbox);
        start_failures.withdraw();

        for ((id, _), restart) in restarts.iter_mut() {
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
