//! Rings: made when one is needed, handed to every manager, and taken back from who is none any more.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use crate::Cluster;
use crate::hash;
use crate::id::{NodeId, ObjectId};
use crate::intent::key::Key;
use crate::intent::model::object::DataKind;
use crate::intent::trust::credentials::Item;
use crate::intent::trust::keyring::{Content, Handed, Purpose, Wrapped};
use crate::signer::vault::{Plain, SecretKey};
use crate::wire;

/// Bytes that are encrypted anew in one turn, at most one secret or config more.
const ANEW_BYTES_MAX: usize = 1 << 20;

impl Cluster {
    /// Returns a new key.
    pub(crate) fn draw(&self) -> SecretKey {
        self.config.signer.draw(&wire::encode(&self.intent.next_dot()))
    }

    /// Encrypts bytes for the managers.
    pub(crate) fn wrap(&mut self, plain: &Plain) -> Wrapped {
        Wrapped::new(&self.present_ring(), plain, &*self.config.signer)
    }

    /// Returns what managers share, if this node has its ring.
    pub(crate) fn unwrap(&self, wrapped: &Wrapped) -> Option<Plain> {
        self.intent.encrypted().unwrap(wrapped, &self.own, &*self.config.signer)
    }

    /// Writes the bytes of a secret or config, under a key of their own.
    pub(crate) fn encrypt(&mut self, id: &ObjectId, revision: u64, plain: &Plain) {
        let ring = self.present_ring();
        let parts = ObjectId(hash::id128("parts", &[&wire::encode(&self.intent.next_dot())]));
        let encrypted = self.config.signer.encrypt(&ring.derive(&parts.0), id, &plain.0);
        let was_shared = revision == 0 && self.intent.encrypted().is_under_data_key(id);
        let content = Content { revision, parts, ring: ring.id(), was_shared };
        let entries = self.intent.write_content(self.now.wall_ms, id, content, &encrypted);
        entries.into_iter().for_each(|entry| self.publish(entry));
    }

    /// Returns a ring that none knows who is no manager any more; a new one if this node has none.
    fn present_ring(&mut self) -> SecretKey {
        let era = self.intent.role_log().era();
        let held = self.intent.encrypted().rings().filter(|(_, made)| *made == era).find_map(|(id, _)| self.ring(&id));
        let ring = held.unwrap_or_else(|| self.draw());
        // By its own write: that of whoever handed it over may be set aside, and what this node encrypts would be
        // lost.
        let versions = self.intent.versions(&Key::handed(&ring.id(), &self.own));
        if !versions.iter().any(|version| version.dot.actor.node == self.own) {
            self.hand(&ring.id(), self.own, Purpose::Ring(era), Some(&ring));
        }
        if held.is_none() {
            self.hand_rings(&self.managers(), |_, id| *id == ring.id());
        }
        ring
    }

    pub(super) fn ring(&self, id: &ObjectId) -> Option<SecretKey> {
        self.intent.encrypted().ring(id, &self.own, &*self.config.signer)
    }

    /// Returns `true` if this node is the first manager that is up and has a ring.
    pub(super) fn keeps(&self, ring: &ObjectId) -> bool {
        self.first_acting(|node| self.intent.encrypted().sealed(ring, node).is_some()) == Some(self.own)
    }

    /// Hands the rings that this node keeps to the managers that lack them.
    pub(super) fn keep_rings(&mut self) {
        if self.intent.encrypted().rings().any(|(id, _)| self.keeps(&id)) {
            self.hand_rings(&self.managers(), Self::keeps);
        }
    }

    /// Hands the `chosen` ones of its rings to those of these nodes that lack them.
    pub(crate) fn hand_rings(&mut self, nodes: &[NodeId], chosen: impl Fn(&Self, &ObjectId) -> bool) {
        let rings: Vec<_> = self.intent.encrypted().rings().filter(|(id, _)| chosen(self, id)).collect();
        for (id, era) in rings {
            let lacking: Vec<&NodeId> =
                nodes.iter().filter(|it| self.intent.encrypted().sealed(&id, it).is_none()).collect();
            if let Some(ring) = lacking.first().and_then(|_| self.ring(&id)) {
                lacking.into_iter().for_each(|node| self.hand(&id, *node, Purpose::Ring(era), Some(&ring)));
            }
        }
    }

    /// Takes rings back from who was revoked, so that its disk does not keep them; none that no manager has yet.
    pub(super) fn take_rings_back(&mut self) {
        let (role_log, encrypted) = (self.intent.role_log(), self.intent.encrypted());
        let gone = role_log.revoked().filter_map(|term| term.node()).filter(|node| !role_log.manages(*node, false));
        let held = gone.flat_map(|node| encrypted.rings().map(move |(id, era)| (id, era, node)));
        let is_due = |(id, _, node): &(_, _, _)| {
            encrypted.sealed(id, node).is_some() && encrypted.sealed(id, &self.own).is_some()
        };
        for (id, era, node) in held.filter(is_due).collect::<BTreeSet<_>>() {
            self.hand(&id, node, Purpose::Ring(era), None);
        }
    }

    /// Hands a node a key, or takes it back.
    pub(super) fn hand(&mut self, id: &ObjectId, node: NodeId, purpose: Purpose, key: Option<&SecretKey>) {
        let sealed = key.and_then(|key| self.config.signer.seal(&node, key));
        if sealed.is_some() == key.is_some() {
            self.put(Key::handed(id, &node), &Handed { node, purpose, sealed });
        }
    }

    /// Encrypts under keys of their own the secrets and configs that are under the key which all nodes shared.
    pub(super) fn encrypt_anew(&mut self) {
        if let Some(key) = self.config.signer.data_key().filter(|_| self.intent.trust().data_key().is_none()) {
            let key = self.wrap(&Plain(key.0.to_vec()));
            self.share(&Item::DataKey(key));
        }
        let named = [DataKind::Secret, DataKind::Config].into_iter().flat_map(|kind| self.intent.data(kind).values());
        let used = self.intent.services().flat_map(|service| &service.spec.task.container.files).map(|file| file.id);
        let old = named.map(|data| data.id).chain(used).filter(|id| self.intent.encrypted().is_under_data_key(id));
        let mut room = ANEW_BYTES_MAX;
        for id in old.collect::<BTreeSet<ObjectId>>() {
            let key = self.intent.trust().data_key().and_then(|key| self.unwrap(key)?.0.try_into().ok()).map(SecretKey);
            let open = || self.config.signer.decrypt(&key?, &id, &self.intent.encrypted().get(&id)?);
            if let Some(plain) = open() {
                self.encrypt(&id, 0, &plain);
                room = room.saturating_sub(plain.0.len() + 4_096);
            }
            if room == 0 {
                break;
            }
        }
    }

    fn managers(&self) -> Vec<NodeId> {
        let mut managers: Vec<NodeId> = self.intent.role_log().managers().collect();
        managers.retain(|node| !self.intent.out().contains_key(node));
        managers.dedup();
        managers
    }
}
