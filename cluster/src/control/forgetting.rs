//! Deletes what the cluster has kept about removed nodes, except for the removals themselves.
//!
//! See `docs/internals/trust.md#removal`.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::time::Duration;

use super::trust::keys;
use super::{Context, finished};
use crate::clock::Instant;
use crate::id::NodeId;
use crate::intent::key::{Key, Kind};
use crate::intent::model::home::HomeKind;
use crate::mutation::{self, Mutation};

/// How long a removed node may still run tasks, which their successors must wait for.
const STOP_TIME: Duration = Duration::from_mins(5);

const CHECK_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Clone, Debug, Default)]
pub(crate) struct ForgettingController {
    /// When this daemon first saw each removal.
    noticed: BTreeMap<NodeId, Instant>,
    /// The number of removed nodes and the change counter of the blocks at the last check.
    seen: (usize, u64),
    next_check: Instant,
}

impl ForgettingController {
    /// Returns `true` if it has looked for something to delete.
    pub(crate) fn reconcile(&mut self, ctx: &mut Context) -> bool {
        let changes = (ctx.intent.out().len(), ctx.intent.block_changes());
        let is_due = self.seen != changes || self.next_check <= ctx.now.mono;
        let has_removals = !ctx.intent.out().is_empty() || !self.noticed.is_empty();
        if !is_due || !has_removals || !ctx.is_ready() || ctx.is_removed() {
            return false;
        }
        if mutation::on(Mutation::RemovedNodesKept) {
            return false;
        }
        self.seen = changes;
        self.next_check = ctx.now.mono + CHECK_INTERVAL;

        self.noticed.retain(|node, _| ctx.intent.out().contains_key(node));
        let trusts_clock = ctx.knowledge().doubt_about_clock().is_none();
        let horizon = ctx.config.tombstone_horizon;
        let mut stopped = BTreeSet::new();
        let mut expired = BTreeSet::new();
        for node in ctx.intent.out().keys() {
            let age = ctx.now.mono.since(*self.noticed.entry(*node).or_insert(ctx.now.mono));
            if age >= STOP_TIME {
                stopped.insert(*node);
                if age >= horizon || (trusts_clock && age_of_removal(ctx, node) >= horizon) {
                    expired.insert(*node);
                }
            }
        }

        forget_reports(ctx, stopped);
        forget_members(ctx, &expired);
        if ctx.active_managers().next() == Some(ctx.own) {
            free_blocks(ctx, &expired);
            delete_credentials(ctx, &expired);
        }
        true
    }
}

fn age_of_removal(ctx: &Context, node: &NodeId) -> Duration {
    let removed_ms = ctx.intent.versions(&Key::node(node)).first().map_or(u64::MAX, |version| version.stamp.wall_ms);
    Duration::from_millis(ctx.now.wall_ms.saturating_sub(removed_ms))
}

fn forget_reports(ctx: &mut Context, nodes: BTreeSet<NodeId>) {
    for node in &nodes {
        if ctx.reports.of(node).is_some() {
            finished::adopt(ctx, *node);
        }
    }
    ctx.reports.forget(nodes);
}

/// A node that holds a volume stays, so that messages can name the machine that has the data.
fn forget_members(ctx: &mut Context, nodes: &BTreeSet<NodeId>) {
    let mut holders: BTreeSet<NodeId> = ctx.intent.volumes().values().copied().collect();
    let homes = ctx.intent.homes().values().filter(|(_, home)| home.kind != HomeKind::Shared);
    holders.extend(homes.map(|(node, _)| *node));
    for node in nodes.difference(&holders) {
        ctx.membership.forget(node);
    }
}

/// Frees the blocks of expired nodes. If the next node would find no block, it also frees the oldest other one.
fn free_blocks(ctx: &mut Context, expired: &BTreeSet<NodeId>) {
    let regular = ctx.plan.pool.virtual_blocks().start;
    let mut free = usize::from(regular) - ctx.intent.blocks().filter(|(number, _)| *number < regular).count();

    let mut unused: Vec<_> = ctx.intent.blocks().filter(|(_, node)| ctx.intent.out().contains_key(node)).collect();
    unused.sort_by_cached_key(|(_, node)| core::cmp::Reverse(age_of_removal(ctx, node)));
    for (number, node) in unused {
        if free == 0 || expired.contains(&node) {
            ctx.delete(Key::block(number));
            free += usize::from(number < regular);
        }
    }
}

fn delete_credentials(ctx: &mut Context, nodes: &BTreeSet<NodeId>) {
    // The uses of a join token are counted by the certificates that name it.
    let trust = ctx.intent.trust().clone();
    let limited: BTreeSet<_> = trust.tokens().filter(|token| token.uses.is_some()).map(|token| token.id).collect();

    for certificate in trust.certificates().filter(|certificate| nodes.contains(&certificate.node)) {
        if certificate.token.is_none_or(|token| !limited.contains(&token)) {
            ctx.delete(Key::of(Kind::Shown, certificate.node));
            ctx.delete(Key::of(Kind::Certificate, certificate.node));
        }
    }
    keys::delete_grants(ctx, nodes);
}
