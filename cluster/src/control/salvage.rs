//! Rebuilds the state of a node whose log is damaged.
//!
//! The node fetches intent from its peers, and neither acts nor writes until it has all of it. Only then does it add
//! the readable writes that its peers have never seen. See `docs/internals/replication.md#damaged-state`.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use super::Context;
use crate::clock::Instant;
use crate::crdt::{self, Actor};
use crate::gossip::Gossip;
use crate::id::NodeId;
use crate::intent::key::{Key, Kind};
use crate::intent::{Entry, Learned};
use crate::record::{DamagedLog, Record, Restored};
use crate::signer::Signer;

/// The anti-entropy intervals after which equal values are enough. Version vectors with gaps may never become equal.
const AGREED_INTERVALS: u32 = 5;

/// The readable parts of a damaged log that must wait for the peers.
#[derive(Clone, Debug, Default)]
pub(crate) struct Salvage {
    entries: Vec<Entry>,
    gone: BTreeSet<(Actor, u64)>,
    collected: crdt::Context,
    /// The time since which this node has had the same values as its peers.
    agreed_since: Option<Instant>,
}

impl Salvage {
    /// Sorts the records of a damaged log. Also returns the records that are safe to restore at once.
    fn sort(own: NodeId, log: &DamagedLog, signer: &dyn Signer) -> (Self, Vec<Record>) {
        let mut salvage = Self::default();
        let mut safe = Vec::new();
        let mut epoch = 0;

        for found in &log.records {
            match Record::decode(&found.bytes) {
                Ok(Record::Entry(entry)) if found.is_verified || entry.has_valid_proof(signer) => {
                    if entry.version.dot.actor.node == own {
                        epoch = entry.version.dot.actor.epoch.max(epoch);
                    }
                    if is_never_removed(&entry.key) {
                        safe.push(Record::Entry(entry));
                    } else {
                        salvage.entries.push(entry);
                    }
                }
                _ if !found.is_verified => {}
                // The vector claims the lost writes too, and peers would conclude that they were removed.
                Ok(Record::Vector(_)) | Err(_) => {}
                // The record that ended the confirmation may be lost.
                Ok(Record::ConfirmedOff(_)) => {}
                Ok(Record::Gone(writes)) => {
                    salvage.gone.extend(writes.into_iter().map(|(_, dot)| (dot.actor, dot.counter)))
                }
                Ok(Record::Collected(counters)) => salvage.collected.merge(&counters.into_iter().collect()),
                Ok(other) => safe.push(other),
            }
        }

        safe.push(Record::Start(epoch));
        (salvage, safe)
    }

    /// Starts or resumes a recovery. Returns the records that were added to `restored` and must be persisted.
    pub(crate) fn begin(
        own: NodeId,
        log: &DamagedLog,
        signer: &dyn Signer,
        restored: &mut Restored,
    ) -> (Self, Vec<Record>) {
        let (salvage, mut safe) = Self::sort(own, log, signer);
        // A recovery that was interrupted has newer records of the members.
        safe.retain(|record| !matches!(record, Record::Member(member) if restored.members.contains_key(&member.id)));
        for record in &safe {
            restored.add(record.clone());
        }
        (salvage, safe)
    }

    /// Returns `true` once this node has everything that its peers have.
    pub(crate) fn has_caught_up(&mut self, ctx: &mut Context) -> bool {
        // The order in which old writes arrive says nothing about what this node had before a revocation.
        ctx.intent.forget_witnessed();
        ctx.intent.take_revoked_authors();
        ctx.intent.end_holding_over();
        if ctx.is_removed() {
            return true;
        }

        let agreement = ctx.with_gossip(Gossip::compare_with_sources);
        // Every cluster has an address block. Without one, the peers have lost their state too.
        if !agreement.has_same_values || ctx.intent.blocks().next().is_none() {
            self.agreed_since = None;
            return false;
        }

        let since = *self.agreed_since.get_or_insert(ctx.now.mono);
        agreement.has_same_writes || ctx.now.mono.since(since) >= ctx.config.sync_interval * AGREED_INTERVALS
    }

    /// Adds the writes that no peer knows, and lets the node continue like any node that has just started.
    pub(crate) fn finish(self, ctx: &mut Context) {
        let mut highest = crdt::Context::default();
        for entry in self.entries {
            let dot = entry.version.dot;
            highest.add(dot);
            let is_unknown = !ctx.intent.vector().knows(&dot) && !self.gone.contains(&(dot.actor, dot.counter));
            if is_unknown && ctx.intent.repair(&entry) == Learned::New {
                ctx.outbox.persist_entry(&entry);
            }
        }

        let has_other_blocks =
            ctx.intent.blocks().any(|(_, node)| node != ctx.own && !ctx.intent.out().contains_key(&node));
        if ctx.membership.insiders().nth(1).is_none() && !has_other_blocks {
            // No node can ever fill the gaps.
            for (actor, counter) in highest.iter() {
                ctx.intent.restore_vector(actor, counter);
                ctx.outbox.persist(&Record::Vector(alloc::vec![(actor, counter)]));
            }
        }

        let vector = ctx.intent.vector();
        let known = self.collected.iter().map(|(actor, counter)| (actor, counter.min(vector.counter(&actor))));
        let collected = known.collect();
        if ctx.intent.merge_collected(&collected) {
            ctx.outbox.persist(&Record::Collected(ctx.intent.collected().iter().collect()));
        }

        ctx.with_gossip(Gossip::end_recovery);
        super::trust::restore(ctx);
    }
}

/// These entries decide which peers the node trusts, and cannot bring anything back.
fn is_never_removed(key: &Key) -> bool {
    matches!(key.kind(), Some(Kind::RoleLog | Kind::Node)) || *key == Key::format_raised()
}
