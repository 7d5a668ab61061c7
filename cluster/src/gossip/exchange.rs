//! Handles the messages of anti-entropy: summaries, hashes, ranges and repairs.
//!
//! See `docs/internals/replication.md#anti-entropy`.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use super::durability::is_write_of_worker;
use super::message::{Buckets, Gone, Known, Message, Ranges, Repair, RepairAsk, Span, StateHashes, Summary};
use super::rounds::PeerState;
use super::{Gossip, Hashed, Replica};
use crate::crdt::{Dot, Version};
use crate::hash;
use crate::id::NodeId;
use crate::intent::{Entry, Learned};
use crate::io::Event;
use crate::limits::SYNC_AT_ONCE;
use crate::mutation::{self, Mutation};
use crate::record::Record;

/// The number of members that a node contacts to catch up after starting.
const CATCH_UP_PEERS: usize = 3;

/// The maximum number of times that a round with one of these members is repeated because it brought new data. A limit
/// is needed because every round brings new data in a busy cluster.
const CATCH_UP_REPEATS_MAX: u32 = 3;

/// The number of anti-entropy intervals after which two nodes whose intent differs and does not change start a repair.
const STUCK_INTERVALS: u32 = 5;

impl Gossip {
    /// Handles a peer's message. Membership messages are ignored.
    pub(crate) fn receive(&mut self, replica: &mut Replica<'_>, from: NodeId, message: Message) {
        match message {
            Message::Membership(_) => {}
            Message::Summary(summary) => self.receive_summary(replica, from, summary),
            Message::Known(known) => self.receive_known(replica, from, &known),
            Message::Ranges(ranges) => self.receive_ranges(replica, from, ranges),
            Message::Push(push) => self.receive_push(replica, from, push),
            Message::RepairAsk(ask) => {
                let repair = replica.state().repair(ask.from.as_ref(), replica.config.batch_bytes);
                replica.outbox.send(from, &Message::Repair(repair));
            }
            Message::Repair(repair) => self.receive_repair(replica, from, repair),
            Message::Stored(known) => self.stored(replica, from, &known),
            Message::Gone(gone) => self.receive_gone(replica, from, gone),
            Message::BucketHashes(theirs) => {
                if let Some(buckets) = replica.state().differing(&theirs) {
                    self.send_known(replica, from, Span::ALL, &buckets, true);
                }
            }
            Message::IHave(digests) => self.receive_digests(replica, from, digests),
            Message::IWant(requests) => self.receive_requests(replica, from, &requests),
            Message::Delta(delta) => self.receive_delta(replica, from, delta),
        }
    }

    /// Handles a new connection. Starts a round if this node is catching up or was selected to sync with this peer.
    pub(crate) fn connected(&mut self, replica: &Replica<'_>, peer: NodeId) {
        let catches_up = !self.is_settled() && self.catching_up.len() < CATCH_UP_PEERS;
        if catches_up {
            self.catching_up.insert(peer, 0);
        }

        if catches_up || syncs_at_once(replica, &peer) {
            self.rounds.sync_now(peer);
        }
    }

    /// Handles the loss of the last connection to a peer.
    pub(crate) fn lost(&mut self, peer: &NodeId) {
        self.catching_up.remove(peer);
    }

    /// Handles a member that came up or restarted.
    pub(crate) fn came_up(&mut self, replica: &Replica<'_>, member: NodeId) {
        if syncs_at_once(replica, &member) {
            self.rounds.sync_now(member);
        }
    }

    /// Starts rounds with up to `most` members whose last summary is missing or differs from this node's state.
    pub(crate) fn compare(&mut self, replica: &mut Replica<'_>, most: usize) {
        let own = self.hashes(replica);
        let agrees = |state: &PeerState| state.hashes.intent == own.intent && state.hashes.plan == own.plan;
        let agreed: BTreeSet<&NodeId> =
            self.rounds.peers().filter(|(_, state)| agrees(state)).map(|(peer, _)| peer).collect();

        let others = replica.membership.others_up().iter();
        let differ: Vec<NodeId> = others.filter(|peer| !agreed.contains(peer)).copied().collect();
        self.rounds.sync_with_some_of(&differ, most);
    }

    /// Starts the rounds that are due.
    pub(crate) fn open_rounds(&mut self, replica: &mut Replica<'_>) {
        if let Some(peer) = self.repeat_after_join.take_if(|_| replica.membership.has_joined()) {
            self.rounds.sync_now(peer);
        }

        if self.rounds.is_due(replica.now.mono) {
            let up = replica.membership.others_up();
            self.rounds.retain(|peer| up.binary_search(peer).is_ok());
            for peer in self.rounds.ask(replica.now.mono, up) {
                self.open_round(replica, peer);
            }
        }
    }

    fn open_round(&mut self, replica: &mut Replica<'_>, peer: NodeId) {
        let hashes = self.hashes(replica);
        replica.outbox.send(peer, &Message::Summary(Summary { hashes, asks: true }));
    }

    /// Repeats the round with a peer whose response brought new data, unless this node has already caught up.
    pub(super) fn catch_up(&mut self, replica: &mut Replica<'_>, peer: NodeId) {
        let asked = self.catching_up.entry(peer).or_default();
        *asked += 1;
        if *asked <= CATCH_UP_REPEATS_MAX && !self.is_settled() {
            self.open_round(replica, peer);
        }
    }

    /// Returns `true` if this node must not settle yet, although it has all the data that `peer` has.
    fn postpone_settling(&mut self, replica: &Replica<'_>, peer: NodeId) -> bool {
        if self.is_settled() {
            return false;
        }

        if awaits_members(replica) {
            self.repeat_after_join = Some(peer);
            return true;
        }
        awaits_report(replica)
    }

    fn receive_summary(&mut self, replica: &mut Replica<'_>, from: NodeId, summary: Summary) {
        let hashes = self.hashes(replica);
        let same = hashes.known == summary.hashes.known;
        if same {
            replica.reports.confirm(&from, replica.reports.head(&from));
        }
        if hashes.writes == summary.hashes.writes {
            self.has_same_writes(replica, from);
        }

        // If two nodes know the same writes but hold different versions, they need a repair. This happens if a node
        // has a fault, was down for so long that it missed tombstones, or revoked a write and lacks the previous
        // version.
        let is_stuck = self.is_stuck(replica, from, hashes.intent, summary.hashes.intent);
        let differs = (hashes.writes == summary.hashes.writes || is_stuck) && hashes.intent != summary.hashes.intent;
        let has_caught_up = same && !differs && !self.postpone_settling(replica, from);
        if self.rounds.summary(replica.now.mono, from, summary.hashes, has_caught_up) {
            replica.outbox.notify(Event::Settled);
        }
        if differs {
            self.repairing.remove(&from);
            replica.outbox.send(from, &Message::RepairAsk(RepairAsk { from: None }));
        }

        if !summary.asks {
            return;
        }
        if hashes.intent == summary.hashes.intent {
            send_contested_tombstones(replica, from);
        }
        if same {
            replica.outbox.send(from, &Message::Summary(Summary { hashes, asks: false }));
        } else if let Some(hashes) = replica.state().bucket_hashes() {
            replica.outbox.send(from, &Message::BucketHashes(hashes));
        } else {
            self.send_known(replica, from, Span::ALL, &Buckets::default(), true);
        }
    }

    /// Returns `true` if this node's intent differs from a peer's and anti-entropy changes neither.
    ///
    /// The version vectors may never become equal, because no node may be left that can vouch for the last writes of a
    /// node that was revoked or has lost its disk. A revocation is expected to need a repair, so one round without
    /// progress is enough after it.
    fn is_stuck(&mut self, replica: &Replica<'_>, peer: NodeId, own: [u8; 32], theirs: [u8; 32]) -> bool {
        let now = replica.now.mono;
        let since = self.unchanged.filter(|(digest, _)| *digest == own).map_or(now, |(_, since)| since);
        self.unchanged = Some((own, since));

        let is_unchanged = |state: &&PeerState| own != theirs && state.hashes.intent == theirs && state.at > since;
        let Some(state) = self.rounds.peer(&peer).filter(is_unchanged) else { return false };

        let has_waited = now.since(since.max(state.intent_since)) >= replica.config.sync_interval * STUCK_INTERVALS;
        (has_waited && !mutation::on(Mutation::NoAntiEntropy)) || replica.intent.role_log().revoked().next().is_some()
    }

    /// Returns `true` if this node is a worker and all managers have the same intent as the manager `from`.
    ///
    /// Managers do not believe a worker that says that their entries are gone. If no manager remembers the removal,
    /// the worker must therefore accept those entries again. It waits up to the horizon for a manager that is down.
    fn is_outvoted(&self, replica: &Replica<'_>, from: NodeId) -> bool {
        if replica.is_manager(&replica.own) || !replica.is_manager(&from) {
            return false;
        }

        let digest = |node: &NodeId| self.rounds.peer(node).map(|state| state.hashes.intent);
        let Some(theirs) = digest(&from) else { return false };

        let mut managers = replica.membership.insiders().filter(|member| replica.is_manager(&member.id));
        managers.all(|manager| {
            if manager.state.is_up() {
                digest(&manager.id) == Some(theirs)
            } else {
                self.acknowledged.is_long_absent(&manager.id, replica.now.mono, replica.config.tombstone_horizon)
            }
        })
    }

    fn receive_known(&mut self, replica: &mut Replica<'_>, from: NodeId, known: &Known) {
        advance_past(replica, known);
        self.knows(replica, from, known);
        for (_, head) in known.reports.iter().filter(|(node, _)| *node == from) {
            replica.reports.confirm(&from, *head);
        }

        let cluster = replica.state();
        let behind = cluster.behind(known);
        let lacking = cluster.lacks_of(known);
        let ranges = cluster.lacking(known, replica.config.batch_bytes);
        let is_catching_up = lacking || self.postpone_settling(replica, from);
        if self.rounds.known(replica.now.mono, from, known.hashes, known.span, behind, is_catching_up) {
            replica.outbox.notify(Event::Settled);
        }

        if let Some(ranges) = ranges {
            replica.outbox.send(from, &Message::Ranges(ranges));
        }
        if known.asks && lacking {
            self.send_known(replica, from, known.span, &known.buckets, false);
        }
    }

    /// Sends this node's version vectors and report heads for `span` and `buckets`, so that the peer can send the
    /// rest.
    fn send_known(&mut self, replica: &mut Replica<'_>, to: NodeId, span: Span, buckets: &Buckets, asks: bool) {
        if mutation::on(Mutation::NoAntiEntropy) {
            return;
        }

        let hashes = self.hashes(replica);
        for known in replica.state().known(hashes, span, buckets, asks) {
            replica.outbox.send(to, &Message::Known(known));
        }
    }

    fn receive_ranges(&mut self, replica: &mut Replica<'_>, from: NodeId, ranges: Ranges) {
        let learned = self.learn_ranges(replica, from, ranges.intent, &ranges.reports);

        // Continue only after new data. Otherwise two nodes that cannot agree would exchange messages forever. A delta
        // may have delivered the contents of this response first, but it does not deliver the rest.
        let is_overtaken = core::mem::take(&mut self.learned_from_delta);
        if (learned || is_overtaken) && ranges.more {
            self.send_known(replica, from, ranges.span, &ranges.buckets, false);
        } else if learned && !self.is_settled() {
            self.catch_up(replica, from);
        }
    }

    fn receive_repair(&mut self, replica: &mut Replica<'_>, from: NodeId, repair: Repair) {
        let is_outvoted = self.is_outvoted(replica, from);
        let mut gone = Vec::new();
        for entry in repair.entries {
            let dot = entry.version.dot;
            if arrives_in_range(replica, &dot) && replica.intent.admit(&entry).is_ok() {
                continue;
            }

            // A collected tombstone is needed again if the version that it removed has come back.
            let removes = |held: &Version| entry.version.value.is_none() && entry.version.context.covers(&held.dot);
            let needed = replica.intent.versions(&entry.key).iter().any(removes);
            let returns =
                is_outvoted && entry.version.value.is_some() && !is_write_of_worker(&entry.version, replica.own);
            if replica.intent.is_gone(&entry.key, &dot) && !needed && !returns {
                if entry.version.value.is_some() {
                    gone.push((entry.key, dot));
                }
                continue;
            }

            match replica.intent.repair(&entry) {
                Learned::New => replica.outbox.persist(&Record::Entry(entry)),
                Learned::Known => {}
                Learned::Refused(reason) => replica.outbox.dropped(from, reason),
            }
        }

        if !gone.is_empty() {
            replica.outbox.send(from, &Message::Gone(Gone { writes: gone }));
        }

        // Only move forward. Otherwise a duplicate response or a second repair would transfer all remaining entries
        // twice.
        if let Some(next) = repair.next.filter(|next| self.repairing.get(&from).is_none_or(|asked| asked < next)) {
            self.repairing.insert(from, next.clone());
            replica.outbox.send(from, &Message::RepairAsk(RepairAsk { from: Some(next) }));
        }
    }

    /// Returns the hashes of the replicated state. They are recomputed only after a change.
    pub(super) fn hashes(&mut self, replica: &mut Replica<'_>) -> StateHashes {
        let intent_changes = replica.intent.changes();
        let report_changes = replica.reports.changes();

        let known = self.hashed.filter(|known| known.intent_changes == intent_changes);
        let hashes = match known {
            Some(known) if known.report_changes == report_changes => {
                StateHashes { plan: replica.plan.digest, ..known.hashes }
            }
            Some(_) | None => {
                let reports = replica.reports.digest();
                replica.state().hashes(known.map(|known| known.hashes), &reports)
            }
        };

        self.hashed = Some(Hashed { intent_changes, report_changes, hashes });
        hashes
    }
}

/// Returns `true` if the report of a live member is still arriving. The part that has arrived is not in effect,
/// although its head may already be ahead of a peer's copy.
fn awaits_report(replica: &Replica<'_>) -> bool {
    replica.reports.incomplete().any(|node| replica.membership.is_up(node))
}

/// Returns `true` if reports have overtaken the member list. The plan ignores the tasks of a node that is not known to
/// be up, so this node would start them a second time.
fn awaits_members(replica: &Replica<'_>) -> bool {
    !replica.membership.has_joined() && replica.reports.iter().any(|(node, _)| !replica.membership.is_up(node))
}

/// Sends the tombstones that a peer with the same digest may have lost to a revoked write, up to one batch.
fn send_contested_tombstones(replica: &mut Replica<'_>, to: NodeId) {
    let mut used = 0;
    let fits = |entry: &Entry| {
        let has_room = used <= replica.config.batch_bytes;
        used += entry.weight();
        has_room
    };
    let entries: Vec<Entry> = replica.intent.contested_tombstones().take_while(fits).collect();

    if !entries.is_empty() {
        replica.outbox.send(to, &Message::Repair(Repair { entries, next: None }));
    }
}

/// Advances this node's counters past the values that a peer claims to know for this node's writes and report.
///
/// Otherwise the peer would ignore this node's next changes as already known.
fn advance_past(replica: &mut Replica<'_>, known: &Known) {
    let actor = replica.intent.actor();
    let claims = known.actors.iter().filter(|known| known.actor == actor);
    let upto = claims.flat_map(|known| known.ahead.last().copied().into_iter().chain([known.upto])).max();
    if let Some(upto) = upto.and_then(|upto| replica.intent.advance_past(upto)) {
        replica.outbox.persist(&Record::Vector(alloc::vec![(actor, upto)]));
    }

    for (_, head) in known.reports.iter().filter(|(node, _)| *node == replica.own) {
        replica.reports.advance_past(*head);
    }
}

/// Returns `true` if this node is one of the few that immediately sync with a member that came up or connected.
///
/// A hash of both ids selects about [`SYNC_AT_ONCE`] such nodes.
fn syncs_at_once(replica: &Replica<'_>, peer: &NodeId) -> bool {
    let others = replica.membership.members().len().saturating_sub(1);
    let draw = hash::quick(replica.own.words().into_iter().chain(peer.words()));
    let rank = (u128::from(draw) * others as u128) >> u64::BITS;

    rank < SYNC_AT_ONCE as u128
}

/// Returns `true` if a write is new to this node, and its author is up and can deliver it in order.
///
/// Repair goes by key, so it could deliver the removal of a secret's old contents without the new contents.
fn arrives_in_range(replica: &Replica<'_>, dot: &Dot) -> bool {
    dot.actor.node != replica.own
        && !replica.intent.vector().knows(dot)
        && replica.membership.is_running(&dot.actor.node, dot.actor.epoch)
}
