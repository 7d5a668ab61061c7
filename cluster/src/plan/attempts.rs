//! Attempts: what all nodes together know of the tasks that a slot has had, so that none begins anew what another gave
//! up or finished.
//!
//! Input: a service, the reports of nodes. Output: the report that counts, or none. See `docs/scheduling.md#restarts`.

use super::rollout::Goal;
use crate::intent::Intent;
use crate::intent::model::service::Service;
use crate::reports::Reports;
use crate::reports::attempts::{Attempts, Next};

/// Returns what came of a slot's tasks of this revision, by the node that knows of most of them, up or not.
pub fn known<'a>(reports: &'a Reports, service: &Service, slot: u32, revision: u64) -> Option<&'a Attempts> {
    let told = reports.iter().filter_map(|(_, report)| report.attempts.get(&(service.id, slot, revision)));
    told.filter(|attempts| !service.ran_another_since(revision, attempts.version)).max()
}

/// Returns `true` if it still matters what came of a slot's tasks of this revision: the slot is to run it, or may be
/// again.
pub fn matter(intent: &Intent, service: &Service, slot: u32, revision: u64, attempts: &Attempts) -> bool {
    let goal = Goal::of(service, intent.verdict(service));
    let runs = goal.target.revision == revision || goal.base.is_some_and(|base| base.revision == revision);
    // What jobs have done is kept as intent.
    let kept = service.spec.mode.is_job() && (attempts.next == Next::Done || intent.is_completed(service, slot));
    service.spec.has_slot(slot) && runs && !kept && !service.ran_another_since(revision, attempts.version)
}
