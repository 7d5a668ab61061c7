//! Reports a rollout's local progress.
//!
//! The goal and the watermark of each rollout come from `crate::plan::rollout`. This module reports the tasks that
//! have run long enough and the slots that failed. See `docs/internals/rollouts.md#rollouts`.

use alloc::collections::BTreeSet;
use core::time::Duration;

use crate::agent::history::History;
use crate::agent::history::attempts::Restarts;
use crate::agent::history::restart::Restart;
use crate::agent::history::start_failures::StartFailures;
use crate::agent::history::start_failures::evidence::has_exited;
use crate::agent::outbox::{AgentAction, Outbox};
use crate::agent::tasks::Tasks;
use crate::agent::tasks::task::Slot;
use crate::agent::turn::Turn;
use crate::intent::model::service::Service;
use crate::mutation::{self, Mutation};
use crate::plan::rollout::Aim;
use crate::plan::{StateRef, attempts};
use crate::reports::attempts::Next;
use crate::reports::task::TaskState;

/// Returns the target if the slot has been updated on this node, and otherwise the revision of its live task.
///
/// A slot with a live task of the target has been updated, even if this daemon never saw the update, so a
/// restarted daemon does not revert the slot. A slot with only outdated live tasks has not been updated, and waits
/// for its turn.
pub(crate) fn revision_of(tasks: &Tasks, restarts: &Restarts, slot: &Slot, target: u64) -> Option<u64> {
    let live = || tasks.values().filter(|task| task.slot() == *slot && !task.report.state.is_final());
    if live().any(|task| task.report.revision == target) {
        return Some(target);
    }
    let predecessor = live().find(|task| task.report.state < TaskState::Stopping).map(|task| task.report.revision);
    predecessor.or_else(|| restarts.get(slot).map(Restart::revision).filter(|last| *last == target))
}

/// Records in intent which slots have left the base.
pub(crate) fn record_progress(cluster: StateRef<'_>, tasks: &mut Tasks, outbox: &mut Outbox) {
    let mut updated = BTreeSet::new();
    let mut outdated = BTreeSet::new();
    for task in tasks.values() {
        let Some(service) = cluster.intent.service(&task.report.service) else { continue };
        // The base also outlasts a completion that has not worked.
        if cluster.intent.outcome(service).has_worked || service.other_base().is_none() {
            continue;
        }

        // A task that could not be started has changed no data, and an exit may belong to an earlier rollout.
        let is_running = task.report.state == TaskState::Running;
        let is_of_rollout = task.trial.is_some_and(|trial| trial.direction == service.rollout_id().forward());
        if task.report.revision != service.revision {
            if is_running {
                outdated.insert(task.slot());
            }
        } else if (is_running || (is_of_rollout && has_exited(&task.report)))
            && !cluster.intent.has_left_base(service, task.report.slot)
            && let Some(version) = cluster.intent.progress_version(service)
        {
            updated.insert((task.slot(), version));
        }
    }

    // With start-first, the old task serves the slot until it is stopped, and the new task may never replace it.
    for task in tasks.values_mut().filter(|task| task.report.state.is_final()) {
        if outdated.contains(&task.slot()) {
            task.trial = None;
        }
    }
    for ((service, slot), version) in updated.into_iter().filter(|(slot, _)| !outdated.contains(slot)) {
        outbox.push(AgentAction::Complete(service, version, slot));
    }
}

/// Updates which tasks are monitored, and reports the tasks that have run long enough. A stable task lets the
/// next slot proceed, and a proven task counts towards the rollout's verdict.
pub(crate) fn watch_moved(turn: &Turn<'_>, tasks: &mut Tasks, outbox: &mut Outbox) {
    let Turn { now, cluster, ref goals, .. } = *turn;
    for task in tasks.values_mut().filter(|task| task.report.state < TaskState::Stopping) {
        task.trial = None;
        let Some(service) = cluster.intent.service(&task.report.service) else { continue };
        let trial = goals.trial(service, task.report.slot, task.report.revision);
        task.trial = trial.filter(|trial| task.report.proven != Some(trial.direction));

        // After the rollout has ended, a task can still prove the revision, but its exit no longer counts.
        let goal = goals.of(service);
        let Some(direction) = goal.proof else { continue };
        if task.report.revision != goal.target.revision || task.report.proven == Some(direction) {
            continue;
        }

        let before = (task.report.stable, task.report.proven);
        let mut has_run_for = |time: Duration| {
            let time = if mutation::on(Mutation::MonitorIgnored) { Duration::ZERO } else { time + goal.delay };
            let Some(due) = task.due(time) else { return false };
            if due > now.mono {
                outbox.wake(due);
            }
            due <= now.mono
        };
        let is_stable = has_run_for(goals.probation(service));
        let is_proven = has_run_for(Duration::from_millis(goal.config.monitor_ms));

        if is_stable {
            task.report.stable = Some(direction);
        }
        if is_proven {
            task.report.proven = Some(direction);
        }
        if (task.report.stable, task.report.proven) != before {
            outbox.report(&task.report);
        }
    }
}

/// Reports the local slots that have been given up on the target of an update as failed. They may have been given
/// up in an earlier attempt at the update, on another node, or before this daemon started.
pub(crate) fn report_given_up(turn: &Turn<'_>, history: &mut History, outbox: &mut Outbox) {
    let Turn { cluster, ref goals, .. } = *turn;
    let Some(own) = cluster.reports.of(&turn.own) else { return };
    let reported = own.attempts.iter().map(|(key, past)| (*key, past));
    let current =
        history.restarts.iter().map(|((id, slot), restart)| ((*id, *slot, restart.revision()), restart.past()));

    let mut given_up = BTreeSet::new();
    // The report lags behind the agent's own state, so that state comes last.
    for (key, past) in reported.chain(current) {
        if past.next == Next::GivenUp {
            given_up.insert(key);
        } else {
            given_up.remove(&key);
        }
    }

    for (id, slot, revision) in given_up {
        let Some(service) = cluster.intent.service(&id) else { continue };
        let goal = goals.of(service);
        if revision != goal.target.revision
            || !counts_against_revision(turn, &history.start_failures, service, slot, revision)
        {
            continue;
        }

        if let Some(direction) = goal.fails_given_up_slots(service) {
            let tasks = cluster.reports.iter().flat_map(|(_, report)| report.tasks_in(id, slot..=slot));
            let last = tasks.filter(|task| task.revision == revision).max_by_key(|task| task.since_ms);
            // No task has the number 0. It stands for a task that is no longer reported.
            let task = last.map_or_else(|| history.identities.unrelated_id(0), |task| task.id);
            history.failures.report_failed_slot((id, slot), direction, task, outbox);
        }
    }
}

/// Returns `true` if a slot that this node has given up is evidence that the revision does not work.
fn counts_against_revision(
    turn: &Turn<'_>,
    start_failures: &StartFailures,
    service: &Service,
    slot: u32,
    revision: u64,
) -> bool {
    let cluster = turn.cluster;
    if cluster.plan.assignments.get(&(service.id, slot)) != Some(&turn.own) {
        return false;
    }

    // Another node's history of the slot may override this node's history.
    let known = attempts::known(cluster.reports, service, slot, revision);
    if known.is_none_or(|known| known.next != Next::GivenUp) {
        return false;
    }

    // A slot that may have been given up because of its host says nothing about the revision.
    !start_failures.suspends_update(turn, service.id, revision)
}

/// Returns `true` if start failures have suspended the update on this node. Empty slots may then fall back to the
/// previous revision, but running tasks of any revision stay.
pub(crate) fn keeps_running_tasks<'a>(
    turn: &Turn<'a>,
    start_failures: &StartFailures,
    service: &'a Service,
    aim: Aim<'a>,
) -> bool {
    let goals = &turn.goals;
    [aim, goals.of(service).target].iter().any(|aim| start_failures.suspends_update(turn, service.id, aim.revision))
}
