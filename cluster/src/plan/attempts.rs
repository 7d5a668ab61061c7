//! Combines the restart attempts that all nodes have reported for a slot.
//!
//! This keeps a node from restarting a slot that another node has given up or finished. See
//! `docs/internals/rollouts.md#restarts`.

use alloc::collections::BTreeSet;

use super::placement::ServiceInput;
use super::rollout::Goal;
use crate::id::ServiceId;
use crate::intent::Intent;
use crate::intent::model::service::Service;
use crate::reports::Reports;
use crate::reports::attempts::{Attempts, Next};

/// Returns the most advanced attempts that any node, up or down, has reported for a slot and revision.
pub fn known<'a>(reports: &'a Reports, service: &Service, slot: u32, revision: u64) -> Option<&'a Attempts> {
    let reported = reports.iter().filter_map(|(_, report)| report.attempts.get(&(service.id, slot, revision)));
    reported.filter(|attempts| !service.ran_another_since(revision, attempts.version)).max()
}

/// Returns `true` if a slot's attempts are still needed, because the slot should run this revision or may return to
/// it.
pub fn matter(intent: &Intent, service: &Service, slot: u32, revision: u64, attempts: &Attempts) -> bool {
    let goal = Goal::of(service, intent.outcome(service));
    let may_run = goal.target.revision == revision || goal.base.is_some_and(|base| base.revision == revision);
    // Job completions are recorded in intent instead.
    let is_completed_job =
        service.spec.mode.is_job() && (attempts.next == Next::Done || intent.is_completed(service, slot));

    service.spec.has_slot(slot)
        && may_run
        && !is_completed_job
        && !service.ran_another_since(revision, attempts.version)
}

/// Returns the value of [`Inputs::finished`](super::Inputs::finished).
pub(super) fn finished_slots(
    intent: &Intent,
    reports: &Reports,
    services: &[ServiceInput],
) -> BTreeSet<(ServiceId, u32)> {
    let mut finished = BTreeSet::new();
    for service in services.iter().filter(|input| input.pinned).filter_map(|input| intent.service(&input.id)) {
        let reported = reports.iter().flat_map(|(_, report)| report.attempts_in(service.id, 0..=u32::MAX));
        for &((id, slot, revision), _) in reported.filter(|(_, attempts)| attempts.is_over()) {
            let is_target = Goal::of(service, intent.outcome(service)).target.revision == revision;
            if is_target && known(reports, service, slot, revision).is_some_and(Attempts::is_over) {
                finished.insert((id, slot));
            }
        }
    }
    finished
}
