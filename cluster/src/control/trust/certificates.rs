//! Issues node certificates, renews them in the last third of their lifetime, and completes rotations of the root CA.

use alloc::collections::BTreeSet;
use alloc::sync::Arc;
use alloc::vec::Vec;

use super::{keys, write_item, write_value};
use crate::control::Context;
use crate::id::{NodeId, ObjectId};
use crate::intent::key::{Key, Kind};
use crate::intent::trust::credentials::{Certificate, Item, Root, Shown, Token};
use crate::io::Event;
use crate::knowledge::Step;
use crate::mutation::{self, Mutation};
use crate::plan;
use crate::signer::vault::{Plain, Subject};

/// The maximum number of certificates that one check issues.
const ISSUED_MAX: usize = 64;

/// The root CA with its decrypted private key.
pub(crate) struct Issuer {
    root: Root,
    key: Plain,
}

impl Issuer {
    /// Returns `None` if there is no root yet or this node cannot decrypt its key.
    pub(crate) fn load(ctx: &Context) -> Option<Self> {
        let root = ctx.intent.trust().root()?;
        Some(Self { root: root.clone(), key: keys::unwrap(ctx, &root.key)? })
    }

    /// Issues a new certificate to a node.
    ///
    /// `token` is the join token that admitted the node. If it is `None`, the previous certificate's token is kept.
    pub(crate) fn issue(&self, ctx: &mut Context, node: NodeId, token: Option<ObjectId>) {
        let trust = ctx.intent.trust();
        let manager = is_manager(ctx, node);
        let issued_ms = ctx.now.wall_ms;
        let until_ms = issued_ms.saturating_add(trust.lifetime_ms());
        let token = token.or_else(|| trust.certificate(&node)?.token);

        let subject = Subject { node, manager, until_ms };
        if let Some(leaf) = ctx.config.signer.issue(&self.root.certificate, &self.key, subject) {
            let certificate = Certificate { node, root: self.root.id(), manager, issued_ms, until_ms, token, leaf };
            write_value(ctx, Key::of(Kind::Certificate, node), &certificate);
        }
    }
}

/// Announces that this node has received its certificate from a new root.
pub(super) fn acknowledge_root(ctx: &mut Context) {
    let trust = ctx.intent.trust();
    let Some(root) = trust.root().map(Root::id) else { return };

    let has_certificate = trust.certificate(&ctx.own).is_some_and(|certificate| certificate.root == root);
    if has_certificate && !trust.shows_root(&ctx.own) {
        write_value(ctx, Key::of(Kind::Shown, ctx.own), &Shown(root));
    }
}

/// Writes the default join token of a role. Its secret is stored encrypted, so that managers can display it.
pub(crate) fn write_join_token(ctx: &mut Context, manager: bool, generation: u64, secret: &Plain) {
    let id = Token::id_of(&secret.0);
    let secret = Some(keys::wrap(ctx, secret));
    write_item(ctx, &Item::Token(Token { manager, generation, id, secret, until_ms: None, uses: None }));
}

/// Issues the certificates that are due, completes a root rotation, and deletes expired join tokens.
///
/// Being in the member list proves nothing, so a member without a certificate in intent gets one only after the
/// transport has `authenticated` it. If `contact_members` is set, this node contacts the members that it has not
/// authenticated yet. A former manager needs no such proof. Its demotion may have revoked the certificate that it
/// presents.
pub(super) fn maintain(ctx: &mut Context, authenticated: &BTreeSet<NodeId>, contact_members: bool) {
    let trust = Arc::clone(ctx.intent.trust());
    let Some(root) = trust.root() else { return };
    let root_id = root.id();
    let lifetime_ms = trust.lifetime_ms();

    let mut due = Vec::new();
    let mut to_contact = Vec::new();
    for member in ctx.membership.insiders() {
        if let Some(certificate) = trust.certificate(&member.id) {
            if needs_renewal(ctx, certificate, root_id, lifetime_ms) {
                due.push(member.id);
            }
        } else if member.id == ctx.own
            || authenticated.contains(&member.id)
            || ctx.intent.role_log().has_ended_term(member.id)
        {
            due.push(member.id);
        } else if contact_members && member.state.is_up() {
            to_contact.push(member.id);
        }
    }

    ctx.gossip.ask(&to_contact);
    if !due.is_empty()
        && let Some(issuer) = Issuer::load(ctx)
    {
        for node in due.into_iter().take(ISSUED_MAX) {
            issuer.issue(ctx, node, None);
        }
    }

    let is_rotating = !root.earlier.is_empty();
    if is_rotating && ctx.membership.insiders().all(|member| trust.shows_root(&member.id)) {
        write_item(ctx, &Item::Root(Root { earlier: Vec::new(), ..root.clone() }));
        ctx.outbox.notify(Event::RootRotated);
    }

    for token in trust.tokens() {
        if token.secret.is_none() && !trust.is_valid(token, ctx.expiry_ms()) {
            ctx.delete(Item::Token(token.clone()).key());
        }
    }
}

fn needs_renewal(ctx: &Context, certificate: &Certificate, root: ObjectId, lifetime_ms: u64) -> bool {
    let expires_soon =
        ctx.now.wall_ms >= certificate.until_ms.saturating_sub(lifetime_ms / 3) && ctx.may_take(Step::Timed);
    let lifetime_changed = certificate.until_ms.saturating_sub(certificate.issued_ms) != lifetime_ms;
    let role_changed = certificate.manager != is_manager(ctx, certificate.node);

    (certificate.root != root || expires_soon || lifetime_changed || role_changed)
        && !mutation::on(Mutation::NeverRenewed)
}

fn is_manager(ctx: &Context, node: NodeId) -> bool {
    match ctx.membership.members().get(&node) {
        Some(member) => plan::manages(&ctx.intent, member),
        None => ctx.intent.role_log().manages(node, false),
    }
}
