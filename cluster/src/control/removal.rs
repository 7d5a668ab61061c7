//! Removes nodes from the cluster and keeps removed nodes out.
//!
//! Intent lists the removed nodes ([`crate::intent::Intent::out`]), and membership follows that list. Members and
//! removed nodes exchange only removals, so two sides that have removed each other reach the same decision. The
//! daemon's transport rejects other traffic based on [`crate::Views::removed`]. See
//! `docs/internals/trust.md#removal`.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use super::Context;
use super::trust::roles::{self, Reason};
use crate::gossip::Gossip;
use crate::gossip::message::{Message, Push};
use crate::id::NodeId;
use crate::intent::key::Kind;
use crate::io::{CommandError, Event, Receipt, TrustError};
use crate::limits::BATCH_BYTES_MAX;
use crate::mutation::{self, Mutation};
use crate::stored::format_1;

/// The maximum size of the removals that are sent to or by a removed manager, in bytes.
const MANAGER_REMOVALS_BYTES_MAX: usize = 8 * BATCH_BYTES_MAX;

/// Removes another node. Each node, including the removed one, applies the removal as soon as it receives it.
pub(super) fn remove_node(ctx: &mut Context, node: NodeId, force: bool) -> Result<Receipt, CommandError> {
    if !ctx.membership.members().contains_key(&node) {
        return Err(CommandError::NoSuchNode(node));
    }
    if node == ctx.own {
        return Err(CommandError::RemovesItself);
    }
    if ctx.membership.is_up(&node) {
        if !force {
            return Err(CommandError::NodeIsUp(node));
        }
        // The conversion would take the node for one that has returned, and cancel its removal.
        format_1::check_converted(&ctx.intent)?;
    }
    // This manager may be leaving, and was allowed to do so because of the node that it is now asked to remove.
    if staying_managers(ctx).eq([node]) {
        return Err(TrustError::LastManager.into());
    }

    roles::revoke(ctx, node, if force { Reason::Distrusted } else { Reason::Removed })?;
    let entry = ctx.intent.remove_node(ctx.now.wall_ms, node);
    ctx.publish(entry);
    ctx.membership.remove(ctx.now.mono, node);
    Ok(Receipt::Done)
}

/// Returns the managers that are up and are not handing over their tasks, which precedes a permanent leave.
pub(super) fn staying_managers(ctx: &Context) -> impl Iterator<Item = NodeId> {
    ctx.active_managers().filter(|manager| !ctx.membership.members()[manager].meta.leaving)
}

/// Leaves the cluster permanently. This node cannot rejoin, and another node may use its name.
pub(super) fn retire(ctx: &mut Context) {
    let own = ctx.own;
    if !ctx.is_removed() {
        let entry = ctx.intent.remove_node(ctx.now.wall_ms, own);
        ctx.publish(entry);

        // If the revocation fails, another manager retries it.
        let _ = roles::revoke(ctx, own, Reason::Removed);
        // Push now, because a removed node has no peers left to push to.
        ctx.with_gossip(Gossip::push);
    }

    ctx.membership.leave(ctx.now.mono);
}

/// Applies the removals that were restored from disk.
pub(crate) fn restore(ctx: &mut Context) {
    ctx.membership.keep_out(ctx.now.mono, ctx.intent.out().clone());
    warn_if_removed(ctx);
}

/// Applies the removals in intent to membership, and informs each node that was removed or readmitted.
pub(crate) fn reconcile(ctx: &mut Context) {
    if ctx.membership.out() == ctx.intent.out() || mutation::on(Mutation::RemovalIgnored) {
        return;
    }

    let before = ctx.membership.out().clone();
    let after = ctx.intent.out().clone();
    ctx.membership.keep_out(ctx.now.mono, after.clone());
    if !before.contains_key(&ctx.own) {
        warn_if_removed(ctx);
    }

    let nodes: BTreeSet<NodeId> = before.keys().chain(after.keys()).copied().collect();
    for node in nodes {
        if node == ctx.own || before.contains_key(&node) == after.contains_key(&node) {
            continue;
        }

        if let Some(by) = after.get(&node).copied() {
            ctx.outbox.notify(Event::NodeRemoved { node, by });
        }
        send_removals(ctx, node);
    }
}

fn warn_if_removed(ctx: &mut Context) {
    if let Some(by) = ctx.intent.out().get(&ctx.own).filter(|by| **by != ctx.own) {
        ctx.outbox.notify(Event::Removed(*by));
    }
}

/// Handles a message when either the sender or this node has been removed.
///
/// Only removals and acknowledgements are accepted. A sender that still acts as a member gets the removals known here
/// in response, so that it learns which of the two nodes was removed.
pub(crate) fn receive_from_outsider(ctx: &mut Context, from: NodeId, message: Message) {
    let accepted = match message {
        Message::Membership(_) => return send_removals(ctx, from),
        Message::Push(Push { mut entries, .. }) => {
            entries.retain(|entry| matches!(entry.key.kind(), Some(Kind::Node | Kind::Format | Kind::RoleLog)));
            Message::Push(Push { hops: 0, entries, reports: Vec::new() })
        }
        // A node that leaves waits for the acknowledgement of its own removal.
        Message::Stored(_) => message,
        _ => return,
    };

    ctx.with_gossip(|gossip, replica| gossip.receive(replica, from, accepted));
}

/// Sends a node as many of the known removals as fit in one message.
///
/// If either side is a revoked manager, several messages are allowed, because that manager may have revoked others.
pub(crate) fn send_removals(ctx: &mut Context, to: NodeId) {
    let involves_revoked_manager =
        ctx.intent.role_log().revoked().filter_map(|term| term.node()).any(|node| node == to || node == ctx.own);
    let mut budget = if involves_revoked_manager { MANAGER_REMOVALS_BYTES_MAX } else { ctx.config.batch_bytes };

    let mut removals = ctx.intent.removals(&to).peekable();
    while budget > 0
        && let Some(first) = removals.next()
    {
        let mut used = first.weight();
        let mut entries = Vec::from([first]);
        while let Some(entry) = removals.next_if(|entry| used + entry.weight() <= BATCH_BYTES_MAX.min(budget)) {
            used += entry.weight();
            entries.push(entry);
        }

        budget = budget.saturating_sub(used.max(BATCH_BYTES_MAX));
        ctx.outbox.send(to, &Message::Push(Push { hops: 0, entries, reports: Vec::new() }));
    }
}
