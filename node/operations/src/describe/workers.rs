//! Recognises workers, which exit with code 0 on purpose and rely on their restart policy to run again.

use shoal_cluster::intent::model::service::Service;
use shoal_cluster::reports::attempts::Next;
use shoal_cluster::reports::symptoms::Symptom;
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::view::TaskView;
use shoal_cluster::{ServiceId, Views};

use super::{attempts, evidence};

/// A restart delay of this length serves as a schedule, so even a run that ends at once is intended.
const SCHEDULE_DELAY_MS: u64 = 30_000;

/// Returns `true` if the last task of a slot has exited on purpose, and another task follows it.
///
/// The task's node has already marked the exit if the task showed any sign of a server.
pub fn exits_on_purpose(views: &Views, service: &Service, slot: u32) -> bool {
    let Some(last) = last_exit(views, (service.id, slot)) else { return false };
    if last.report.outcome() != TaskState::Complete || evidence::has_clients(service) {
        return false;
    }

    let symptoms = views.symptoms.get(&last.node);
    let is_at_once = symptoms.is_some_and(|symptoms| symptoms.contains_key(&Symptom::ExitsAtOnce(service.id)));
    !is_at_once || service.spec.task.restart.delay_ms >= SCHEDULE_DELAY_MS
}

/// Returns the task whose exit has caused the last restart of a slot.
pub(crate) fn last_exit(views: &Views, slot: (ServiceId, u32)) -> Option<&TaskView> {
    attempts::last_of(views, slot, views.attempts.get(&slot).filter(|past| past.next == Next::Another)?)
}
