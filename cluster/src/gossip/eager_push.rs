//! Eager push: new entries and reports, and which members they are pushed to in full.
//!
//! Each node forwards what is new to it to a few random members, up to a number of hops. Who is missed learns of it by
//! lazy push or anti-entropy.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use super::message::Push;
use crate::id::NodeId;
use crate::intent::Entry;
use crate::limits::FANOUT;
use crate::reports::ReportRange;
use crate::seed::Stream;

/// What pushes have in common that go to the same members: how often they may still be forwarded, and who has them
/// already.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Route {
    hops: u8,
    heard_from: Option<NodeId>,
    author: NodeId,
}

/// What this turn has to push.
#[derive(Clone, Debug)]
pub struct EagerPush {
    random: Stream,
    batch: usize,
    waiting: BTreeMap<Route, (Vec<Entry>, Vec<ReportRange>)>,
}

impl EagerPush {
    /// Makes one with nothing to push, for messages of up to `batch` bytes.
    pub fn new(random: Stream, batch: usize) -> Self {
        Self { random, batch, waiting: BTreeMap::new() }
    }

    /// Adds an entry; `heard_from` is absent for this node's own.
    pub fn entry(&mut self, hops: u8, heard_from: Option<NodeId>, entry: Entry) {
        let author = entry.version.dot.actor.node;
        self.waiting.entry(Route { hops, heard_from, author }).or_default().0.push(entry);
    }

    /// Adds a part of a report; `heard_from` is absent for this node's own.
    pub fn report(&mut self, hops: u8, heard_from: Option<NodeId>, range: ReportRange) {
        let author = range.node;
        self.waiting.entry(Route { hops, heard_from, author }).or_default().1.push(range);
    }

    /// Returns `true` if there is nothing to push.
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Takes everything, and returns the messages with their receivers, who are drawn from `up`.
    pub fn flush(&mut self, up: &[NodeId]) -> Vec<(NodeId, Push)> {
        let mut sends = Vec::new();
        for (route, (entries, reports)) in core::mem::take(&mut self.waiting) {
            let mut targets = self.random.choose(up, FANOUT + 2);
            targets.retain(|node| Some(*node) != route.heard_from && *node != route.author);
            targets.truncate(FANOUT);
            let pushes = batches(self.batch, route.hops, entries, reports);
            sends.extend(targets.iter().flat_map(|target| pushes.iter().map(|push| (*target, push.clone()))));
        }
        sends
    }
}

/// Returns how often a change may be forwarded in full among `nodes` nodes. In a small shoal, enough to reach all of
/// them, and twice more. In a larger one, only as often as it hardly ever reaches a node twice; the others learn of it
/// by lazy push.
pub fn hops(nodes: usize) -> u8 {
    let hops =
        if nodes <= NODES_WHOLE { nodes.checked_ilog2().unwrap_or_default() + 3 } else { nodes.ilog(FANOUT) - 2 };
    u8::try_from(hops.max(1)).unwrap_or(u8::MAX)
}

/// Up to so many nodes, all changes reach everybody by eager push.
const NODES_WHOLE: usize = 8;

/// Cuts what is to be pushed into messages.
fn batches(most: usize, hops: u8, entries: Vec<Entry>, reports: Vec<ReportRange>) -> Vec<Push> {
    let mut pushes = Vec::new();
    let (mut push, mut used) = (Push { hops, entries: Vec::new(), reports: Vec::new() }, 0);
    let mut make_room = |push: &mut Push, used: &mut usize, weight: usize| {
        if *used > 0 && *used + weight > most {
            pushes.push(core::mem::replace(push, Push { hops, entries: Vec::new(), reports: Vec::new() }));
            *used = 0;
        }
        *used += weight;
    };
    for entry in entries {
        make_room(&mut push, &mut used, entry.weight());
        push.entries.push(entry);
    }
    for range in reports {
        let weight = 96 + range.items.iter().map(crate::reports::item::Item::weight).sum::<usize>();
        make_room(&mut push, &mut used, weight);
        push.reports.push(range);
    }
    pushes.push(push);
    pushes
}
