//! Determines this node's [`Standing`]. See `docs/internals/membership.md#nodes-without-a-majority`.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::time::Duration;

use super::Context;
use super::confirmation::Confirmation;
use crate::clock::Instant;
use crate::id::NodeId;
use crate::knowledge::Coverage;
use crate::membership::member::MemberState;
use crate::mutation::{self, Mutation};
use crate::plan;
use crate::reports::standing::Standing;

/// How long a node that has started without a majority waits, before it trusts its own records.
const BOOT_WAIT: Duration = Duration::from_mins(5);

#[derive(Clone, Debug)]
pub(crate) struct StandingController {
    pub(crate) is_link_down: bool,
    /// When the node started or its link came up. `None` once it has caught up or has stopped waiting.
    unsynced_since: Option<Instant>,
    /// Whether a majority or an operator has shown since the start that this node's disk has not gone back in time.
    is_disk_current: bool,
    pub(crate) confirmation: Confirmation,
    /// The members that this node reached when it last lacked a majority.
    side: BTreeSet<NodeId>,
    /// When members began to return, with which this node has yet to catch up.
    rejoined_at: Option<Instant>,
}

impl StandingController {
    pub(crate) fn new(now: Instant, confirmation: Confirmation) -> Self {
        Self {
            is_link_down: false,
            unsynced_since: Some(now),
            is_disk_current: false,
            confirmation,
            side: BTreeSet::new(),
            rejoined_at: None,
        }
    }

    /// Handles `shoal failover now`.
    pub(crate) fn take_over(&mut self, ctx: &Context) {
        self.confirmation.confirm(ctx);
        self.is_disk_current = true;
    }

    /// Updates the standing in this node's report. Returns `true` if it has changed.
    ///
    /// The controller has no timer, because the probes of the membership protocol cause several turns per second.
    pub(crate) fn reconcile(&mut self, ctx: &mut Context) -> bool {
        if !ctx.is_ready() {
            return false;
        }

        ctx.report_clock();
        let standing = self.next(ctx);
        if !standing.is_isolated() {
            self.unsynced_since = None;
            self.rejoined_at = None;
            self.is_disk_current |= standing == Standing::Majority || ctx.membership.has_majority();
        }
        ctx.coverage = self.coverage(ctx, standing);

        let is_changed = standing != ctx.standing();
        if is_changed {
            ctx.reports.report_standing(standing);
        }
        is_changed
    }

    fn coverage(&self, ctx: &Context, standing: Standing) -> Coverage {
        if !standing.is_isolated() {
            return if self.is_disk_current { Coverage::Majority } else { Coverage::AsStored };
        }

        // A member that returns joins the side only after this node has caught up with it.
        let mut managers = ctx.membership.insiders().filter(|it| it.id != ctx.own && plan::manages(&ctx.intent, it));
        if managers.all(|manager| self.side.contains(&manager.id) && ctx.membership.responds(manager)) {
            return if self.is_disk_current { Coverage::Managers } else { Coverage::AsStored };
        }
        if standing == Standing::Unsynced { Coverage::CatchingUp } else { Coverage::Partial }
    }

    fn next(&mut self, ctx: &mut Context) -> Standing {
        if self.confirmation.update(ctx, self.is_link_down) {
            return Standing::TakenOver;
        }
        if ctx.membership.insiders().nth(1).is_none() {
            return Standing::Majority;
        }

        // While members return, their views and this node's are both incomplete, so the standing must not change.
        let has_majority = self.has_majority(ctx) || managers_with(ctx, Standing::TakenOver).next().is_some();
        let are_returning = has_majority || reached(ctx).any(|node| !self.side.contains(&node));
        if ctx.standing().is_isolated() && are_returning && !self.catch_up(ctx) {
            return ctx.standing();
        }
        if has_majority {
            return Standing::Majority;
        }

        self.rejoined_at = None;
        self.side = reached(ctx).collect();
        self.without_majority(ctx)
    }

    fn has_majority(&self, ctx: &Context) -> bool {
        // After a start, members count as up although they have sent nothing, and those that had left may be back.
        if self.unsynced_since.is_some() && !mutation::on(Mutation::DiskTrusted) {
            let reached = reached(ctx).count();
            if reached == 0 || 2 * reached < ctx.others_count() {
                return false;
            }
        }

        // Suspicions alone move no slot.
        let is_none_down = ctx.membership.members().values().all(|member| member.state != MemberState::Down);
        ctx.membership.has_majority()
            || (is_none_down && ctx.membership.tally(|member| member.state.is_up()).has_majority())
    }

    /// Returns `true` once this node knows what the returning members know. In a busy cluster, the digests may never
    /// be equal, so the wait is limited.
    fn catch_up(&mut self, ctx: &mut Context) -> bool {
        let returned: Vec<NodeId> = reached(ctx).filter(|node| !self.side.contains(node)).collect();
        if self.rejoined_at.is_none() {
            ctx.gossip.ask(&returned[..returned.len().min(3)]);
        }

        let since = *self.rejoined_at.get_or_insert(ctx.now.mono);
        // A member that this node has declared down needs a moment to refute that.
        let all_are_back = ctx.membership.members().values().all(|member| member.state != MemberState::Down);
        ctx.now.mono.since(since) >= 2 * ctx.config.settle_timeout
            || (all_are_back
                && returned.iter().all(|node| ctx.reports.is_confirmed(node))
                && returned.iter().any(|node| has_same_intent(ctx, node)))
    }

    fn without_majority(&mut self, ctx: &Context) -> Standing {
        if self.is_link_down && !mutation::on(Mutation::LinkIgnored) {
            self.unsynced_since = Some(ctx.now.mono);
            return Standing::LinkDown;
        }

        // A manager on the other side may not have been probed yet. Its last report then still shows a majority.
        let has_manager =
            ctx.active_managers().any(|node| node == ctx.own || ctx.reports.standing(&node).is_isolated());
        if let Some(since) = self.unsynced_since {
            let has_waited = has_manager && ctx.now.mono.since(since) >= BOOT_WAIT;
            let is_informed = managers_with(ctx, Standing::Minority).any(|node| has_same_intent(ctx, &node));
            if !has_waited && !is_informed && !mutation::on(Mutation::DiskTrusted) {
                return Standing::Unsynced;
            }
            self.unsynced_since = None;
        }

        if has_manager || mutation::on(Mutation::WorkerTakesOver) { Standing::Minority } else { Standing::NoManager }
    }
}

/// Returns the other members that are up and whose report has arrived. Reports are not stored on disk.
fn reached(ctx: &Context) -> impl Iterator<Item = NodeId> {
    ctx.membership.others_up().iter().copied().filter(|node| ctx.reports.of(node).is_some())
}

/// Returns the other managers that are up and report this standing.
fn managers_with(ctx: &Context, standing: Standing) -> impl Iterator<Item = NodeId> {
    let others = ctx.active_managers().filter(|node| *node != ctx.own && ctx.reports.is_confirmed(node));
    others.filter(move |node| ctx.reports.standing(node) == standing)
}

fn has_same_intent(ctx: &Context, node: &NodeId) -> bool {
    ctx.gossip.rounds().peer(node).is_some_and(|peer| peer.hashes.intent == ctx.intent.digest())
}
