//! The steward: what managers do by themselves so that every node has its seat, its certificate and its keys.
//!
//! Input: the planes after a turn. Output: entries of intent. Any manager may do any of it; that the first of those
//! which are up does it only saves writes. See `docs/protocol.md#the-trust_controller`.

mod certificates;
mod keys;
mod readers;

use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::time::Duration;

use self::readers::Readers;
use crate::Cluster;
use crate::clock::Instant;
use crate::id::NodeId;
use crate::intent::Entry;
use crate::intent::key::{Key, Kind};
use crate::intent::trust::credentials::{Item, Shown};
use crate::intent::trust::role_log::{ROLE_LOG_FORMAT, RoleChange, Signatory};
use crate::io::Event;
use crate::membership::member::Member;
use crate::wire;
use crate::wire::extension::{self, Extensible};

/// How often the steward looks at dates, and asks members that have no certificate.
const LOOK: Duration = Duration::from_secs(2);
/// For so many rounds of anti-entropy a service is served whose last write was set aside.
const HELD_ROUNDS: u32 = 5;

/// What this node remembers of it.
#[derive(Debug, Default)]
pub(crate) struct TrustController {
    /// How often trust and the members had changed at the last look, and when the next is due anyway.
    looked: Option<((u64, u64), Instant)>,
    /// Members without a certificate here that the transport has let in.
    met: BTreeSet<NodeId>,
    /// The revocations that operators were told of.
    told: BTreeSet<Signatory>,
    held_until: Option<Instant>,
    readers: Readers,
}

impl Cluster {
    /// Does what is up to this node. Returns `true` if intent has changed.
    pub(crate) fn keep_trust(&mut self) -> bool {
        let before = self.intent.changes();
        let is_older = |member: &Member| member.state.is_up() && member.meta.wire_version < ROLE_LOG_FORMAT;
        let is_early = self.intent.format() < ROLE_LOG_FORMAT;
        self.intent.has_older_members =
            is_early && self.config.plans && self.membership.members().values().any(is_older);
        if !self.config.plans || is_early || self.is_out() {
            return false;
        }
        if self.intent.signatory() == Some(Signatory::Shared) {
            self.enact(&RoleChange::Grant { node: self.own, term: 0 });
        }
        let changes = (self.intent.trust_changes(), self.membership.plan_changes());
        let is_time = self.trust_controller.looked.is_none_or(|(_, due)| due <= self.now.mono);
        let acts = self.gossip.is_settled() && self.term().is_some();
        if is_time || self.trust_controller.looked.is_some_and(|(looked, _)| looked != changes) {
            let due = self.trust_controller.looked.filter(|_| !is_time).map_or(self.now.mono + LOOK, |(_, due)| due);
            self.trust_controller.looked = Some((changes, due)).filter(|_| self.gossip.is_settled());
            self.tell_revocations();
            self.show_certificate();
            if acts && self.first_acting(|_| true) == Some(self.own) {
                self.share_founding();
                self.revoke_outsiders();
                self.keep_certificates(is_time);
                self.take_rings_back();
                self.encrypt_anew();
            }
            if acts {
                self.keep_rings();
            }
        }
        if acts {
            self.keep_readers();
        }
        self.intent.changes() != before
    }

    /// Notes that the transport has let a peer in.
    pub(crate) fn meet(&mut self, peer: NodeId) {
        let is_new = !self.trust_controller.met.contains(&peer) && self.membership.members().contains_key(&peer);
        if is_new {
            self.trust_controller.met.insert(peer);
        }
    }

    /// Notes who was revoked before this start.
    pub(crate) fn recall_roles(&mut self) {
        self.trust_controller.told = self.intent.role_log().revoked().collect();
    }

    /// Returns the seat in which this node writes.
    pub(crate) fn term(&self) -> Option<Signatory> {
        self.intent.role_log().terms(self.own).next()
    }

    /// Returns the first manager that is up and `can`.
    fn first_acting(&self, can: impl Fn(&NodeId) -> bool) -> Option<NodeId> {
        let mut members = self.membership.members().values();
        members.find(|member| self.is_acting(member) && can(&member.id)).map(|member| member.id)
    }

    /// Tells of writes that were set aside, and claims again the block and the volumes of this node if they were among
    /// them, before the agent misses these.
    pub(crate) fn follow_cuts(&mut self) {
        for node in self.intent.take_overruled() {
            self.outbox.notify(Event::WritesRevoked(node));
            let own = Some(wire::encode(&self.own)).filter(|_| node == self.own);
            let is_lost = |Entry { key, version }: &Entry| {
                let is_claim = matches!(key.kind(), Some(Kind::Block | Kind::Volume)) && version.value == own;
                is_claim && own.is_some() && self.intent.versions(key).iter().all(|other| other.value.is_none())
            };
            for key in self.intent.revoked_entries().filter(is_lost).map(|entry| entry.key).collect::<BTreeSet<_>>() {
                let entry = self.intent.write(self.now.wall_ms, key, own.clone());
                self.publish(entry);
            }
        }
        let until = self.trust_controller.held_until.unwrap_or(self.now.mono + self.config.sync_interval * HELD_ROUNDS);
        if until <= self.now.mono {
            self.intent.end_holding_over();
        }
        self.trust_controller.held_until = self.intent.holds_over().then_some(until);
    }

    fn tell_revocations(&mut self) {
        let new = self.intent.role_log().revoked().filter(|term| self.trust_controller.told.insert(*term));
        new.filter_map(|term| term.node()).for_each(|node| self.outbox.notify(Event::Revoked(node)));
    }

    /// Says that this node has its certificate by a new root.
    fn show_certificate(&mut self) {
        let trust = self.intent.trust();
        let has = |root: &_| trust.certificate(&self.own).is_some_and(|own| own.root == *root);
        if let Some(root) = trust.root().map(|root| root.id()).filter(|root| has(root) && !trust.shows_root(&self.own))
        {
            self.put(Key::of(Kind::Shown, self.own), &Shown(root));
        }
    }

    /// Ends the seats of nodes that were removed by one who did not know of them.
    fn revoke_outsiders(&mut self) {
        let seated: Vec<NodeId> =
            self.intent.role_log().managers().filter(|it| self.intent.out().contains_key(it)).collect();
        for node in seated {
            // It is kept out all the same.
            let _ = self.revoke(node, true);
        }
    }

    pub(crate) fn enact(&mut self, act: &RoleChange) {
        let entry = self.intent.write_act(self.now.wall_ms, act);
        self.publish(entry);
    }

    pub(crate) fn share(&mut self, item: &Item) {
        self.put(item.key(), item);
    }

    fn put(&mut self, key: Key, value: &impl Extensible) {
        let entry = self.intent.write(self.now.wall_ms, key, Some(extension::encode(value)));
        self.publish(entry);
    }

    /// Removes a register, if it has a value.
    pub(crate) fn withdraw(&mut self, key: Key) {
        if self.intent.versions(&key).iter().any(|version| version.value.is_some()) {
            let entry = self.intent.write(self.now.wall_ms, key, None);
            self.publish(entry);
        }
    }
}
