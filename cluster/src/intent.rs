//! Intent is the desired state of the cluster, replicated to every node.
//!
//! Each object is stored in a multi-value register under a [`Key`]. [`Intent`] merges local writes with the entries
//! and ranges that other nodes send, and serves the winning value of each register. Nodes that have the same entries
//! compute the same digest.
//!
//! Single entries may arrive in any order. A range covers all writes of one actor between two counters, so writes
//! that have since been overwritten leave no gaps in the version vector. See `docs/internals/replication.md#intent`.

pub mod conflict;
pub mod format;
pub mod index;
pub mod key;
pub mod model;
pub mod range;
pub mod trust;

mod digest;
mod entry;
mod features;
mod merge;
mod served;
mod superseded;
mod tombstone;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::Bound;

pub use self::entry::Entry;
pub(crate) use self::features::Feature;

use self::conflict::Conflicted;
use self::digest::VersionSum;
use self::key::Key;
use self::model::node::NodeIntent;
use self::model::service::Service;
use self::model::stored::StoredService;
use self::served::Served;
use self::tombstone::Tombstones;
use self::trust::role_log::{RoleLog, Signatory};
use crate::clock::Stamp;
use crate::crdt::{Actor, Context, Dot, Register, Vector, Version};
use crate::id::{NodeId, ServiceId};
use crate::limits::{CLAIM_JUMP_MAX, CONTEXT_ACTORS_MAX};
use crate::mutation::{self, Mutation};
use crate::name::Name;
use crate::signer::{AuthorProof, Signer};
use crate::wire::{self, extension};

/// The result of merging an entry from another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Learned {
    /// The entry is new. The caller must store it and forward it.
    New,
    /// The entry was already known or has been overwritten.
    Known,
    /// The entry was rejected for the given reason. Nothing was changed.
    Refused(&'static str),
}

/// One node's replica of the desired state.
#[derive(Clone, Debug)]
pub struct Intent {
    actor: Actor,
    signer: Arc<dyn Signer>,
    registers: BTreeMap<Key, Register>,
    role_log: RoleLog,
    /// The revoked writes of each key, newest first.
    revoked: BTreeMap<Key, Vec<Version>>,
    /// The writes that a revoked write had overwritten, but that a peer has reported as gone. Repair must not restore
    /// them. A key is listed only while it has revoked writes.
    confirmed_gone: BTreeMap<Key, Context>,
    /// Tombstones that have been overwritten.
    superseded: BTreeMap<Key, Register>,
    /// Services whose only write was revoked. They are still served until repair has restored the previous version.
    held_over: BTreeSet<Key>,
    /// The nodes whose writes were revoked since the last call of [`Self::take_revoked_authors`].
    overruled: BTreeSet<NodeId>,
    witnessed: trust::witness::Witnessed,
    /// The manager identity with which this node has last signed a write since it started.
    last_signatory: Option<Signatory>,
    /// The key of each surviving write, by actor and counter.
    dots: BTreeMap<(Actor, u64), Key>,
    vector: Vector,
    served: Served,
    conflicted: Conflicted,
    tombstones: Tombstones,
    /// Covers the garbage-collected tombstones, the writes that they removed, and all earlier writes of those actors.
    collected: Context,
    sum: VersionSum,
    bytes: usize,
    changes: u64,
    /// Change counters for parts of the state, so that readers can skip work when their part is unchanged.
    spec_changes: u64,
    block_changes: u64,
    verdict_changes: u64,
    trust_changes: u64,
}

impl Intent {
    /// Creates an empty replica. Local writes are made as `actor` and signed by `signer`.
    pub fn new(actor: Actor, signer: Arc<dyn Signer>) -> Self {
        Self {
            actor,
            signer,
            registers: BTreeMap::new(),
            role_log: RoleLog::default(),
            revoked: BTreeMap::new(),
            confirmed_gone: BTreeMap::new(),
            superseded: BTreeMap::new(),
            held_over: BTreeSet::new(),
            overruled: BTreeSet::new(),
            witnessed: Default::default(),
            last_signatory: None,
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

    /// Returns all services, sorted by name.
    pub fn services(&self) -> impl Iterator<Item = &Service> {
        self.served.services().map(AsRef::as_ref)
    }

    /// Like [`Self::services`], but returns shared pointers that the caller can keep without copying the services.
    pub(crate) fn shared_services(&self) -> impl Iterator<Item = &Arc<Service>> {
        self.served.services()
    }

    /// Returns the services that use a feature, sorted by name.
    pub(crate) fn services_with(&self, feature: Feature) -> impl Iterator<Item = &Service> {
        self.served.features.services(feature)
    }

    pub fn service_count(&self) -> usize {
        self.served.service_count()
    }

    pub fn service(&self, id: &ServiceId) -> Option<&Service> {
        self.served.service(id)
    }

    /// Looks up a service by name, ignoring case.
    pub fn service_named(&self, name: &Name) -> Option<&Service> {
        self.served.service_named(name.folded())
    }

    /// Returns every claimed IPv4 block and its owner, sorted by block number. If several nodes claim a block
    /// concurrently, a manager wins over a worker, and then the node with the lowest hash wins.
    pub fn blocks(&self) -> impl Iterator<Item = (u16, NodeId)> {
        self.served.blocks()
    }

    /// Returns the number of the IPv4 block that a node uses. A node that owns several blocks uses the lowest.
    pub fn block_of(&self, node: &NodeId) -> Option<u16> {
        self.served.block_of(node)
    }

    /// Returns [`Self::block_of`] for every node that owns a block, sorted by node id.
    pub(crate) fn held_blocks(&self) -> impl Iterator<Item = (NodeId, u16)> {
        self.served.held()
    }

    /// Returns the node specs. A node is listed only after an operator has changed its spec.
    pub fn nodes(&self) -> &BTreeMap<NodeId, NodeIntent> {
        self.served.nodes()
    }

    /// Returns the approximate size of all entries in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns a digest of all surviving versions except tombstones. Equal digests mean equal versions.
    pub fn digest(&self) -> [u8; 32] {
        self.sum.digest()
    }

    /// Returns a counter that increases with every change.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// Returns a counter that increases when a service, node spec, volume claim, job completion, run, format or
    /// role changes.
    pub fn spec_changes(&self) -> u64 {
        self.spec_changes
    }

    /// Returns a counter that increases when a block claim changes.
    pub fn block_changes(&self) -> u64 {
        self.block_changes
    }

    /// Returns the version vector, which lists the writes that this node knows.
    pub fn vector(&self) -> &Vector {
        &self.vector
    }

    /// Returns the actor that makes local writes.
    pub fn actor(&self) -> Actor {
        self.actor
    }

    /// Returns the dot that the next local write will have.
    pub fn next_dot(&self) -> Dot {
        let counter = self.vector.counter(&self.actor);
        let reused = mutation::on(Mutation::ReusedDot) && counter % 4 == 3;
        Dot::new(self.actor, counter.saturating_add(u64::from(!reused)))
    }

    /// Advances this node's own counter to `theirs`, because a peer claims to know its writes up to there.
    ///
    /// This happens if this node's disk was restored from an older state, or if the peer is faulty. Without the jump,
    /// the peer would ignore this node's next writes as already known. Returns the counter to store, if it changed.
    pub fn advance_past(&mut self, theirs: u64) -> Option<u64> {
        let own = self.vector.counter(&self.actor);
        if theirs <= own || theirs - own > CLAIM_JUMP_MAX {
            return None;
        }

        self.vector.advance(self.actor, own, theirs);
        self.changes += 1;
        Some(theirs)
    }

    /// Writes a value, or a tombstone if `value` is `None`, that overwrites all known versions of the key. Returns the
    /// entry, which the caller must store and forward.
    pub fn write(&mut self, wall_ms: u64, key: Key, value: Option<Vec<u8>>) -> Entry {
        let newest = self.versions(&key).first();
        let stamp = newest.map_or(Stamp { wall_ms, logical: 0 }, |newest| newest.stamp.next(wall_ms));

        // Overwrite revoked writes too, except those signed with the shared key. Anyone who has that key can claim any
        // dot, including a dot that its actor has not used yet. A write that only waits for the grant of its term has
        // not been shown to anyone here, so it must stay concurrent.
        let mut context = self.registers.get(&key).map_or_default(Register::context);
        let revoked = self.revoked_versions(&key).iter().filter(|version| self.is_of_revoked_term(version));
        for version in revoked.take(CONTEXT_ACTORS_MAX - context.len()) {
            context.add(version.dot);
        }

        // A worker may overwrite only its own writes.
        let signatory = self.signatory();
        let version = Version {
            dot: self.next_dot(),
            context: if signatory.is_some() { context } else { context.only(&self.actor.node) },
            stamp,
            value,
            proof: AuthorProof::default(),
        };
        let entry = Entry { key, version };

        // One write of a series can end this node's term, by completing a revocation. Peers would refuse the remaining
        // writes from a worker, and never agree with this node again. In the old term, they are revoked everywhere.
        self.last_signatory = signatory.or(self.last_signatory);
        let signatory = if entry.is_allowed_for_worker() { signatory } else { self.last_signatory };
        let entry = entry.signed_as(signatory, &*self.signer);

        self.join(entry.clone());
        self.vector.insert(entry.version.dot);
        entry
    }

    pub fn write_service(&mut self, wall_ms: u64, service: &Service) -> Entry {
        self.write(wall_ms, Key::service(&service.spec.name), Some(extension::encode(&StoredService::from(service))))
    }

    /// Removes a service by writing a tombstone.
    pub fn remove_service(&mut self, wall_ms: u64, name: &Name) -> Entry {
        self.write(wall_ms, Key::service(name), None)
    }

    /// Claims an IPv4 block for this node.
    pub fn claim_block(&mut self, wall_ms: u64, number: u16) -> Entry {
        self.write(wall_ms, Key::block(number), Some(wire::encode(&self.actor.node)))
    }

    /// Merges a single entry from another node. Entries may arrive in any order.
    pub fn learn(&mut self, entry: Entry) -> Learned {
        let dot = entry.version.dot;
        if self.vector.knows(&dot) {
            return Learned::Known;
        }
        if !self.vector.has_room(&dot) {
            return Learned::Refused("too many entries of one author arrived out of order");
        }
        if dot.actor == self.actor {
            return Learned::Refused("an entry names this node as its author");
        }
        if dot.counter.saturating_sub(self.vector.counter(&dot.actor)) > CLAIM_JUMP_MAX {
            return Learned::Refused("an entry's counter is too far ahead");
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

    /// Merges an entry from a node that knows the same writes as this node but holds different versions.
    ///
    /// One of the two nodes has wrongly dropped or kept a version. After the repair, both hold the merge of their
    /// registers.
    pub fn repair(&mut self, entry: &Entry) -> Learned {
        if self.versions(&entry.key).contains(&entry.version) {
            return Learned::Known;
        }
        if let Err(reason) = self.admit(entry) {
            return Learned::Refused(reason);
        }

        let digest = self.sum;
        let dot = entry.version.dot;
        if dot.actor == self.actor {
            self.advance_past(dot.counter);
        }

        let is_revoked_write = self.join(entry.clone());
        self.vector.insert(dot);
        self.changes += 1;

        // A new tombstone may leave the digest unchanged, but it must still be stored.
        let is_kept = is_revoked_write || self.versions(&entry.key).contains(&entry.version);
        if self.sum == digest && !is_kept { Learned::Known } else { Learned::New }
    }

    /// Loads an entry from this node's disk. The entry is not checked again, because it was checked before storing.
    pub fn restore(&mut self, entry: Entry) {
        let dot = entry.version.dot;
        self.join(entry);
        self.vector.insert(dot);
        self.changes += 1;
    }

    /// Loads one counter of the version vector from this node's disk.
    pub fn restore_vector(&mut self, actor: Actor, upto: u64) {
        self.vector.advance(actor, 0, upto);
        self.changes += 1;
    }

    /// Returns every surviving entry, sorted by key.
    pub fn entries(&self) -> impl Iterator<Item = Entry> {
        self.entries_from(None)
    }

    /// Like [`Self::entries`], but starts at the key `from`.
    pub fn entries_from(&self, from: Option<&Key>) -> impl Iterator<Item = Entry> {
        let from = from.map_or(Bound::Unbounded, Bound::Included);
        self.registers.range((from, Bound::Unbounded)).flat_map(|(key, register)| {
            register.versions().iter().map(|version| Entry { key: key.clone(), version: version.clone() })
        })
    }

    /// Returns the surviving versions of one key, newest first.
    pub fn versions(&self, key: &Key) -> &[Version] {
        self.registers.get(key).map_or(&[], Register::versions)
    }
}
