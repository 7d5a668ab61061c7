//! Acknowledges the writes that are stored on disk, and collects tombstones once all members know them.
//!
//! See `docs/internals/replication.md#durability` and `docs/internals/replication.md#tombstones`.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::time::Duration;

use super::digest::Subject;
use super::message::{ActorKnown, Gone, Known, Message, Span};
use super::push::hops;
use super::{Gossip, Replica};
use crate::clock::Instant;
use crate::crdt::{Actor, Dot, Version};
use crate::id::NodeId;
use crate::intent::key::Key;
use crate::io::Event;
use crate::mutation::{self, Mutation};
use crate::record::Record;
use crate::signer::AuthorProof;

/// The number of tombstone collections per tombstone horizon.
const COLLECTIONS_PER_HORIZON: u32 = 16;

impl Gossip {
    /// Runs all timers except the one for rounds: the settle timeout, retries of writes, and tombstone collection.
    pub(crate) fn timeout(&mut self, replica: &mut Replica<'_>) {
        if self.rounds.give_up(replica.now.mono) {
            replica.outbox.notify(Event::Settled);
        }
        self.repeat_writes(replica);
        self.collect(replica);
    }

    /// Acknowledges writes if the sender is their author. Call this only after the writes were persisted.
    pub(super) fn confirm_stored(&self, replica: &mut Replica<'_>, to: NodeId, actors: &BTreeSet<Actor>) {
        for actor in actors.iter().filter(|actor| actor.node == to).copied() {
            let vector = replica.intent.vector();
            let ahead = vector.ahead(&actor).cloned().unwrap_or_default();
            let known = ActorKnown { actor, upto: vector.counter(&actor), ahead };
            replica.outbox.send(to, &Message::Stored(known));
        }
    }

    /// Records which of this node's writes a member has stored. Members persist a write before they acknowledge it.
    pub(super) fn stored(&mut self, replica: &Replica<'_>, from: NodeId, known: &ActorKnown) {
        let own = replica.intent.actor();
        let is_member = replica.membership.members().contains_key(&from);
        if known.actor == own && known.upto <= replica.intent.vector().counter(&own) && is_member {
            self.write_acks.stored(from, known);
        }
    }

    /// Returns the sequence number up to which a member has acknowledged all tombstones.
    pub(crate) fn tombstones_acknowledged(&self, member: &NodeId) -> u64 {
        self.acknowledged.of(member)
    }

    /// Records which of this node's writes and tombstones a member knows.
    pub(super) fn knows(&mut self, replica: &Replica<'_>, from: NodeId, known: &Known) {
        for actor in &known.actors {
            self.stored(replica, from, actor);
        }

        let is_behind = self.acknowledged.of(&from) < replica.intent.last_tombstone();
        if is_behind && known.span == Span::ALL && known.buckets.is_all() {
            let theirs: BTreeMap<_, _> = known.actors.iter().map(|known| (known.actor, known)).collect();
            let knows = |dot: &Dot| {
                let known = theirs.get(&dot.actor);
                known.is_some_and(|known| known.upto >= dot.counter || known.ahead.contains(&dot.counter))
            };
            let upto = replica.intent.tombstones_known(self.acknowledged.of(&from), knows);
            self.acknowledged.advance(from, upto);
        }
    }

    /// Records that a member knows the same writes as this node.
    pub(super) fn has_same_writes(&mut self, replica: &Replica<'_>, from: NodeId) {
        self.acknowledged.advance(from, replica.intent.last_tombstone());

        let actor = replica.intent.actor();
        let known = ActorKnown { actor, upto: replica.intent.vector().counter(&actor), ahead: BTreeSet::new() };
        self.stored(replica, from, &known);
    }

    /// Pushes this node's writes again if no other node has stored them yet.
    fn repeat_writes(&mut self, replica: &Replica<'_>) {
        if !self.write_acks.is_due(replica.now.mono) {
            return;
        }

        let own = replica.intent.actor();
        if self.write_acks.upto() < self.last_ordered {
            self.lazy.add(Subject::writes(&own), Vec::new());
        }

        let upto = self.write_acks.upto().max(self.last_ordered);
        if let Some((range, _)) = replica.intent.range(own, upto, &BTreeSet::new(), replica.config.batch_bytes) {
            let hops = hops(replica);
            for entry in range.entries {
                self.eager.entry(hops, None, entry);
            }
        }
    }

    /// Deletes the tombstones that all members know and that are older than the horizon.
    fn collect(&mut self, replica: &mut Replica<'_>) {
        let now = replica.now;
        let horizon = replica.config.tombstone_horizon;
        if self.collect_at > now.mono {
            return;
        }
        // The first collections come sooner, or a node that restarts often would never reach one.
        let uptime = now.mono.since(Instant::default()).max(Duration::from_mins(1));
        self.collect_at = now.mono + uptime.min(horizon / COLLECTIONS_PER_HORIZON);
        if mutation::on(Mutation::NeverCollected) {
            return;
        }

        let others = replica.membership.members().values().filter(|member| member.id != replica.own);
        let others = others.map(|member| (member.id, member.state.is_up()));
        let last = replica.intent.last_tombstone();
        let mut upto = self.acknowledged.by_all(now.mono, horizon, last, others);
        let mut aged = self.acknowledged.aged(now.mono, horizon, last);
        if mutation::on(Mutation::CollectedUnheard) {
            upto = last;
            aged = last;
        }

        let horizon_ms = u64::try_from(horizon.as_millis()).unwrap_or(u64::MAX);
        let before_ms = if replica.trusts_clock { now.wall_ms.saturating_sub(horizon_ms) } else { 0 };
        if let Some(collected) = replica.intent.collect(upto, aged, before_ms) {
            replica.outbox.persist(&Record::Collected(collected.iter().collect()));
        }
    }

    /// Deletes the entries that were removed while this node was down.
    ///
    /// A manager may report any entry. A worker may report only its own writes, which it could also overwrite.
    pub(super) fn receive_gone(&mut self, replica: &mut Replica<'_>, from: NodeId, gone: Gone) {
        let is_up = replica.membership.is_up(&from);
        let is_manager = replica.is_manager(&from);
        let is_own = |key: &Key, dot: &Dot| {
            replica.intent.versions(key).iter().any(|version| version.dot == *dot && is_write_of_worker(version, from))
        };

        let reported = gone.writes.len();
        let mut dropped = gone.writes;
        dropped.retain(|(key, dot)| is_up && (is_manager || is_own(key, dot)));
        if dropped.len() < reported {
            replica.outbox.dropped(from, "only a manager may report removed entries");
        }

        dropped.retain(|(key, dot)| replica.intent.vector().knows(dot) && replica.intent.drop_gone(key, dot));
        if !dropped.is_empty() {
            replica.outbox.persist(&Record::Gone(dropped));
            if !self.is_settled() {
                self.catch_up(replica, from);
            }
        }
    }
}

/// Returns `true` if `node` made this write as a worker.
pub(super) fn is_write_of_worker(version: &Version, node: NodeId) -> bool {
    version.dot.actor.node == node && matches!(version.proof, AuthorProof::Author(_))
}
