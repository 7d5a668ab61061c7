//! Intent: what operators want, one register per key, replicated to every node.
//!
//! Input: local writes, and entries and ranges from other nodes. Output: the services and blocks that count, and a
//! digest that is alike on all nodes with the same entries. A pushed entry may come in any order; a range vouches for
//! all writes in it, so that overwritten ones leave no holes. See `docs/protocol.md#intent`.

pub mod conflict;
pub mod format;
pub mod index;
pub mod key;
pub mod model;
pub mod range;
pub mod trust;

mod digest;
mod entry;
mod merge;
mod served;
mod superseded;
mod tombstone;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::Bound;

pub use self::entry::Entry;

use self::conflict::Conflicted;
use self::digest::VersionSum;
use self::key::Key;
use self::model::node::NodeIntent;
use self::model::service::Service;
use self::served::Served;
use self::tombstone::Tombstones;
use self::trust::role_log::RoleLog;
use crate::clock::Stamp;
use crate::crdt::{Actor, Context, Dot, Register, Vector, Version};
use crate::id::{NodeId, ServiceId};
use crate::limits::{CLAIM_JUMP_MAX, CONTEXT_ACTORS_MAX};
use crate::mutation::{self, Mutation};
use crate::name::Name;
use crate::signer::{AuthorProof, Signer};
use crate::wire::{self, extension};

/// What became of an entry from another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Learned {
    /// It was not known and is now: make it durable and pass it on.
    New,
    /// It was known, or is overwritten already.
    Known,
    /// It was not taken, with the reason. Nothing was changed.
    Refused(&'static str),
}

/// The intent plane of one node.
#[derive(Clone, Debug)]
pub struct Intent {
    actor: Actor,
    signer: Arc<dyn Signer>,
    registers: BTreeMap<Key, Register>,
    role_log: RoleLog,
    /// Whether a member is up that could not decode the proof of a seat, so that no such write may be passed on.
    pub(crate) has_older_members: bool,
    /// The writes that do not count, the latest first.
    aside: BTreeMap<Key, Vec<Version>>,
    /// The tombstones that are overwritten.
    superseded: BTreeMap<Key, Register>,
    /// The services that are served for a moment more by a write that does not count.
    held_over: BTreeSet<Key>,
    /// Whose writes a revocation has set aside lately.
    overruled: BTreeSet<NodeId>,
    /// Where each actor's surviving writes are, by counter.
    dots: BTreeMap<(Actor, u64), Key>,
    vector: Vector,
    served: Served,
    conflicted: Conflicted,
    tombstones: Tombstones,
    /// What was removed by tombstones that are forgotten, and more: all before by the same actors.
    collected: Context,
    sum: VersionSum,
    bytes: usize,
    changes: u64,
    /// The changes of specs and volumes, of blocks, and of verdicts.
    spec_changes: u64,
    block_changes: u64,
    verdict_changes: u64,
    trust_changes: u64,
}

impl Intent {
    /// Makes an empty plane in which `actor` is this node, for which `signer` signs.
    pub fn new(actor: Actor, signer: Arc<dyn Signer>) -> Self {
        Self {
            actor,
            signer,
            registers: BTreeMap::new(),
            role_log: RoleLog::default(),
            has_older_members: false,
            aside: BTreeMap::new(),
            superseded: BTreeMap::new(),
            held_over: BTreeSet::new(),
            overruled: BTreeSet::new(),
            dots: BTreeMap::new(),
            vector: Vector::default(),
            served: Served::default(),
            conflicted: Conflicted::default(),
            tombstones: Tombstones::default(),
            collected: Context::default(),
            sum: VersionSum::default(),
            bytes: 0,
            changes: 0,
            spec_changes: 0,
            block_changes: 0,
            verdict_changes: 0,
            trust_changes: 0,
        }
    }

    /// Returns every service that counts, in order of name.
    pub fn services(&self) -> impl Iterator<Item = &Service> {
        self.served.services().map(AsRef::as_ref)
    }

    /// Returns the same to keep: none is copied.
    pub(crate) fn shared_services(&self) -> impl Iterator<Item = &Arc<Service>> {
        self.served.services()
    }

    /// Returns how many services count.
    pub fn service_count(&self) -> usize {
        self.served.service_count()
    }

    /// Returns the service with this id.
    pub fn service(&self, id: &ServiceId) -> Option<&Service> {
        self.served.service(id)
    }

    /// Returns the service with this name, in whatever case.
    pub fn service_named(&self, name: &Name) -> Option<&Service> {
        self.served.service_named(name.folded())
    }

    /// Returns every claimed IPv4 block with the node that holds it, in order of number. Of several nodes that
    /// claimed one at the same time the one whose key hashes lowest holds it.
    pub fn blocks(&self) -> impl Iterator<Item = (u16, NodeId)> {
        self.served.blocks()
    }

    /// Returns the number of the IPv4 block that a node uses: of several that it holds, the least.
    pub fn block_of(&self, node: &NodeId) -> Option<u16> {
        self.served.block_of(node)
    }

    /// Returns [`Self::block_of`] for every node that holds a block, in order of node.
    pub(crate) fn held_blocks(&self) -> impl Iterator<Item = (NodeId, u16)> {
        self.served.held()
    }

    /// Returns what operators want of nodes; nothing is there of those of which they have not said anything.
    pub fn nodes(&self) -> &BTreeMap<NodeId, NodeIntent> {
        self.served.nodes()
    }

    /// Returns how many bytes all entries take.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns a digest of all surviving versions with a value: equal if and only if they are.
    pub fn digest(&self) -> [u8; 32] {
        self.sum.digest()
    }

    /// Returns a number that grows with each change.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// Returns a number that grows with each change of what operators want of services and nodes, and of where volumes
    /// live.
    pub fn spec_changes(&self) -> u64 {
        self.spec_changes
    }

    /// Returns a number that grows with each change of who holds which block.
    pub fn block_changes(&self) -> u64 {
        self.block_changes
    }

    /// Returns what is known here, by actor.
    pub fn vector(&self) -> &Vector {
        &self.vector
    }

    /// Returns this node as an actor.
    pub fn actor(&self) -> Actor {
        self.actor
    }

    /// Returns the dot that the next local write will have.
    pub fn next_dot(&self) -> Dot {
        let counter = self.vector.counter(&self.actor);
        let reused = mutation::on(Mutation::ReusedDot) && counter % 4 == 3;
        Dot::new(self.actor, counter.saturating_add(u64::from(!reused)))
    }

    /// Skips the dots of this node up to `theirs`, since a peer claims to know writes that far: this node's disk was
    /// set back, or the peer is broken. The next writes of this node would count as known there. Returns the counter
    /// to make durable, if it skipped.
    pub fn advance_past(&mut self, theirs: u64) -> Option<u64> {
        let own = self.vector.counter(&self.actor);
        if theirs <= own || theirs - own > CLAIM_JUMP_MAX {
            return None;
        }
        self.vector.advance(self.actor, own, theirs);
        self.changes += 1;
        Some(theirs)
    }

    /// Writes a value, or a tombstone, over all that is known of the key, and returns the entry to make durable
    /// and to pass on.
    pub fn write(&mut self, wall_ms: u64, key: Key, value: Option<Vec<u8>>) -> Entry {
        let seen = self.versions(&key).first();
        let mut context = self.registers.get(&key).map(Register::context).unwrap_or_default();
        // Under the shared key any dot may be claimed, also one that is still to be used.
        let aside = self.aside(&key).iter().filter(|version| matches!(version.proof, AuthorProof::Manager(..)));
        aside.take(CONTEXT_ACTORS_MAX - context.len()).for_each(|version| context.add(version.dot));
        let signatory = self.signatory();
        let version = Version {
            dot: self.next_dot(),
            context: if signatory.is_some() { context } else { context.only(&self.actor.node) },
            stamp: seen.map_or(Stamp { wall_ms, logical: 0 }, |seen| seen.stamp.next(wall_ms)),
            value,
            proof: AuthorProof::default(),
        };
        let entry = Entry { key, version }.signed_as(signatory, &*self.signer);
        self.join(entry.clone());
        self.vector.insert(entry.version.dot);
        entry
    }

    /// Writes a service under its name.
    pub fn write_service(&mut self, wall_ms: u64, service: &Service) -> Entry {
        self.write(wall_ms, Key::service(&service.spec.name), Some(extension::encode(service)))
    }

    /// Writes a tombstone over the service with this name.
    pub fn remove_service(&mut self, wall_ms: u64, name: &Name) -> Entry {
        self.write(wall_ms, Key::service(name), None)
    }

    /// Claims the IPv4 block with this number for this node.
    pub fn claim_block(&mut self, wall_ms: u64, number: u16) -> Entry {
        self.write(wall_ms, Key::block(number), Some(wire::encode(&self.actor.node)))
    }

    /// Takes in an entry that came alone, in any order.
    pub fn learn(&mut self, entry: Entry) -> Learned {
        let dot = entry.version.dot;
        if self.vector.knows(&dot) {
            return Learned::Known;
        }
        if !self.vector.has_room(&dot) {
            return Learned::Refused("too many entries of one author are ahead of their turn");
        }
        if dot.actor == self.actor {
            return Learned::Refused("an entry claims to be this node's own");
        }
        if dot.counter.saturating_sub(self.vector.counter(&dot.actor)) > CLAIM_JUMP_MAX {
            return Learned::Refused("an entry jumps too far");
        }
        if let Err(reason) = self.admit(&entry) {
            return Learned::Refused(reason);
        }
        let is_barred = self.is_barred(&entry);
        if !(mutation::on(Mutation::DroppedDelta) && dot.counter.is_multiple_of(5)) {
            self.join(entry);
        }
        self.vector.insert(dot);
        self.changes += 1;
        if is_barred { Learned::Known } else { Learned::New }
    }

    /// Takes in an entry of a node that knows the same writes and yet has other versions: whoever of the two
    /// dropped or kept one against the rules, afterwards both have what survives of both.
    pub fn repair(&mut self, entry: &Entry) -> Learned {
        if self.versions(&entry.key).contains(&entry.version) {
            return Learned::Known;
        }
        if let Err(reason) = self.admit(entry) {
            return Learned::Refused(reason);
        }
        let (digest, dot) = (self.sum, entry.version.dot);
        if dot.actor == self.actor {
            self.advance_past(dot.counter);
        }
        let is_revoked_write = self.join(entry.clone());
        self.vector.insert(dot);
        self.changes += 1;
        // A tombstone may change no digest, and must be durable all the same.
        let is_kept = is_revoked_write || self.versions(&entry.key).contains(&entry.version);
        if self.sum == digest && !is_kept { Learned::Known } else { Learned::New }
    }

    /// Takes in an entry that this node made durable before: it was admitted then.
    pub fn restore(&mut self, entry: Entry) {
        let dot = entry.version.dot;
        self.join(entry);
        self.vector.insert(dot);
        self.changes += 1;
    }

    /// Takes in what this node made durable of its vector.
    pub fn restore_vector(&mut self, actor: Actor, upto: u64) {
        self.vector.advance(actor, 0, upto);
        self.changes += 1;
    }

    /// Returns every surviving entry, in order of key.
    pub fn entries(&self) -> impl Iterator<Item = Entry> {
        self.entries_from(None)
    }

    /// Returns every surviving entry whose key is `from` or comes after it, in order of key.
    pub fn entries_from(&self, from: Option<&Key>) -> impl Iterator<Item = Entry> {
        let from = from.map_or(Bound::Unbounded, Bound::Included);
        self.registers.range((from, Bound::Unbounded)).flat_map(|(key, register)| {
            register.versions().iter().map(|version| Entry { key: key.clone(), version: version.clone() })
        })
    }

    /// Returns the surviving versions of one key, latest stamp first.
    pub fn versions(&self, key: &Key) -> &[Version] {
        self.registers.get(key).map_or(&[], Register::versions)
    }
}
