//! Reports the slots that have failed on this node during rollouts.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::time::Duration;

use crate::agent::outbox::{AgentAction, Outbox};
use crate::agent::tasks::task::{Slot, Task};
use crate::id::{RolloutDirection, ServiceId, TaskId};
use crate::limits::FAILED_SLOTS_MAX;
use crate::mutation::{self, Mutation};
use crate::plan::StateRef;
use crate::reports::item::Failures;

#[derive(Clone, Debug, Default)]
pub(crate) struct FailedSlots {
    failures: BTreeMap<(ServiceId, RolloutDirection), Failures>,
}

impl FailedSlots {
    /// Records that a monitored task exited by itself. `last` means that the slot will not restart.
    pub(crate) fn record_failure(&mut self, task: &Task, ran: Duration, last: bool, outbox: &mut Outbox) {
        if let Some(trial) = task.trial.filter(|trial| ran < trial.monitor || last || !task.has_run()) {
            self.report_failed_slot(task.slot(), trial.direction, task.report.id, outbox);
        }
    }

    /// Reports that a slot has failed in a rollout.
    pub(crate) fn report_failed_slot(
        &mut self,
        (service, slot): Slot,
        direction: RolloutDirection,
        task: TaskId,
        outbox: &mut Outbox,
    ) {
        if mutation::on(Mutation::FailuresForgotten) {
            return;
        }

        let first = || Failures { slots: BTreeSet::new(), task };
        let failures = self.failures.entry((service, direction)).or_insert_with(first);
        if failures.slots.len() < FAILED_SLOTS_MAX && failures.slots.insert(slot) {
            outbox.push(AgentAction::ReportFailures(service, direction, Some(failures.clone())));
        }
    }

    /// Retracts the failures of rollouts that have been replaced or removed.
    pub(crate) fn forget_failures(&mut self, cluster: StateRef<'_>, outbox: &mut Outbox) {
        let gone = |(service, direction): &&(ServiceId, RolloutDirection)| {
            let rollout = cluster.intent.service(service).and_then(|service| service.rollout);
            rollout.is_none_or(|rollout| *direction != rollout.id.forward() && *direction != rollout.id.rollback())
        };
        let gone: Vec<(ServiceId, RolloutDirection)> = self.failures.keys().filter(gone).copied().collect();

        for (service, direction) in gone {
            self.failures.remove(&(service, direction));
            outbox.push(AgentAction::ReportFailures(service, direction, None));
        }
    }

    /// Retracts all failures.
    pub(crate) fn withdraw(&mut self, outbox: &mut Outbox) {
        for (service, direction) in core::mem::take(&mut self.failures).into_keys() {
            outbox.push(AgentAction::ReportFailures(service, direction, None));
        }
    }
}
