//! Doors: machines join by a token, and hear only whom TLS would let in.
//!
//! As in `node/src/identity/credentials.rs`: a key for which intent has a certificate, or else a certificate that is
//! valid now, by a root that is trusted.

use shoal_cluster::signer::HashSigner;
use shoal_cluster::{Cluster, Command, TrustCommand};

use super::World;
use crate::node::Leaf;

impl World {
    /// Returns the manager with this number, counted round and round: operators turn to them.
    pub(crate) fn manager(&self, number: usize) -> usize {
        number % self.options.managers()
    }

    /// Returns `true` if a node is a manager, or may become one.
    pub(super) fn is_manager(&self, node: usize) -> bool {
        node < self.options.managers() + usize::from(self.options.changes_trust())
    }

    /// Returns `true` if managers may be revoked in this world.
    pub(crate) fn revokes(&self) -> bool {
        self.options.changes_trust() || self.counts.contains_key("revocations tried")
    }

    /// Returns the first node that is up, hears, and has a seat.
    pub(crate) fn operator(&self) -> Option<(usize, &Cluster)> {
        let has_term = |(index, core): &(usize, &Cluster)| {
            let id = self.nodes[*index].id;
            core.intent().role_log().manages(id, false) && !core.intent().out().contains_key(&id)
        };
        self.up().find(|one| self.nodes[one.0].hears(self.at_us) && has_term(one))
    }

    /// Has a manager admit a machine that has no certificate. Returns `true` if it may start.
    pub(super) fn let_in(&mut self, node: usize) -> bool {
        if !self.options.changes_trust() || self.at_us == 0 || self.nodes[node].leaf.is_some() {
            return true;
        }
        let (id, manager) = (self.nodes[node].id, node < self.options.managers());
        // The first node is never revoked while faults last, and so no admission is.
        let Some((at, core)) = self.operator().filter(|(at, _)| *at == 0 || node == 0) else { return false };
        let token = core.intent().trust().token(manager).and_then(|token| token.secret.as_ref());
        let secret =
            token.and_then(|it| core.intent().encrypted().unwrap(it, &self.nodes[at].id, &HashSigner::Manager));
        let admit = |secret| Command::Trust(TrustCommand::Admit { node: id, secret });
        if secret.and_then(|secret| self.command(at, admit(secret))).is_some_and(|answer| answer.is_ok()) {
            self.nodes[node].leaf = self.nodes[at].core().and_then(|core| Leaf::of(core, &id));
        }
        self.nodes[node].leaf.is_some()
    }

    /// Lets a node show the newest certificate that it has heard of.
    pub(super) fn show_leaf(&mut self, node: usize) {
        let machine = &mut self.nodes[node];
        if let Some(leaf) =
            machine.core().filter(|_| self.options.changes_trust()).and_then(|core| Leaf::of(core, &machine.id))
        {
            machine.leaf = Some(leaf);
        }
    }

    /// Returns `true` if two nodes would take each other's certificates.
    pub(super) fn shake_hands(&mut self, one: usize, other: usize) -> bool {
        if !self.options.changes_trust() {
            return true;
        }
        let is_taken = self.takes(one, other) && self.takes(other, one);
        if !is_taken {
            self.count("handshakes refused");
        }
        is_taken
    }

    /// Returns `true` if all nodes know of the same members.
    pub(crate) fn agree_on_members(&self) -> bool {
        self.up()
            .all(|(_, core)| self.nodes.iter().all(|machine| core.membership().members().contains_key(&machine.id)))
    }

    fn takes(&self, node: usize, peer: usize) -> bool {
        let (machine, peer_id) = (&self.nodes[node], self.nodes[peer].id);
        let (Some(core), Some(leaf)) = (machine.core(), &self.nodes[peer].leaf) else { return true };
        let trust = core.intent().trust();
        let is_valid = machine.now(self.at_us).wall_ms < leaf.until_ms;
        // Without intent a node goes by the keys that its admission named.
        trust.root().is_none_or(|root| {
            let is_trusted = root.certificate == leaf.root || root.earlier.contains(&leaf.root);
            trust.certificate(&peer_id).is_some() || is_trusted && is_valid
        })
    }
}
