//! Commands for roles, join tokens, the root CA and autolock.

use alloc::vec::Vec;
use core::iter;

use crate::control::trust::certificates::{self, Issuer};
use crate::control::trust::{keys, roles, write_item};
use crate::control::{Context, removal};
use crate::id::NodeId;
use crate::intent::key::{Key, Kind};
use crate::intent::trust::credentials::{Item, REQUEST, Root, Token, UNLOCK};
use crate::intent::trust::role_log::{RoleChange, Signatory};
use crate::io::{CommandError, TrustCommand, TrustError};
use crate::limits::{TOKENS_MAX, WRITE_HASHES_MAX};
use crate::signer::vault::Plain;
use crate::stored::format_1;

/// The length of a join token's secret, in bytes.
const TOKEN_BYTES: usize = 16;

/// The total size of the unlock keys that are kept, in bytes. Earlier keys are kept because a manager that was down
/// during a rotation is still locked with one.
const UNLOCK_BYTES_MAX: usize = 8 * 32;

/// The maximum number of earlier roots that stay trusted when rotations start before the previous ones have completed.
const EARLIER_ROOTS_MAX: usize = 8;

pub(super) fn run(ctx: &mut Context, command: TrustCommand) -> Result<(), CommandError> {
    format_1::check_converted(&ctx.intent)?;

    match command {
        TrustCommand::Admit { node, secret } => admit(ctx, node, &secret)?,
        TrustCommand::Promote(node) => {
            check_member(ctx, node)?;
            roles::promote(ctx, node);
        }
        TrustCommand::Demote(node) => demote(ctx, node)?,
        TrustCommand::RotateToken { manager } => rotate_token(ctx, manager),
        TrustCommand::AddToken { manager, secret, valid_ms, uses } => add_token(ctx, manager, &secret, valid_ms, uses)?,
        TrustCommand::RotateRoot { certificate, key, distrust } => rotate_root(ctx, certificate, &key, distrust)?,
        TrustCommand::KeepRequest(key) => {
            let key = keys::wrap(ctx, &key);
            write_item(ctx, &Item::Request(key));
        }
        TrustCommand::Lifetime(ms) => write_item(ctx, &Item::Lifetime(ms)),
        TrustCommand::Lock => rotate_unlock_key(ctx),
        TrustCommand::Unlock => ctx.delete(Key::of(Kind::Trust, UNLOCK)),
    }
    Ok(())
}

fn admit(ctx: &mut Context, node: NodeId, secret: &Plain) -> Result<(), CommandError> {
    let issuer = Issuer::load(ctx).ok_or(TrustError::NoRootKey)?;

    let trust = ctx.intent.trust();
    let id = Token::id_of(&secret.0);
    let used = trust.certificates().filter(|other| other.token == Some(id) && other.node != node).count();
    let admits = |token: &&Token| {
        token.id == id && trust.is_valid(token, ctx.now.wall_ms) && token.uses.is_none_or(|uses| used < uses as usize)
    };
    let as_manager = trust.tokens().find(admits).ok_or(TrustError::WrongToken)?.manager;
    if ctx.intent.out().contains_key(&node) {
        return Err(CommandError::NodeRemoved(node));
    }

    if as_manager {
        roles::promote(ctx, node);
    }
    issuer.issue(ctx, node, Some(id));
    Ok(())
}

fn check_member(ctx: &Context, node: NodeId) -> Result<(), CommandError> {
    if ctx.intent.out().contains_key(&node) {
        return Err(CommandError::NodeRemoved(node));
    }
    if !ctx.membership.members().contains_key(&node) {
        return Err(CommandError::NoSuchNode(node));
    }
    Ok(())
}

/// Demotes a manager, provided that another manager is up, is not leaving and can decrypt the root key.
fn demote(ctx: &mut Context, node: NodeId) -> Result<(), CommandError> {
    check_member(ctx, node)?;

    let root = ctx.intent.trust().root();
    let has_keys = |manager: NodeId| {
        manager == ctx.own || root.is_none_or(|root| ctx.intent.encrypted().sealed(&root.key.ring, &manager).is_some())
    };
    if !removal::staying_managers(ctx).any(|manager| manager != node && has_keys(manager)) {
        return Err(TrustError::LastManager.into());
    }

    roles::revoke(ctx, node, roles::Reason::Demoted)
}

fn rotate_token(ctx: &mut Context, manager: bool) {
    let generation = ctx.intent.trust().token(manager).map_or(0, |token| token.generation).saturating_add(1);
    let secret = Plain(keys::generate_key(ctx).0[..TOKEN_BYTES].to_vec());
    certificates::write_join_token(ctx, manager, generation, &secret);
}

/// Adds a join token with limits. Only a hash of its secret is stored.
fn add_token(
    ctx: &mut Context,
    manager: bool,
    secret: &Plain,
    valid_ms: Option<u64>,
    uses: Option<u32>,
) -> Result<(), CommandError> {
    let trust = ctx.intent.trust();
    if trust.tokens().filter(|token| token.secret.is_none()).count() >= TOKENS_MAX {
        return Err(TrustError::TooManyTokens.into());
    }

    let generation = trust.token(manager).map_or(0, |token| token.generation);
    let id = Token::id_of(&secret.0);
    let until_ms = valid_ms.map(|ms| ctx.now.wall_ms.saturating_add(ms));
    write_item(ctx, &Item::Token(Token { manager, generation, id, secret: None, until_ms, uses }));
    Ok(())
}

fn rotate_root(ctx: &mut Context, certificate: Vec<u8>, key: &Plain, distrust: bool) -> Result<(), CommandError> {
    if !roles::has_term(ctx, ctx.own) {
        return Err(TrustError::NoKeys.into());
    }
    roles::revoke_shared_key(ctx)?;

    let previous = ctx.intent.trust().root();
    let generation = previous.map_or(0, |root| root.generation).saturating_add(1);
    let earlier = match previous {
        Some(root) if !distrust => {
            iter::once(&root.certificate).chain(&root.earlier).take(EARLIER_ROOTS_MAX).cloned().collect()
        }
        _ => Vec::new(),
    };

    let root = Root { generation, certificate, key: keys::wrap(ctx, key), earlier };
    write_item(ctx, &Item::Root(root));
    ctx.delete(Key::of(Kind::Trust, REQUEST));

    if distrust {
        invalidate_old_credentials(ctx);
    }
    Ok(())
}

/// Invalidates every credential that a copy of a manager's disk could contain.
///
/// The current members stay in the cluster, because they get certificates from the new root.
fn invalidate_old_credentials(ctx: &mut Context) {
    let revoked: Vec<Signatory> = ctx.intent.role_log().revoked().collect();
    for terms in revoked.chunks(WRITE_HASHES_MAX / 4) {
        roles::record(ctx, &RoleChange::Close(terms.to_vec()));
    }

    rotate_token(ctx, true);
    rotate_token(ctx, false);
    if ctx.intent.trust().unlock().is_some() {
        rotate_unlock_key(ctx);
    }

    let is_member = |node: &NodeId| ctx.membership.members().contains_key(node) && !ctx.membership.is_outsider(node);
    let certified = ctx.intent.trust().certificates().map(|certificate| certificate.node);
    let non_members: Vec<NodeId> = certified.filter(|node| !is_member(node)).collect();
    for node in non_members {
        ctx.delete(Key::of(Kind::Certificate, node));
    }

    if let Some(issuer) = Issuer::load(ctx) {
        let members: Vec<NodeId> = ctx.membership.insiders().map(|member| member.id).collect();
        for node in members {
            issuer.issue(ctx, node, None);
        }
    }
}

/// Generates a new unlock key and stores it in front of the earlier keys. This enables autolock if it was off.
fn rotate_unlock_key(ctx: &mut Context) {
    let earlier = ctx.intent.trust().unlock().and_then(|wrapped| keys::unwrap(ctx, wrapped)).unwrap_or_default();
    let unlock_keys = keys::generate_key(ctx).0.into_iter().chain(earlier.0).take(UNLOCK_BYTES_MAX).collect();

    let wrapped = keys::wrap(ctx, &Plain(unlock_keys));
    write_item(ctx, &Item::Unlock(wrapped));
}
