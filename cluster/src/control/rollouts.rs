//! Decides from the reports whether a rollout has completed, must pause or must roll back.
//!
//! One manager writes the verdict on each rollout to intent, and the next manager takes over if it fails. Choosing one
//! manager only saves writes: any manager may write a verdict, and all nodes agree on the winner. See
//! `docs/internals/rollouts.md#verdicts`.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use super::{Context, verdicts};
use crate::id::{NodeId, RolloutId};
use crate::intent::model::service::Service;
use crate::intent::model::update::Ruling;
use crate::knowledge::Step;
use crate::plan::rollout;

#[derive(Clone, Debug, Default)]
pub(crate) struct RolloutController {
    /// The change counters at the last run.
    seen: Changes,
    /// The manager that writes the verdict on each open rollout. See [`Self::update_owners`].
    owners: BTreeMap<RolloutId, NodeId>,
    /// Whether a verdict has been held back, so that the next run must not be skipped.
    is_waiting: bool,
}

/// The change counters of everything that verdicts depend on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Changes {
    specs: u64,
    verdicts: u64,
    format: u16,
    members: u64,
    trust: u64,
    running: u64,
    rollouts: u64,
    has_doubt: bool,
}

impl RolloutController {
    /// Writes the verdicts that this node is responsible for. Returns `true` if it wrote any.
    ///
    /// `plan_changed` must be `true` if the plan may have changed since the last call.
    pub(crate) fn reconcile(&mut self, ctx: &mut Context, plan_changed: bool) -> bool {
        let changes = Changes {
            specs: ctx.intent.spec_changes(),
            verdicts: ctx.intent.verdict_changes(),
            format: ctx.intent.format(),
            members: ctx.membership.plan_changes(),
            trust: ctx.intent.trust_changes(),
            running: ctx.reports.running_changes(),
            rollouts: ctx.reports.rollout_changes(),
            has_doubt: !ctx.may_take(Step::Verdict),
        };
        let is_due = changes != self.seen || plan_changed || self.is_waiting;
        if !is_due || !ctx.is_ready() {
            return false;
        }

        let same_managers = self.seen.members == changes.members && self.seen.trust == changes.trust;
        self.seen = changes;
        self.update_owners(ctx, same_managers);

        let proposed: Vec<Ruling> =
            ctx.intent.awaiting_verdict().filter_map(|service| self.ruling(ctx, service)).collect();
        // This comes before `permitted`, which drops the premature verdicts.
        self.is_waiting = proposed.iter().any(|ruling| verdicts::is_premature(ctx, ruling));

        let mut rulings: Vec<Ruling> =
            proposed.into_iter().filter_map(|ruling| verdicts::permitted(ctx, ruling)).collect();
        // A resumption comes last, so that it overrides the completion of a pause and the failures are judged again.
        rulings.extend(verdicts::resumptions(ctx));
        for ruling in &rulings {
            verdicts::write(ctx, ruling);
        }

        !rulings.is_empty()
    }

    /// Makes the next run judge all rollouts, even if nothing changes until then.
    pub(crate) fn mark_due(&mut self) {
        self.is_waiting = true;
    }

    /// Finds the owner of each open rollout.
    ///
    /// Another manager stays cached for as long as it is up, even if a new manager now ranks before it. It still ranks
    /// before this node, which is enough to know that this node need not evaluate the rollout.
    fn update_owners(&mut self, ctx: &Context, same_managers: bool) {
        let is_active =
            |node: &NodeId| ctx.membership.members().get(node).is_some_and(|member| ctx.is_active_manager(member));
        let is_still_valid = |owner: &NodeId| same_managers || (*owner != ctx.own && is_active(owner));

        let previous = core::mem::take(&mut self.owners);
        if !is_active(&ctx.own) {
            return;
        }

        for id in ctx.intent.awaiting_verdict().map(Service::rollout_id) {
            let cached = previous.get(&id).copied().filter(is_still_valid);
            if let Some(owner) = cached.or_else(|| owner(ctx, id)) {
                self.owners.insert(id, owner);
            }
        }
    }

    /// Returns the new verdict on a service's rollout, if there is one and this node owns the rollout.
    fn ruling(&self, ctx: &Context, service: &Service) -> Option<Ruling> {
        let id = service.rollout_id();
        if self.owners.get(&id) != Some(&ctx.own) {
            return None;
        }

        debug_assert_eq!(owner(ctx, id), Some(ctx.own), "the cached owner must match the current members");
        rollout::ruling(service, ctx.state())
    }
}

/// Returns the manager that is responsible for the verdict on a rollout.
pub(crate) fn owner(ctx: &Context, rollout: RolloutId) -> Option<NodeId> {
    ctx.responsible_manager(rollout.0)
}
