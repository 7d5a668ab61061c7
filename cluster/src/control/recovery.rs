//! Begins and ends recoveries, and reports this node's snapshots. See `docs/internals/placement.md#recovery`.

use alloc::collections::BTreeSet;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use super::Context;
use crate::clock::Instant;
use crate::id::{NodeId, ServiceId};
use crate::limits::SNAPSHOTS_PER_NODE_MAX;
use crate::plan::placement::{Inputs, ServiceInput};
use crate::plan::recovery;
use crate::reports::NodeReport;
use crate::reports::recovery::{RecoveryId, SnapshotKey};
use crate::reports::task::TaskState;

/// The time between two checks of the progress. All nodes learn of the last start within this time.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// A recovery ends after this time even if slots have not arrived. It is longer than the wait of a fenced slot.
const DURATION_MAX: Duration = Duration::from_mins(1);

#[derive(Clone, Debug, Default)]
pub(crate) struct RecoveryController {
    /// The inputs of placement in the last turn.
    inputs: Option<Arc<Inputs>>,
    progress: Option<Progress>,
}

#[derive(Clone, Copy, Debug)]
struct Progress {
    id: RecoveryId,
    deadline: Instant,
    next_check: Instant,
    /// Whether all slots were on their nodes at the last check.
    had_arrived: bool,
}

impl RecoveryController {
    /// Updates the snapshots in this node's report, and returns `true` if they have changed. This must run before the
    /// agent acts on a new plan.
    ///
    /// The controller has no timer, because the probes of the membership protocol cause several turns per second.
    pub(crate) fn reconcile(&mut self, ctx: &mut Context, plan_changed: bool) -> bool {
        if !ctx.is_ready() {
            return false;
        }

        let changes = ctx.reports.changes();
        if plan_changed || self.inputs.is_none() {
            self.follow_plan(ctx);
        }
        self.end_if_due(ctx);
        ctx.reports.changes() != changes
    }

    fn follow_plan(&mut self, ctx: &mut Context) {
        let inputs = Arc::clone(ctx.plan.inputs());
        let has_lost_node = self.inputs.replace(Arc::clone(&inputs)).is_some_and(|before| loses_node(&before, &inputs));
        let takes_part = is_active(&inputs, &ctx.own)
            && (ctx.plan.is_recovering() || (has_lost_node && ctx.plan.depends_on_start_order()));

        let progress = self.progress.take();
        if !takes_part && own_report(ctx).snapshots.is_empty() {
            return;
        }

        let id = recovery::id(&inputs.services, &inputs.nodes, &ctx.membership);
        withdraw(ctx, |_, recovery| recovery != id);
        if recovery::has_ended(id, &inputs.nodes, &ctx.reports) {
            return end(ctx, id);
        }

        if takes_part {
            take_snapshots(ctx, id);
        }
        if takes_part && ctx.plan.is_recovering() {
            let now = ctx.now.mono;
            let begun = Progress { id, deadline: now + DURATION_MAX, next_check: now, had_arrived: false };
            self.progress = progress.filter(|progress| progress.id == id).or(Some(begun));
        }
    }

    fn end_if_due(&mut self, ctx: &mut Context) {
        let now = ctx.now.mono;
        let Some(progress) = self.progress.as_mut().filter(|progress| progress.next_check <= now) else { return };

        let have_arrived = have_arrived(ctx);
        if (have_arrived && progress.had_arrived) || progress.deadline <= now {
            end(ctx, progress.id);
        }
        progress.had_arrived = have_arrived;
        progress.next_check = now + CHECK_INTERVAL;
    }
}

fn own_report(ctx: &Context) -> &NodeReport {
    ctx.reports.of(&ctx.own).expect("this node's report is never removed")
}

fn is_active(inputs: &Inputs, node: &NodeId) -> bool {
    inputs.nodes.binary_search_by_key(node, |node| node.id).is_ok_and(|index| inputs.nodes[index].active)
}

fn loses_node(before: &Inputs, now: &Inputs) -> bool {
    before.nodes != now.nodes && before.nodes.iter().any(|node| node.active && !is_active(now, &node.id))
}

/// Returns the services whose placement depends on their tasks.
fn located_services(ctx: &Context) -> BTreeSet<ServiceId> {
    let is_located = |service: &&ServiceInput| service.pinned || service.moves_max.is_some();
    ctx.plan.inputs().services.iter().filter(is_located).map(|service| service.id).collect()
}

/// Reports a snapshot of each service of which this node is about to gain or lose a slot.
fn take_snapshots(ctx: &mut Context, id: RecoveryId) {
    let held: BTreeSet<_> = own_report(ctx).pinned().iter().map(|task| (task.service, task.slot)).collect();
    let assigned: BTreeSet<_> = ctx.plan.assignments.of(&ctx.own).collect();
    let located = located_services(ctx);

    for (service, _) in held.symmetric_difference(&assigned).filter(|(service, _)| located.contains(service)) {
        let key = SnapshotKey::Service(*service);
        let report = own_report(ctx);
        // The last place is for the end of the recovery.
        if !report.has_snapshot(key, id) && report.snapshots.len() + 1 < SNAPSHOTS_PER_NODE_MAX {
            ctx.reports.report_snapshot(key, id);
        }
    }
}

/// Returns `true` if each assigned slot has finished, or has a task on its node and no task on another active node.
fn have_arrived(ctx: &Context) -> bool {
    let located = located_services(ctx);
    let slots = ctx.plan.assignments.iter().map(|(slot, _)| slot);
    let mut missing: BTreeSet<_> = slots.filter(|(service, _)| located.contains(service)).collect();

    for node in &ctx.plan.inputs().nodes {
        let Some(report) = ctx.reports.of(&node.id) else { continue };
        for slot in report.finished_slots() {
            missing.remove(&slot);
        }

        for task in report.pinned().iter().filter(|task| located.contains(&task.service)) {
            let slot = (task.service, task.slot);
            let Some(assigned) = ctx.plan.assignments.get(&slot) else { continue };
            if *assigned == node.id {
                missing.remove(&slot);
            } else if node.active && task.state < TaskState::Stopping {
                return false;
            }
        }
    }
    missing.is_empty()
}

/// Replaces this node's snapshots with the end of the recovery. The end comes first, so that no node sees only a part
/// of the snapshots.
fn end(ctx: &mut Context, id: RecoveryId) {
    if !own_report(ctx).has_snapshot(SnapshotKey::End, id) {
        ctx.reports.report_snapshot(SnapshotKey::End, id);
    }
    withdraw(ctx, |key, _| key != SnapshotKey::End);
}

fn withdraw(ctx: &mut Context, is_obsolete: impl Fn(SnapshotKey, RecoveryId) -> bool) {
    let obsolete = own_report(ctx).snapshots.iter().filter(|(key, snapshot)| is_obsolete(**key, snapshot.recovery));
    let keys: Vec<SnapshotKey> = obsolete.map(|(key, _)| *key).collect();

    for key in keys {
        ctx.reports.withdraw_snapshot(key);
    }
}
