//! Simulates admission with join tokens, and the TLS checks between nodes.
//!
//! As in `node/mesh/src/identity/credentials.rs`, a node accepts a peer if intent has a certificate for the peer's
//! key, if the peer is a manager or a contact, or if it presents a currently valid certificate from a trusted root.

use shoal_cluster::io::TrustError;
use shoal_cluster::signer::HashSigner;
use shoal_cluster::{Cluster, Command, CommandError, TrustCommand};

use super::World;
use crate::node::Leaf;
use crate::workload::trust::{manages, rotate};

impl World {
    /// Maps any number to the index of a manager. Operators send their commands to managers.
    pub(crate) fn manager(&self, number: usize) -> usize {
        number % self.options.managers()
    }

    /// Returns `true` if a node is a manager, or may become one.
    pub(super) fn is_manager(&self, node: usize) -> bool {
        node < self.options.managers() + usize::from(self.options.changes_trust())
    }

    /// Returns `true` if managers may be revoked in this world.
    pub(crate) fn revokes(&self) -> bool {
        self.options.changes_trust() || self.ledger.has_tried_revocation
    }

    /// Returns the first node that is up, is not paused, and has a manager term.
    pub(crate) fn operator(&self) -> Option<(usize, &Cluster)> {
        let has_term = |(index, core): &(usize, &Cluster)| {
            let id = self.nodes[*index].id;
            core.intent().role_log().manages(id, false) && !core.intent().out().contains_key(&id)
        };
        self.up().find(|one| self.nodes[one.0].is_responsive(self.at_us) && has_term(one))
    }

    /// Asks a manager to admit a machine that has no certificate. Returns `true` if the machine may start.
    pub(super) fn ensure_admitted(&mut self, node: usize) -> bool {
        if !self.options.changes_trust() || self.at_us == 0 || self.nodes[node].leaf.is_some() {
            return true;
        }

        let id = self.nodes[node].id;
        let manager = node < self.options.managers();
        // The first node is never revoked during the fault phase, so its admissions are never revoked either.
        let Some((at, core)) = self.operator().filter(|(at, _)| *at == 0 || node == 0) else { return false };
        let token = core.intent().trust().token(manager).and_then(|token| token.secret.as_ref());
        let secret =
            token.and_then(|it| core.intent().encrypted().unwrap(it, &self.nodes[at].id, &HashSigner::Manager));

        let admit = |secret| Command::Trust(TrustCommand::Admit { node: id, secret });
        match secret.and_then(|secret| self.command(at, admit(secret))) {
            Some(Ok(_)) => self.nodes[node].leaf = self.nodes[at].core().and_then(|core| Leaf::of(core, &id)),
            // The operator follows the advice in the error message.
            Some(Err(CommandError::Trust(TrustError::NoRootKey))) if self.healed && self.is_root_key_lost(at) => {
                rotate(self, at, false);
            }
            Some(Err(_)) | None => {}
        }
        self.nodes[node].leaf.is_some()
    }

    /// Returns `true` if no node that is up has a valid grant of the ring that encrypts the root key of node `at`.
    fn is_root_key_lost(&self, at: usize) -> bool {
        self.nodes[at].core().and_then(|core| core.intent().trust().root()).is_some_and(|root| {
            self.up().flat_map(|(_, core)| core.intent().encrypted().rings()).all(|(id, _)| id != root.key.ring)
        })
    }

    /// Updates the certificate that a node presents to the newest certificate that it knows.
    pub(super) fn update_certificate(&mut self, node: usize) {
        let machine = &mut self.nodes[node];
        if let Some(leaf) =
            machine.core().filter(|_| self.options.changes_trust()).and_then(|core| Leaf::of(core, &machine.id))
        {
            machine.leaf = Some(leaf);
        }
    }

    /// Returns `true` if two nodes would accept each other's certificates.
    pub(super) fn handshake(&mut self, one: usize, other: usize) -> bool {
        if !self.options.changes_trust() {
            return true;
        }

        let accepted = self.accepts(one, other) && self.accepts(other, one);
        if !accepted {
            self.count("handshakes refused");
        }
        accepted
    }

    /// Returns `true` if every live node knows every machine as a member.
    pub(crate) fn agree_on_members(&self) -> bool {
        self.up()
            .all(|(_, core)| self.nodes.iter().all(|machine| core.membership().members().contains_key(&machine.id)))
    }

    fn accepts(&self, node: usize, peer: usize) -> bool {
        let machine = &self.nodes[node];
        let peer_id = self.nodes[peer].id;
        let Some(core) = machine.core() else { return true };
        let Some(leaf) = &self.nodes[peer].leaf else { return true };

        let is_manager = || core.membership().members().contains_key(&peer_id) && manages(core, &peer_id);
        let is_known =
            || (machine.has_contact(&peer_id) || is_manager()) && !core.intent().out().contains_key(&peer_id);

        let trust = core.intent().trust();
        let is_valid = machine.now(self.at_us).wall_ms < leaf.until_ms;
        // A node that has no intent yet trusts the keys that it received at admission.
        trust.root().is_none_or(|root| {
            let is_trusted = root.certificate == leaf.root || root.earlier.contains(&leaf.root);
            trust.certificate(&peer_id).is_some() || is_trusted && is_valid || is_known()
        })
    }
}
