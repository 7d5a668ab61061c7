//! Commands on who is trusted: roles, tokens, the root, and the lock.

use alloc::vec::Vec;

use crate::Cluster;
use crate::hash;
use crate::id::NodeId;
use crate::intent::key::{Key, Kind};
use crate::intent::trust::credentials::{Item, REQUEST, Root, Token, UNLOCK};
use crate::intent::trust::role_log::{ROLE_LOG_FORMAT, RoleChange, Signatory};
use crate::io::{CommandError, TrustCommand, TrustError};
use crate::limits::{MARKS_MAX, TOKENS_MAX};
use crate::membership::member::Member;
use crate::plan;
use crate::signer::vault::Plain;
use crate::wire;

/// Bytes of the secret of a token.
const TOKEN_BYTES: usize = 16;
/// Bytes of the keys that have locked managers, the present one included: one that was away still has an earlier one.
const UNLOCK_BYTES_MAX: usize = 8 * 32;
/// Roots before the present one that are trusted at most, if rotations follow each other before any has ended.
const EARLIER_MAX: usize = 8;

impl Cluster {
    pub(super) fn change_trust(&mut self, command: TrustCommand) -> Result<(), CommandError> {
        self.check_format(ROLE_LOG_FORMAT)?;
        match command {
            TrustCommand::Admit { node, secret } => return self.admit(node, &secret),
            TrustCommand::Promote(node) => return self.check_member(node).map(|()| self.promote(node)),
            TrustCommand::Demote(node) => return self.demote(node),
            TrustCommand::RotateToken { manager } => self.rotate_token(manager),
            TrustCommand::AddToken { manager, secret, valid_ms, uses } => {
                let trust = self.intent.trust();
                if trust.tokens().filter(|token| token.secret.is_none()).count() >= TOKENS_MAX {
                    return Err(TrustError::TooManyTokens.into());
                }
                let generation = trust.token(manager).map_or(0, |token| token.generation);
                let (id, until_ms) = (Token::id_of(&secret.0), valid_ms.map(|ms| self.now.wall_ms.saturating_add(ms)));
                self.share(&Item::Token(Token { manager, generation, id, secret: None, until_ms, uses }));
            }
            TrustCommand::RotateRoot { certificate, key, distrust } => {
                return self.rotate_root(certificate, &key, distrust);
            }
            TrustCommand::KeepRequest(key) => {
                let key = self.wrap(&key);
                self.share(&Item::Request(key));
            }
            TrustCommand::Lifetime(ms) => self.share(&Item::Lifetime(ms)),
            TrustCommand::Lock => self.lock(),
            TrustCommand::Unlock => self.withdraw(Key::of(Kind::Trust, UNLOCK)),
        }
        Ok(())
    }

    fn admit(&mut self, node: NodeId, secret: &Plain) -> Result<(), CommandError> {
        let (trust, id) = (self.intent.trust(), Token::id_of(&secret.0));
        let issuer = self.issuer().ok_or(TrustError::NoKeys)?;
        let used = trust.certificates().filter(|other| other.token == Some(id) && other.node != node).count();
        let admits = |token: &&Token| {
            token.id == id
                && trust.is_valid(token, self.now.wall_ms)
                && token.uses.is_none_or(|uses| used < uses as usize)
        };
        let manager = trust.tokens().find(admits).ok_or(TrustError::WrongToken)?.manager;
        if self.intent.out().contains_key(&node) {
            return Err(CommandError::NodeRemoved(node));
        }
        if manager {
            self.promote(node);
        }
        self.certify(&issuer, node, Some(id));
        Ok(())
    }

    fn check_member(&self, node: NodeId) -> Result<(), CommandError> {
        match (self.membership.members().contains_key(&node), self.intent.out().contains_key(&node)) {
            (_, true) => Err(CommandError::NodeRemoved(node)),
            (false, _) => Err(CommandError::NoSuchNode(node)),
            (true, false) => Ok(()),
        }
    }

    /// The keys go with the seat: the new manager may be the last one a moment later.
    fn promote(&mut self, node: NodeId) {
        if self.intent.role_log().terms(node).next().is_none() {
            let term = hash::rank64("term", &[&wire::encode(&self.intent.next_dot())]) as u32;
            self.enact(&RoleChange::Grant { node, term });
            self.hand_rings(&[node], |_, _| true);
        }
    }

    fn demote(&mut self, node: NodeId) -> Result<(), CommandError> {
        self.check_member(node)?;
        let has_keys = |id| {
            self.intent.trust().root().is_none_or(|root| self.intent.encrypted().sealed(&root.key.ring, id).is_some())
        };
        let stays = |member: &Member| member.id != node && self.is_acting(member);
        if !self
            .membership
            .members()
            .values()
            .any(|member| stays(member) && (member.id == self.own || has_keys(&member.id)))
        {
            return Err(TrustError::LastManager.into());
        }
        self.revoke(node, false)
    }

    /// Ends the seats of a node, if it is a manager, and with them the use of the shared key, which it knows.
    pub(crate) fn revoke(&mut self, node: NodeId, for_good: bool) -> Result<(), CommandError> {
        let member = self.membership.members().get(&node);
        let manages = member.is_some_and(|member| plan::manages(&self.intent, member));
        if self.term().is_none() || !manages && self.intent.role_log().terms(node).next().is_none() {
            return Ok(());
        }
        self.end_shared_key()?;
        // Its own comes last, since it signs with the first.
        let terms: Vec<Signatory> = self.intent.role_log().terms(node).collect();
        terms.into_iter().rev().try_for_each(|term| self.end(term, for_good))
    }

    /// Gives a seat to every manager that has none yet, and ends the use of the shared key.
    fn end_shared_key(&mut self) -> Result<(), CommandError> {
        if !self.intent.role_log().is_live(&Signatory::Shared) {
            return Ok(());
        }
        let lacks = |member: &&Member| {
            plan::manages(&self.intent, member) && self.intent.role_log().terms(member.id).next().is_none()
        };
        let seatless: Vec<NodeId> = self.membership.insiders().filter(lacks).map(|member| member.id).collect();
        seatless.into_iter().for_each(|node| self.enact(&RoleChange::Grant { node, term: 0 }));
        self.end(Signatory::Shared, true)
    }

    fn end(&mut self, of: Signatory, for_good: bool) -> Result<(), CommandError> {
        let entries = self.intent.revoke(self.now.wall_ms, of, for_good).ok_or(TrustError::TooManyActs)?;
        entries.into_iter().for_each(|entry| self.publish(entry));
        Ok(())
    }

    fn rotate_token(&mut self, manager: bool) {
        let generation = self.intent.trust().token(manager).map_or(0, |token| token.generation).saturating_add(1);
        self.show_token(manager, generation, &Plain(self.draw().0[..TOKEN_BYTES].to_vec()));
    }

    /// Writes the token of a role that managers show.
    pub(crate) fn show_token(&mut self, manager: bool, generation: u64, secret: &Plain) {
        let (id, secret) = (Token::id_of(&secret.0), Some(self.wrap(secret)));
        self.share(&Item::Token(Token { manager, generation, id, secret, until_ms: None, uses: None }));
    }

    fn rotate_root(&mut self, certificate: Vec<u8>, key: &Plain, distrust: bool) -> Result<(), CommandError> {
        self.term().ok_or(TrustError::NoKeys)?;
        self.end_shared_key()?;
        let before = self.intent.trust().root();
        let generation = before.map_or(0, |root| root.generation).saturating_add(1);
        let earlier = before.into_iter().flat_map(|root| core::iter::once(&root.certificate).chain(&root.earlier));
        let earlier = earlier.filter(|_| !distrust).take(EARLIER_MAX).cloned().collect();
        let root = Root { generation, certificate, key: self.wrap(key), earlier };
        self.share(&Item::Root(root));
        self.withdraw(Key::of(Kind::Trust, REQUEST));
        if distrust {
            self.distrust();
        }
        Ok(())
    }

    /// Ends all by which whoever had a manager's disk could get in. The members stay, by certificates of the new root.
    fn distrust(&mut self) {
        let revoked: Vec<Signatory> = self.intent.role_log().revoked().collect();
        revoked.chunks(MARKS_MAX / 4).for_each(|revoked| self.enact(&RoleChange::Close(revoked.to_vec())));
        self.rotate_token(true);
        self.rotate_token(false);
        if self.intent.trust().unlock().is_some() {
            self.lock();
        }
        let is_member =
            |node: &NodeId| self.membership.members().contains_key(node) && !self.membership.is_outsider(node);
        let others: Vec<NodeId> =
            self.intent.trust().certificates().map(|it| it.node).filter(|it| !is_member(it)).collect();
        others.into_iter().for_each(|node| self.withdraw(Key::of(Kind::Certificate, node)));
        let members: Vec<NodeId> = self.membership.insiders().map(|member| member.id).collect();
        if let Some(issuer) = self.issuer() {
            members.into_iter().for_each(|node| self.certify(&issuer, node, None));
        }
    }

    fn lock(&mut self) {
        let before = self.intent.trust().unlock().and_then(|keys| self.unwrap(keys)).unwrap_or_default();
        let keys = self.draw().0.into_iter().chain(before.0).take(UNLOCK_BYTES_MAX).collect();
        let keys = self.wrap(&Plain(keys));
        self.share(&Item::Unlock(keys));
    }
}
