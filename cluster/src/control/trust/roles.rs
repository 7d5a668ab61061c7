//! Grants and revokes manager terms in the role log.

use alloc::vec::Vec;

use super::keys;
use crate::control::Context;
use crate::id::NodeId;
use crate::intent::trust::role_log::{RoleChange, Signatory};
use crate::io::{CommandError, TrustError};
use crate::membership::member::Member;
use crate::mutation::{self, Mutation};
use crate::{hash, plan, wire};

/// The reason why a manager's term ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    Demoted,
    Removed,
    /// The node is removed, and none of its writes that this node lacks may apply.
    Distrusted,
}

/// Returns `true` if the node has a manager term that has not been revoked.
pub(crate) fn has_term(ctx: &Context, node: NodeId) -> bool {
    ctx.intent.role_log().terms(node).next().is_some()
}

/// Appends a change to the role log and publishes it.
pub(crate) fn record(ctx: &mut Context, change: &RoleChange) {
    let entry = ctx.intent.write_role_change(ctx.now.wall_ms, change);
    ctx.publish(entry);
}

/// Makes a node a manager. The node gets the rings immediately, because it may be the last manager a moment later.
pub(crate) fn promote(ctx: &mut Context, node: NodeId) {
    if has_term(ctx, node) {
        return;
    }

    let term = hash::rank64("term", &[&wire::encode(&ctx.intent.next_dot())]) as u32;
    record(ctx, &RoleChange::Grant { node, term });
    keys::grant_rings(ctx, &[node], |_, _| true);
}

/// Revokes all terms of a manager, and also the shared key, which that manager knows. Does nothing for a worker.
pub(crate) fn revoke(ctx: &mut Context, node: NodeId, reason: Reason) -> Result<(), CommandError> {
    // Docker users demote a manager before they remove it.
    if reason == Reason::Distrusted && has_term(ctx, ctx.own) {
        let role_log = ctx.intent.role_log();
        let ended = role_log.revoked().filter(|term| term.node() == Some(node) && !role_log.witnesses(term).is_empty());
        for term in Vec::from_iter(ended) {
            revoke_signatory(ctx, term, reason)?;
        }
    }

    let member = ctx.membership.members().get(&node);
    let is_manager = member.is_some_and(|member| plan::manages(&ctx.intent, member)) || has_term(ctx, node);
    if !has_term(ctx, ctx.own) || !is_manager {
        return Ok(());
    }

    revoke_shared_key(ctx)?;

    // A manager signs with its first term, so a manager that revokes itself must end that term last.
    let terms: Vec<Signatory> = ctx.intent.role_log().terms(node).collect();
    for term in terms.into_iter().rev() {
        revoke_signatory(ctx, term, reason)?;
    }
    Ok(())
}

/// Grants a term to every manager that has none yet, then revokes the key that all managers shared.
pub(crate) fn revoke_shared_key(ctx: &mut Context) -> Result<(), CommandError> {
    if !ctx.intent.role_log().is_live(&Signatory::Shared) {
        return Ok(());
    }

    let needs_term = |member: &&Member| plan::manages(&ctx.intent, member) && !has_term(ctx, member.id);
    let managers: Vec<NodeId> = ctx.membership.insiders().filter(needs_term).map(|member| member.id).collect();
    for node in managers {
        record(ctx, &RoleChange::Grant { node, term: 0 });
    }

    revoke_signatory(ctx, Signatory::Shared, Reason::Distrusted)
}

/// Revokes the terms of removed nodes. Such terms remain if the manager that removed a node did not know about them.
pub(super) fn revoke_removed_managers(ctx: &mut Context) {
    let managers = ctx.intent.role_log().managers();
    let removed: Vec<NodeId> = managers.filter(|node| ctx.intent.out().contains_key(node)).collect();

    for node in removed {
        // The node stays locked out even if the revocation fails.
        let _ = revoke(ctx, node, Reason::Removed);
    }
}

fn revoke_signatory(ctx: &mut Context, signatory: Signatory, reason: Reason) -> Result<(), CommandError> {
    let mut witnesses = Vec::new();
    if reason != Reason::Distrusted && !mutation::on(Mutation::NoWitnesses) {
        witnesses.extend(ctx.intent.role_log().live_terms().filter(|term| term.node() != signatory.node()));
    }

    let for_good = reason != Reason::Demoted;
    let entries =
        ctx.intent.revoke(ctx.now.wall_ms, signatory, for_good, witnesses).ok_or(TrustError::TooManyRoleChanges)?;
    ctx.publish_all(entries);
    Ok(())
}
