//! Decides when this node has been available for long enough to get running tasks from other nodes.
//!
//! See `docs/internals/placement.md#stable-and-settled-nodes`.

use alloc::sync::Arc;

use super::Context;
use super::absence::Absence;
use crate::clock::Instant;
use crate::id::NodeId;
use crate::plan::placement::{Inputs, ServiceInput};
use crate::reports::stability::Stability;

#[derive(Clone, Debug)]
pub(crate) struct StabilityController {
    /// The time at which the node becomes stable, or `None` if it is stable.
    stable_at: Option<Instant>,
    /// Whether the node asks for its share once it is stable.
    wants_share: bool,
    /// Whether the node had no tasks when it caught up with the cluster. `None` until then.
    arrived_empty: Option<bool>,
    /// Whether the node has had a task of another node's slot during its first delay.
    has_lost_slots: bool,
    /// Whether the node has been cut off or frozen since the daemon started.
    was_ever_interrupted: bool,
    pub(crate) absence: Absence,
    /// Whether the node has been stable since the daemon started.
    was_stable: bool,
    /// The time of the last turn.
    last_turn: Instant,
    /// The number of other members that were up in the last turn.
    others_up: usize,
    /// Whether at most half of the members were up in the last turn.
    is_minority: bool,
    /// Whether the node has had a reason to even out services since it was last settled. The loss of a node shifts the
    /// target too, but is no such reason.
    may_even_out: bool,
    /// The inputs of placement in the last turn, which at first are the inputs that were restored from disk.
    inputs: Arc<Inputs>,
}

impl StabilityController {
    pub(crate) fn new(ctx: &Context, absence: Absence) -> Self {
        Self {
            stable_at: None,
            wants_share: false,
            arrived_empty: None,
            has_lost_slots: false,
            was_ever_interrupted: false,
            absence,
            was_stable: false,
            last_turn: ctx.now.mono,
            others_up: 0,
            is_minority: false,
            may_even_out: false,
            inputs: ctx.plan.inputs().clone(),
        }
    }

    /// Updates the stability in this node's report. Returns `true` if it has changed.
    ///
    /// The controller has no timer, because the probes of the membership protocol cause several turns per second.
    pub(crate) fn reconcile(&mut self, ctx: &mut Context, plan_changed: bool) -> bool {
        self.absence.is_pending |= !self.was_stable && ctx.membership.was_down_before_start();
        let is_changed = ctx.is_ready() && self.update_report(ctx, plan_changed);
        self.absence.persist(ctx);
        is_changed
    }

    fn update_report(&mut self, ctx: &mut Context, plan_changed: bool) -> bool {
        let inputs = ctx.plan.inputs();
        let before = core::mem::replace(&mut self.inputs, inputs.clone());
        self.may_even_out |= !Arc::ptr_eq(&before, inputs)
            && (have_services_changed(ctx.own, &before, inputs) || have_labels_changed(ctx.own, &before, inputs));

        let own = inputs.nodes.binary_search_by_key(&ctx.own, |node| node.id);
        let is_active = own.is_ok_and(|index| inputs.nodes[index].active);
        let was_interrupted = self.was_interrupted(ctx);
        self.was_ever_interrupted |= was_interrupted;
        if was_interrupted || !is_active || self.arrived_empty.is_none() {
            self.stable_at = Some(ctx.now.mono + ctx.config.rebalance_delay);
        }
        self.stable_at = self.stable_at.filter(|at| *at > ctx.now.mono || !is_active);

        let arrived_empty = *self.arrived_empty.get_or_insert_with(|| has_arrived_empty(ctx));
        if self.stable_at.is_some() {
            // After a mere restart, such a task may just be waiting for a successor that cannot start.
            let is_losing = plan_changed && is_losing_slots(ctx);
            self.has_lost_slots |= is_losing && !self.was_stable;
            self.wants_share |= !is_active || (is_losing && self.was_ever_interrupted);
        } else if !core::mem::replace(&mut self.was_stable, true) {
            // A daemon that merely restarts has lost nothing, so it must not cause any move. The tasks are checked
            // again, because the node may have stopped waiting for its peers before it had received the services.
            self.wants_share |=
                self.absence.is_pending && (arrived_empty || self.has_lost_slots || has_arrived_empty(ctx));
            self.may_even_out |= self.absence.is_pending;
        } else if inputs.stability.get(&ctx.own) == Some(&Stability::WantsShare) {
            self.wants_share &= ctx.plan.is_receiving(&ctx.own);
        }
        self.absence.is_pending = self.wants_share || (self.absence.is_pending && !self.was_stable);

        let evens_out = ctx.plan.is_receiving(&ctx.own) && (self.may_even_out || inputs.is_complete());
        let stability = if self.wants_share {
            Stability::WantsShare
        } else if evens_out {
            Stability::Stable
        } else {
            Stability::Settled
        };
        let stability = self.stable_at.is_none().then_some(stability);
        // The plan shows the moves to this node only once it includes the node's stability.
        if inputs.stability.contains_key(&ctx.own) {
            self.may_even_out = evens_out || (self.may_even_out && stability != Some(Stability::Settled));
        }

        let is_changed = ctx.reports.of(&ctx.own).is_some_and(|report| report.stability != stability);
        if is_changed {
            ctx.reports.report_stability(stability);
        }
        is_changed
    }

    /// Returns `true` if the other nodes may have considered this node down since the last turn.
    ///
    /// Both sides of a partition declare each other down. Only the smaller side counts as having been away.
    fn was_interrupted(&mut self, ctx: &Context) -> bool {
        let others_up = ctx.membership.others_up().len();
        let pause = ctx.now.mono.since(core::mem::replace(&mut self.last_turn, ctx.now.mono));
        let was_frozen = pause > ctx.config.membership.suspicion_timeout;
        let is_unreachable = others_up > 0 && (was_frozen || ctx.membership.is_cut_off());
        if core::mem::replace(&mut self.others_up, others_up) == others_up {
            return is_unreachable;
        }

        let was_minority = core::mem::replace(&mut self.is_minority, 2 * others_up < ctx.others_count());
        is_unreachable || was_minority || self.is_minority
    }
}

/// Returns `true` if a service other than a job has changed, or has stopped avoiding this node.
fn have_services_changed(own: NodeId, before: &Inputs, now: &Inputs) -> bool {
    if before.services == now.services {
        return false;
    }

    // These fields change by themselves after a failure.
    let requirements = |service: &ServiceInput| {
        let requirements = ServiceInput {
            avoided: Default::default(),
            bindings: Default::default(),
            not_rebalanced: false,
            ..service.clone()
        };
        service.job.is_none().then_some(requirements)
    };
    let is_tried_again =
        |(before, now): (&ServiceInput, &ServiceInput)| before.avoided.contains(&own) && !now.avoided.contains(&own);

    before.services.iter().filter_map(requirements).ne(now.services.iter().filter_map(requirements))
        || before.services.iter().zip(now.services.iter()).any(is_tried_again)
}

/// Returns `true` if the labels or the role of this node or of a stable node have changed.
fn have_labels_changed(own: NodeId, before: &Inputs, now: &Inputs) -> bool {
    if before.nodes == now.nodes {
        return false;
    }

    let mut nodes = now.nodes.iter().filter(|node| node.id == own || now.stability.contains_key(&node.id));
    nodes.any(|node| {
        let earlier = before.nodes.binary_search_by_key(&node.id, |other| other.id).map(|index| &before.nodes[index]);
        earlier.is_ok_and(|earlier| earlier.labels != node.labels || earlier.manager != node.manager)
    })
}

/// Returns `true` if other nodes have tasks that could move, and this node has none.
fn has_arrived_empty(ctx: &Context) -> bool {
    let inputs = ctx.plan.inputs();
    let has_slots = inputs.services.iter().any(|service| service.moves_max.is_some() && service.replicas > 0);
    has_slots && inputs.locations.iter().all(|location| location.node != ctx.own)
}

/// Returns `true` if this node has a task in a slot that is assigned to another node, other than a stand-in.
fn is_losing_slots(ctx: &Context) -> bool {
    let mut tasks =
        ctx.reports.of(&ctx.own).into_iter().flat_map(|report| report.pinned()).filter(|task| !task.is_stand_in);
    tasks.any(|task| ctx.plan.assignments.get(&(task.service, task.slot)).is_some_and(|node| *node != ctx.own))
}
