//! Decides whether a slot that is assigned to this node may start a task now, and names the reason if it may not.

use crate::address::Block;
use crate::agent::history::jobs::{JobHold, job_hold};
use crate::agent::history::restart::Restart;
use crate::agent::parts::Parts;
use crate::agent::resources::exclusive::{Offer, may_evict, offer};
use crate::agent::rivals::guard::{POLL_INTERVAL, guard_wait};
use crate::agent::rivals::removed_writers::awaits_removed_writer;
use crate::agent::rivals::single_writer::WriterCheck;
use crate::agent::storage::anonymous::ClaimWait;
use crate::agent::storage::claims::is_away;
use crate::agent::turn::Turn;
use crate::agent::updates::candidate::Candidate;
use crate::agent::updates::constraints::awaits_turn_elsewhere;
use crate::agent::updates::rolling::keeps_running_tasks;
use crate::clock::Instant;
use crate::id::TaskId;
use crate::intent::model::service::generic::Supplies;
use crate::mutation::{self, Mutation};
use crate::reports::stop::StopReason;
use crate::reports::task::TaskState;
use crate::reports::waits::Wait;

/// The decision about a slot's next task.
#[derive(Debug)]
pub(crate) struct Admission {
    /// The address block and the generic resources for the task, or the reason why the slot waits.
    pub(crate) result: Result<(Block, Supplies), Wait>,
    pub(crate) notes: Notes,
}

/// What the agent must do or remember because of the checks that a slot has reached, whatever their result.
#[derive(Debug, Default)]
pub(crate) struct Notes {
    /// When the slot must be checked again, because it waits for something that does not wake the agent.
    pub(crate) check_at: Option<Instant>,
    /// The slot's restart state for the revision that it should run.
    pub(crate) restart: Option<Restart>,
    /// Whether the slot must wait as if it had just been assigned to this node.
    pub(crate) arrives_again: bool,
    pub(crate) writers: Option<WriterCheck>,
    /// A task that must stop, because it holds the slot's resources.
    pub(crate) evict: Option<(TaskId, StopReason)>,
}

pub(crate) fn next_for_slot<'a>(parts: &Parts, turn: &Turn<'a>, candidate: Candidate<'a, '_>) -> Admission {
    let mut notes = Notes::default();
    let result = check(parts, turn, candidate, &mut notes);
    Admission { result, notes }
}

/// The order matters, because several checks leave notes that a slot must not cause while it waits for an earlier
/// reason.
fn check<'a>(
    parts: &Parts,
    turn: &Turn<'a>,
    candidate: Candidate<'a, '_>,
    notes: &mut Notes,
) -> Result<(Block, Supplies), Wait> {
    let Turn { now, cluster, ref goals, .. } = *turn;
    let Parts { tasks, rivals, storage, history, .. } = parts;
    let Candidate { slot, service, aim, .. } = candidate;

    // The check of a job sets a timer, so it also runs for an occupied slot.
    let hold = if service.spec.mode.is_job() { job_hold(turn, tasks, &rivals.absences, service, slot) } else { None };
    if let Some(JobHold::Elsewhere { check_at }) = hold {
        notes.check_at = Some(check_at);
    }

    let is_occupied = is_occupied(parts, turn, candidate);
    if is_occupied && is_update_without_key(parts, turn, candidate) {
        return Err(Wait::Key);
    }
    if is_occupied || (mutation::on(Mutation::LostSlot) && slot.1 == 3) {
        return Err(Wait::Occupied);
    }
    if hold.is_some() {
        return Err(Wait::Job);
    }
    if awaits_turn_elsewhere(turn, service, slot.1) {
        return Err(Wait::Turn);
    }
    if !service.spec.mode.is_global() && is_away(turn, service, slot.1, aim.task) {
        return Err(Wait::VolumeElsewhere);
    }
    if storage.held.is_held(cluster, service, aim.task, slot.1) {
        return Err(Wait::VolumeHeld);
    }
    if turn.lacks_key(aim.task) {
        return Err(Wait::Key);
    }
    match storage.anonymous.claim_wait(turn, tasks, &rivals.takeover, service, slot, aim.task) {
        Some(ClaimWait::Claim) => return Err(Wait::OtherWriter),
        Some(ClaimWait::Format { until }) => {
            notes.check_at = Some(until);
            return Err(Wait::VolumeElsewhere);
        }
        None => {}
    }
    if let Some(wait) = storage.host_paths.home_wait(cluster, service, slot.1, aim) {
        return Err(wait);
    }

    // This moves the slot to the new revision, and a slot that has moved stays moved.
    let restart = notes.restart.insert(history.restarts.preview(turn, slot, service, aim));
    if history.start_failures.excuses_delay(turn, slot, restart) {
        restart.skip_delay();
    }
    if !restart.is_ready() {
        return Err(Wait::RestartPolicy);
    }
    let block = turn.block.ok_or(Wait::Addresses)?;

    // These checks report the wait and ask other nodes, which a finished slot must not do.
    let needs = service.spec.needs(aim.task, cluster.intent.claims());
    // The guard applies to every slot, including a slot that belongs here.
    let guard_wait = needs.and_then(|needs| guard_wait(turn, &rivals.takeover, needs, service, slot));
    if guard_wait.is_some() || !rivals.takeover.allows(turn, tasks, service, slot, aim.task) {
        notes.check_at = Some(now.mono + POLL_INTERVAL);
        // A link can return for a moment, so the other side must confirm that it has heard from this node.
        notes.arrives_again = needs.is_some();
        return Err(guard_wait.unwrap_or(Wait::Takeover));
    }
    notes.writers = rivals.check_writers(turn, slot, service);
    if notes.writers.as_ref().is_some_and(|writers| !writers.is_free) {
        return Err(Wait::OtherWriter);
    }
    if awaits_removed_writer(turn, tasks, slot.1, aim.task) {
        return Err(Wait::RemovedWriter);
    }

    // This check comes last, because it may stop another task to free its resources.
    let target = Some(goals.of(service).target.revision).filter(|target| *target == aim.revision);
    match offer(turn, tasks, slot, aim.task, target) {
        Offer::Free(resources) => Ok((block, resources)),
        Offer::Taken { evict } => {
            notes.evict = evict.map(|id| (id, StopReason::ResourcesNeeded));
            Err(Wait::Resources)
        }
    }
}

/// Returns `true` if the slot has a live task, unless that is a single predecessor in a start-first update.
fn is_occupied<'a>(parts: &Parts, turn: &Turn<'a>, candidate: Candidate<'a, '_>) -> bool {
    let goals = &turn.goals;
    let Candidate { slot, service, aim, before, live } = candidate;
    let task = match live {
        [] => return false,
        [id] => &parts.tasks[id].report,
        _ => return true,
    };

    let is_predecessor = task.state == TaskState::Running && task.revision != aim.revision;
    !is_predecessor
        || keeps_running_tasks(turn, &parts.history.start_failures, service, aim)
        || !goals.starts_beside(service, slot.1, before)
        || (may_evict(aim) && !parts.updates.preparations.is_prepared(&parts.tasks, service, slot.1, aim))
}

/// Returns `true` if the slot keeps an outdated task, and this node cannot decrypt the values of its successor.
fn is_update_without_key(parts: &Parts, turn: &Turn<'_>, candidate: Candidate<'_, '_>) -> bool {
    let Candidate { aim, live, .. } = candidate;
    live.iter().all(|id| parts.tasks[id].report.revision != aim.revision) && turn.lacks_key(aim.task)
}
