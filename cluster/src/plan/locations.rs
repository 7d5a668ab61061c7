//! Converts reports into the inputs that keep slots where their tasks are, and that allow rebalancing.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::cmp::Reverse;

use super::inputs::is_spread_by_force;
use super::placement::{Location, Phase, ServiceInput};
use crate::id::{NodeId, ServiceId};
use crate::intent::Intent;
use crate::intent::model::service::{Mode, Service};
use crate::membership::Membership;
use crate::membership::member::Member;
use crate::mutation::{self, Mutation};
use crate::reports::recovery::RecoveryId;
use crate::reports::stability::Stability;
use crate::reports::task::{PinnedTask, TaskState};
use crate::reports::{NodeReport, Reports};

/// Returns the value of [`ServiceInput::moves_max`] for a service that does not pin its slots.
pub(super) fn moves_max(intent: &Intent, service: &Service) -> Option<u32> {
    if service.spec.mode != Mode::Replicated {
        return None;
    }

    // A rollout already replaces as many tasks as the parallelism allows. In a forced update, it paces the moves too.
    if service.base().is_some() && intent.outcome(service).is_moving() {
        return Some(if is_spread_by_force(intent, service) { u32::MAX } else { 0 });
    }

    let parallelism = service.spec.update.parallelism;
    Some(if parallelism == 0 || mutation::on(Mutation::RebalancedAtOnce) { u32::MAX } else { parallelism })
}

/// Returns the value of [`Inputs::locations`](super::Inputs::locations).
pub(super) fn locations(
    membership: &Membership,
    reports: &Reports,
    services: &[ServiceInput],
    recovery: Option<RecoveryId>,
) -> Arc<Vec<Location>> {
    let located = services.iter().filter(|service| service.moves_max.is_some());
    let located: BTreeSet<ServiceId> = located.map(|service| service.id).collect();

    let mut found = Vec::new();
    let mut stand_ins = Vec::new();
    for (member, report) in reports_of_live_nodes(membership, reports) {
        for task in decisive_tasks(report.pinned_before(recovery)) {
            if located.contains(&task.service) && !mutation::on(Mutation::LocationsIgnored) {
                let phase = if is_current(member, report) { phase(task.state) } else { Phase::Unknown };
                let location = Location { slot: (task.service, task.slot), node: member.id, phase };
                if task.is_stand_in {
                    stand_ins.push((location, task.since_ms))
                } else {
                    found.push((location, task.since_ms))
                }
            }
        }

        for slot in report.finished_slots().filter(|(service, _)| located.contains(service)) {
            found.push((Location { slot, node: member.id, phase: Phase::Finished }, u64::MAX));
        }
    }

    // A stand-in has no location next to the task that it replaced. It could win, or look like a move that has begun.
    if !stand_ins.is_empty() {
        let originals: BTreeSet<_> = found.iter().map(|(location, _)| (location.slot, location.phase)).collect();
        stand_ins
            .retain(|(own, _)| originals.range((own.slot, Phase::Running)..=(own.slot, own.phase)).next().is_none());
        found.append(&mut stand_ins);
    }

    found.sort_by_key(|(location, since_ms)| (location.slot, *since_ms));
    Arc::new(found.into_iter().map(|(location, _)| location).collect())
}

/// Returns one task for each slot on a node: the best live task, or else the task that exited last.
fn decisive_tasks(mut tasks: Vec<PinnedTask>) -> Vec<PinnedTask> {
    tasks.sort_by_key(|task| {
        let exited = task.state.is_final().then_some(Reverse(task.since_ms));
        (task.service, task.slot, exited, phase(task.state), task.since_ms)
    });
    tasks.dedup_by_key(|task| (task.service, task.slot));
    tasks
}

/// Returns the value of [`Inputs::stability`](super::Inputs::stability).
pub(super) fn stability(membership: &Membership, reports: &Reports) -> BTreeMap<NodeId, Stability> {
    let current = reports_of_live_nodes(membership, reports).filter(|(member, report)| is_current(member, report));
    current.filter_map(|(member, report)| Some((member.id, report.stability?))).collect()
}

fn reports_of_live_nodes<'a>(
    membership: &'a Membership,
    reports: &'a Reports,
) -> impl Iterator<Item = (&'a Member, &'a NodeReport)> {
    let up = membership.members().values().filter(|member| member.state.is_up());
    up.filter_map(|member| Some((member, reports.of(&member.id)?)))
}

/// Returns `true` unless the member has restarted since it sent the report.
fn is_current(member: &Member, report: &NodeReport) -> bool {
    report.head().epoch >= member.meta.epoch
}

fn phase(state: TaskState) -> Phase {
    match state {
        TaskState::Accepted | TaskState::Preparing | TaskState::Starting => Phase::Starting,
        TaskState::Running => Phase::Running,
        TaskState::Stopping | TaskState::Shutdown => Phase::Stopping,
        TaskState::Complete | TaskState::Failed => Phase::Exited,
    }
}
