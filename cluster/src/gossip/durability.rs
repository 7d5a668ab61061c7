//! Durability: members acknowledge the writes that they have on disk, and tombstones are kept until all members know
//! them.
//!
//! Input: what members have stored or know, and time. Output: acknowledgements, repeated pushes, and records of
//! forgotten tombstones. See `docs/protocol.md#durability` and `docs/protocol.md#tombstones`.

use alloc::collections::{BTreeMap, BTreeSet};

use super::message::{ActorKnown, Gone, Known, Message, Span};
use super::push::hops;
use super::{Gossip, Replica};
use crate::crdt::{Actor, Dot};
use crate::id::NodeId;
use crate::io::Event;
use crate::mutation::{self, Mutation};
use crate::record::Record;

/// How often within a horizon to look for tombstones to forget.
const LOOKS: u32 = 16;

impl Gossip {
    /// Does what is due, except for rounds: stops waiting for others, repeats pushes of own writes, forgets
    /// tombstones.
    pub(crate) fn timeout(&mut self, replica: &mut Replica<'_>) {
        if self.rounds.give_up(replica.now.mono) {
            replica.outbox.notify(Event::Settled);
        }
        self.repeat_writes(replica);
        self.collect(replica);
    }

    /// Acknowledges writes to their author if it sent them itself. To be called after they were made durable.
    pub(super) fn confirm_stored(&self, replica: &mut Replica<'_>, to: NodeId, actors: &BTreeSet<Actor>) {
        for actor in actors.iter().filter(|actor| actor.node == to).copied() {
            let vector = replica.intent.vector();
            let ahead = vector.ahead(&actor).cloned().unwrap_or_default();
            let known = ActorKnown { actor, upto: vector.counter(&actor), ahead };
            replica.outbox.send(to, &Message::Stored(known));
        }
    }

    /// Records which of this node's writes a member knows: a member makes writes durable before it says so.
    pub(super) fn stored(&mut self, replica: &Replica<'_>, from: NodeId, known: &ActorKnown) {
        let own = replica.intent.actor();
        let is_member = replica.membership.members().contains_key(&from);
        if known.actor == own && known.upto <= replica.intent.vector().counter(&own) && is_member {
            self.copies.stored(from, known);
        }
    }

    /// Records what a member knows: this node's writes and tombstones.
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

    /// Pushes own writes again that are on no other disk yet.
    fn repeat_writes(&mut self, replica: &Replica<'_>) {
        if !self.copies.is_due(replica.now.mono) {
            return;
        }
        let (own, upto) = (replica.intent.actor(), self.copies.upto());
        if let Some((range, _)) = replica.intent.range(own, upto, &BTreeSet::new(), replica.config.batch_bytes) {
            let hops = hops(replica);
            for entry in range.entries {
                self.eager.entry(hops, None, entry);
            }
        }
    }

    /// Forgets the tombstones that all members know and that are older than the horizon.
    fn collect(&mut self, replica: &mut Replica<'_>) {
        let (now, horizon) = (replica.now, replica.config.tombstone_horizon);
        if self.collect_at > now.mono {
            return;
        }
        self.collect_at = now.mono + horizon / LOOKS;
        if mutation::on(Mutation::NeverCollected) {
            return;
        }
        let others = replica.membership.members().values().filter(|member| member.id != replica.own);
        let others = others.map(|member| (member.id, member.state.is_up()));
        let last = replica.intent.last_tombstone();
        let mut upto = self.acknowledged.by_all(now.mono, horizon, last, others);
        let mut aged = self.acknowledged.aged(now.mono, horizon, last);
        if mutation::on(Mutation::CollectedUnheard) {
            (upto, aged) = (last, last);
        }
        let horizon_ms = u64::try_from(horizon.as_millis()).unwrap_or(u64::MAX);
        if let Some(collected) = replica.intent.collect(upto, aged, now.wall_ms.saturating_sub(horizon_ms)) {
            replica.outbox.persist(&Record::Collected(collected.iter().collect()));
        }
    }

    /// Drops what was removed while this node was away. Only managers are believed, as only they may write intent.
    pub(super) fn receive_gone(&mut self, replica: &mut Replica<'_>, from: NodeId, gone: Gone) {
        if !replica.is_manager(&from) || !replica.membership.is_up(&from) {
            replica.outbox.dropped(from, "only a manager may say what was removed");
            return;
        }
        let mut dropped = gone.writes;
        dropped.retain(|(key, dot)| replica.intent.vector().knows(dot) && replica.intent.drop_gone(key, dot));
        if !dropped.is_empty() {
            replica.outbox.persist(&Record::Gone(dropped));
            if !self.is_settled() {
                self.catch_up(replica, from);
            }
        }
    }
}
