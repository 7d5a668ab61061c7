//! Compares this node's state with a peer's state. Nothing in this module has side effects.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

use super::message::{
    ActorKnown, BUCKETS_MAX, BucketHashes, Buckets, Cursor, Known, Ranges, Repair, Span, StateHashes,
};
use super::{report_range_weight, write_range_weight};
use crate::crdt::{Actor, Dot};
use crate::hash;
use crate::id::NodeId;
use crate::intent::key::Key;
use crate::limits::BATCH_BYTES_MAX;
use crate::plan::StateRef;
use crate::reports::Head;
use crate::wire;

impl StateRef<'_> {
    /// Returns the hashes of the replicated state.
    ///
    /// Pass the previous hashes as `same` if intent has not changed since. `reports` is the hash of the report heads.
    pub fn hashes(&self, same: Option<StateHashes>, reports: &[u8; 32]) -> StateHashes {
        let (intent, writes) = match same {
            Some(same) => (same.intent, same.writes),
            None => {
                let actors: Vec<ActorKnown> =
                    self.actors(Span::ALL, &Buckets::default()).map(ActorKnown::from).collect();
                (self.intent.digest(), hash::digest("writes", &[&wire::encode(&actors)]))
            }
        };

        let known = hash::digest("known", &[&writes, reports]);
        StateHashes { intent, plan: self.plan.digest, known, writes }
    }

    /// Returns one hash per bucket, or `None` if the state is small enough to be listed in full.
    ///
    /// The number of buckets grows with the number of nodes.
    pub fn bucket_hashes(&self) -> Option<BucketHashes> {
        let all = Buckets::default();
        let digests = self.actors(Span::ALL, &all).count().max(self.heads(Span::ALL, &all).count());
        if digests < BUCKET_THRESHOLD {
            return None;
        }

        Some(BucketHashes { hashes: self.hash_buckets(digests.next_power_of_two().min(BUCKETS_MAX)) })
    }

    /// Returns the buckets whose hashes differ, or `None` if all are equal or the peer's hashes are malformed.
    pub fn differing(&self, theirs: &BucketHashes) -> Option<Buckets> {
        let count = theirs.hashes.len();
        if !count.is_power_of_two() || count > BUCKETS_MAX {
            return None;
        }

        let ours = self.hash_buckets(count);
        let differ = ours.iter().zip(&theirs.hashes).enumerate().filter(|(_, (ours, theirs))| ours != theirs);
        let numbers: Vec<u16> = differ.filter_map(|(number, _)| u16::try_from(number).ok()).collect();
        (!numbers.is_empty()).then_some(Buckets { of: u16::try_from(count).ok()?, numbers })
    }

    /// Lists this node's version vectors and report heads for `span` and `buckets`, in as many messages as necessary.
    ///
    /// `hashes` are this node's own hashes.
    pub fn known(&self, hashes: StateHashes, span: Span, buckets: &Buckets, asks: bool) -> Vec<Known> {
        let actors: Vec<ActorKnown> = self.actors(span, buckets).map(ActorKnown::from).collect();
        let heads: Vec<(NodeId, Head)> = self.heads(span, buckets).collect();
        let mut weights: BTreeMap<NodeId, usize> = heads.iter().map(|(node, _)| (*node, HEAD_BYTES_MAX)).collect();
        for known in &actors {
            *weights.entry(known.actor.node).or_default() += weight(known);
        }

        pieces(span, &weights)
            .into_iter()
            .map(|span| Known {
                hashes,
                span,
                buckets: buckets.clone(),
                asks,
                actors: actors_within(&actors, &span),
                reports: heads.iter().filter(|(node, _)| span.contains(node)).copied().collect(),
            })
            .collect()
    }

    /// Returns as much of the data that a peer lacks as fits in one message, or `None` if the peer lacks nothing.
    pub fn lacking(&self, theirs: &Known, batch: usize) -> Option<Ranges> {
        let mut ranges = self.select_lacking(theirs, batch)?;
        self.intent.restore_omitted(&mut ranges.intent);
        Some(ranges)
    }

    fn select_lacking(&self, theirs: &Known, batch: usize) -> Option<Ranges> {
        let mut ranges = Ranges {
            span: theirs.span,
            buckets: theirs.buckets.clone(),
            intent: Vec::new(),
            reports: Vec::new(),
            more: false,
        };
        let mut budget = batch;
        let mut empty_ranges = 0;
        let known = by_actor(theirs);

        let nothing = BTreeSet::new();
        for (actor, own_upto, own_ahead) in self.actors(theirs.span, &theirs.buckets) {
            let (upto, ahead) = find(&known, &actor).map_or((0, &nothing), |known| (known.upto, &known.ahead));
            if own_upto <= upto && own_ahead.is_empty() {
                continue;
            }

            let Some((range, complete)) = self.intent.range(actor, upto, ahead, budget) else { continue };
            if range.entries.is_empty() {
                // The peer ignores such a range from a worker, and lacks it again in every round. It must therefore
                // not use up the batch, or the data behind it would never be sent.
                empty_ranges += 1;
                if empty_ranges <= EMPTY_RANGES_MAX {
                    ranges.intent.push(range);
                } else {
                    ranges.more = true;
                }
                continue;
            }

            budget = budget.saturating_sub(write_range_weight(&range));
            ranges.intent.push(range);
            if !complete || budget == 0 {
                ranges.more = true;
                return Some(ranges);
            }
        }

        let mut heads: Vec<&(NodeId, Head)> = theirs.reports.iter().collect();
        heads.sort_by_key(|(node, _)| *node);
        for (node, own) in self.heads(theirs.span, &theirs.buckets) {
            let head = heads.binary_search_by_key(&node, |(node, _)| *node).map_or(Head::default(), |at| heads[at].1);
            if head >= own {
                continue;
            }

            let Some(range) = self.reports.range(&node, head, budget) else { continue };
            budget = budget.saturating_sub(report_range_weight(&range));
            let complete = range.complete;
            ranges.reports.push(range);
            if !complete || budget == 0 {
                ranges.more = true;
                return Some(ranges);
            }
        }

        (!ranges.intent.is_empty() || !ranges.reports.is_empty()).then_some(ranges)
    }

    /// Returns `true` if the peer has something that this node lacks.
    pub fn lacks_of(&self, theirs: &Known) -> bool {
        let vector = self.intent.vector();
        let own = self.intent.actor();

        let lacks_writes = theirs.actors.iter().filter(|known| known.actor != own).any(|known| {
            let is_unknown = |counter: &u64| !vector.knows(&Dot::new(known.actor, *counter));
            vector.counter(&known.actor) < known.upto || known.ahead.iter().any(is_unknown)
        });
        lacks_writes
            || theirs.reports.iter().any(|(node, theirs)| {
                *node != own.node && !self.reports.is_forgotten(node) && self.reports.head(node) < *theirs
            })
    }

    /// Returns the number of writes that this node has and the peer lacks, for the nodes that the message covers.
    pub fn behind(&self, theirs: &Known) -> u64 {
        let known = by_actor(theirs);
        self.actors(theirs.span, &theirs.buckets)
            .map(|(actor, upto, _)| upto.saturating_sub(find(&known, &actor).map_or(0, |known| known.upto)))
            .fold(0, u64::saturating_add)
    }

    /// Returns as many entries as fit in one message, starting at a cursor.
    pub fn repair(&self, from: Option<&Cursor>, batch: usize) -> Repair {
        let mut repair = Repair { entries: Vec::new(), next: None };
        let mut used = 0;
        let mut cursor = Cursor { key: Key { kind: 0, name: String::new() }, versions: 0 };

        for entry in self.intent.entries_from(from.map(|from| &from.key)) {
            cursor.versions = if cursor.key == entry.key { cursor.versions.saturating_add(1) } else { 0 };
            cursor.key = entry.key.clone();
            if from.is_some_and(|from| from.key == cursor.key && cursor.versions < from.versions) {
                continue;
            }
            if used > batch {
                repair.next = Some(cursor);
                return repair;
            }
            used += entry.weight();
            repair.entries.push(entry);
        }
        repair
    }

    /// Returns each actor in `span` and `buckets` in order, with its contiguous counter and its writes beyond a gap.
    fn actors(&self, span: Span, buckets: &Buckets) -> impl Iterator<Item = (Actor, u64, &BTreeSet<u64>)> {
        buckets.spans(span).flat_map(|Span { first, last }| self.intent.vector().within(first, last))
    }

    /// Returns the head of each report in `span` and `buckets`, in order of node.
    fn heads(&self, span: Span, buckets: &Buckets) -> impl Iterator<Item = (NodeId, Head)> {
        buckets.spans(span).flat_map(|Span { first, last }| self.reports.within(first, last))
    }

    /// Returns the hashes of `count` buckets. A bucket's hash is the sum of the hashes of its actors and reports.
    fn hash_buckets(&self, count: usize) -> Vec<u32> {
        let all = Buckets::default();
        let of = u16::try_from(count).unwrap_or(1);
        let mut buckets = alloc::vec![0_u64; count];

        let mut add = |node: &NodeId, digest: u64| {
            let bucket = &mut buckets[usize::from(Buckets::number(of, node))];
            *bucket = bucket.wrapping_add(digest);
        };

        for (actor, upto, ahead) in self.actors(Span::ALL, &all) {
            let words = [1, actor.epoch, upto].into_iter().chain(ahead.iter().copied());
            add(&actor.node, hash::quick(actor.node.words().into_iter().chain(words)));
        }
        for (node, Head { epoch, edition, seq }) in self.heads(Span::ALL, &all) {
            let words = [2, epoch, u64::from(edition), seq];
            add(&node, hash::quick(node.words().into_iter().chain(words)));
        }
        buckets.iter().map(|bucket| (bucket >> 32) as u32).collect()
    }
}

impl From<(Actor, u64, &BTreeSet<u64>)> for ActorKnown {
    fn from((actor, upto, ahead): (Actor, u64, &BTreeSet<u64>)) -> Self {
        Self { actor, upto, ahead: ahead.clone() }
    }
}

/// The maximum number of ranges without entries in one message. They need at most 16 KiB in addition to the batch.
const EMPTY_RANGES_MAX: usize = 256;

/// The number of actors or reports from which two nodes compare bucket hashes before they list their state.
const BUCKET_THRESHOLD: usize = 64;

/// Returns the actors of a peer's message, sorted.
fn by_actor(known: &Known) -> Vec<&ActorKnown> {
    let mut actors: Vec<&ActorKnown> = known.actors.iter().collect();
    actors.sort_by_key(|known| known.actor);
    actors
}

fn find<'a>(actors: &[&'a ActorKnown], actor: &Actor) -> Option<&'a ActorKnown> {
    actors.binary_search_by_key(actor, |known| known.actor).ok().map(|place| actors[place])
}

/// The maximum encoded size of one element of [`Known::reports`], in bytes.
const HEAD_BYTES_MAX: usize = 56;

/// Returns the maximum encoded size of one element of [`Known::actors`], in bytes.
fn weight(known: &ActorKnown) -> usize {
    64 + 9 * known.ahead.len()
}

/// Returns the actors in a span.
///
/// If a single node has more actors than fit in a message, the rest are omitted. At worst, the peer then sends their
/// writes again.
fn actors_within(actors: &[ActorKnown], span: &Span) -> Vec<ActorKnown> {
    let mut budget = 2 * BATCH_BYTES_MAX;
    let mut within = Vec::new();

    for known in actors.iter().filter(|known| span.contains(&known.actor.node)) {
        let Some(remaining) = budget.checked_sub(weight(known)) else { break };
        budget = remaining;
        within.push(known.clone());
    }
    within
}

/// Splits a span into adjacent pieces that each fit in one message.
fn pieces(span: Span, weights: &BTreeMap<NodeId, usize>) -> Vec<Span> {
    let mut pieces = Vec::new();
    let mut first = span.first;
    let mut used = 0;

    for (&node, &weight) in weights {
        if used > 0 && used + weight > 2 * BATCH_BYTES_MAX {
            pieces.push(Span { first, last: before(node) });
            first = node;
            used = 0;
        }
        used += weight;
    }

    pieces.push(Span { first, last: span.last });
    pieces
}

/// Returns the id that precedes `node`, which must not be the lowest id.
fn before(node: NodeId) -> NodeId {
    let mut bytes = node.0;
    for byte in bytes.iter_mut().rev() {
        let (less, borrowed) = byte.overflowing_sub(1);
        *byte = less;
        if !borrowed {
            break;
        }
    }
    NodeId(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_cover_span_without_gaps() {
        let weights: BTreeMap<NodeId, usize> = (0..5_000_u32)
            .map(|number| {
                let mut bytes = [0; 32];
                bytes[..4].copy_from_slice(&(number * 7 + 256).to_be_bytes());
                (NodeId(bytes), 60)
            })
            .collect();

        let pieces = pieces(Span::ALL, &weights);
        assert_eq!(pieces.len(), 3);
        assert_eq!((pieces[0].first, pieces[2].last), (Span::ALL.first, Span::ALL.last));
        for pair in pieces.windows(2) {
            assert_eq!(pair[0].last, before(pair[1].first));
        }
        for piece in &pieces {
            let nodes = weights.keys().filter(|node| piece.contains(node)).count();
            assert!(nodes * 60 <= 2 * BATCH_BYTES_MAX);
        }
    }
}
