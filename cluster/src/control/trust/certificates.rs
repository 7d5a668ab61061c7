//! Certificates: the steward issues them, renews them in their last third, and sees a rotation of the root through.

use alloc::vec::Vec;

use crate::Cluster;
use crate::id::{NodeId, ObjectId};
use crate::intent::key::{Key, Kind};
use crate::intent::trust::credentials::{Certificate, Item, Root, Token};
use crate::io::Event;
use crate::membership::member::Member;
use crate::mutation::{self, Mutation};
use crate::plan;
use crate::signer::vault::{Plain, Subject};

/// Certificates that are issued in one turn at most.
const ISSUED_MAX: usize = 64;

/// The root with its key.
pub(crate) struct Issuer {
    root: Root,
    key: Plain,
}

impl Cluster {
    /// Returns the root with its key, if this node has it.
    pub(crate) fn issuer(&self) -> Option<Issuer> {
        let root = self.intent.trust().root()?;
        Some(Issuer { root: root.clone(), key: self.unwrap(&root.key)? })
    }

    /// Gives a node a new certificate.
    pub(crate) fn certify(&mut self, Issuer { root, key }: &Issuer, node: NodeId, token: Option<ObjectId>) {
        let (trust, issued_ms, manager) = (self.intent.trust(), self.now.wall_ms, self.is_manager(node));
        let until_ms = issued_ms.saturating_add(trust.lifetime_ms());
        let token = token.or_else(|| trust.certificate(&node)?.token);
        if let Some(leaf) = self.config.signer.issue(&root.certificate, key, Subject { node, manager, until_ms }) {
            let certificate = Certificate { node, root: root.id(), manager, issued_ms, until_ms, token, leaf };
            self.put(Key::of(Kind::Certificate, node), &certificate);
        }
    }

    /// Puts into intent what managers had in files before format 5, as far as nothing has replaced it.
    pub(super) fn share_founding(&mut self) {
        let trust = self.intent.trust().clone();
        let is_whole = trust.root().is_some() && trust.token(true).is_some() && trust.token(false).is_some();
        let Some(founding) = (!is_whole).then(|| self.config.signer.founding()).flatten() else { return };
        if trust.root().is_none() {
            let key = self.wrap(&founding.root_key);
            self.share(&Item::Root(Root { generation: 0, certificate: founding.root, key, earlier: Vec::new() }));
        }
        for (manager, secret) in [(true, founding.manager), (false, founding.worker)] {
            if trust.token(manager).is_none() {
                self.show_token(manager, 0, &secret);
            }
        }
    }

    /// Issues what is due. A member gets its first certificate here once it has come in by another: that it is listed
    /// proves nothing. If it `is_time`, those that have not are asked something.
    pub(super) fn keep_certificates(&mut self, is_time: bool) {
        let trust = self.intent.trust().clone();
        let Some(root) = trust.root() else { return };
        let (id, lifetime_ms) = (root.id(), trust.lifetime_ms());
        let is_due = |held: &Certificate| {
            let is_late = self.now.wall_ms >= held.until_ms.saturating_sub(lifetime_ms / 3);
            let is_other = held.until_ms.saturating_sub(held.issued_ms) != lifetime_ms
                || held.manager != self.is_manager(held.node);
            (held.root != id || is_late || is_other) && !mutation::on(Mutation::NeverRenewed)
        };
        let (mut due, mut unmet) = (Vec::new(), Vec::new());
        for member in self.membership.insiders() {
            match trust.certificate(&member.id) {
                Some(held) => due.extend(is_due(held).then_some(member.id)),
                None if member.id == self.own || self.trust_controller.met.contains(&member.id) => due.push(member.id),
                None => unmet.extend((is_time && member.state.is_up()).then_some(member.id)),
            }
        }
        self.gossip.ask(&unmet);
        if let Some(issuer) = (!due.is_empty()).then(|| self.issuer()).flatten() {
            due.into_iter().take(ISSUED_MAX).for_each(|node| self.certify(&issuer, node, None));
        }
        if !root.earlier.is_empty() && self.membership.insiders().all(|member| trust.shows_root(&member.id)) {
            self.share(&Item::Root(Root { earlier: Vec::new(), ..root.clone() }));
            self.outbox.notify(Event::RootRotated);
        }
        let has_ended = |token: &&Token| token.secret.is_none() && !trust.is_valid(token, self.now.wall_ms);
        let ended: Vec<Key> = trust.tokens().filter(has_ended).map(|token| Item::Token(token.clone()).key()).collect();
        ended.into_iter().for_each(|key| self.withdraw(key));
    }

    fn is_manager(&self, node: NodeId) -> bool {
        let manages = |member: &Member| plan::manages(&self.intent, member);
        self.membership.members().get(&node).map_or_else(|| self.intent.role_log().manages(node, false), manages)
    }
}
