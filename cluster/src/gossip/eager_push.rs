//! Pushes new entries and reports in full to a few random members.
//!
//! Each node forwards the changes that are new to it until the hop limit is reached. Members that are missed get the
//! change through lazy push or anti-entropy.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use super::message::Push;
use super::report_range_weight;
use crate::id::NodeId;
use crate::intent::Entry;
use crate::limits::FANOUT;
use crate::reports::ReportRange;
use crate::seed::Stream;

/// Changes with the same route are sent to the same members. `heard_from` and `author` already have the change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Route {
    hops: u8,
    heard_from: Option<NodeId>,
    author: NodeId,
}

#[derive(Clone, Debug, Default)]
struct Changes {
    entries: Vec<Entry>,
    reports: Vec<ReportRange>,
}

/// The changes to push at the end of this turn.
#[derive(Clone, Debug)]
pub struct EagerPush {
    random: Stream,
    batch: usize,
    waiting: BTreeMap<Route, Changes>,
}

impl EagerPush {
    /// Creates an empty queue that builds messages of up to `batch` bytes.
    pub fn new(random: Stream, batch: usize) -> Self {
        Self { random, batch, waiting: BTreeMap::new() }
    }

    /// Queues an entry. `heard_from` is `None` if this node wrote it.
    pub fn entry(&mut self, hops: u8, heard_from: Option<NodeId>, entry: Entry) {
        let author = entry.version.dot.actor.node;
        self.waiting.entry(Route { hops, heard_from, author }).or_default().entries.push(entry);
    }

    /// Queues a part of a report. `heard_from` is `None` for this node's own report.
    pub fn report(&mut self, hops: u8, heard_from: Option<NodeId>, range: ReportRange) {
        let author = range.node;
        self.waiting.entry(Route { hops, heard_from, author }).or_default().reports.push(range);
    }

    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Empties the queue and returns the messages with their recipients, which are chosen randomly from `up`.
    pub fn flush(&mut self, up: &[NodeId]) -> Vec<(NodeId, Push)> {
        let mut sends = Vec::new();
        for (route, changes) in core::mem::take(&mut self.waiting) {
            let mut targets = self.random.choose(up, FANOUT + 2);
            targets.retain(|node| Some(*node) != route.heard_from && *node != route.author);
            targets.truncate(FANOUT);

            let pushes = batches(self.batch, route.hops, changes);
            for target in targets {
                sends.extend(pushes.iter().map(|push| (target, push.clone())));
            }
        }
        sends
    }
}

/// Returns the hop limit for a cluster of this size.
///
/// In a small cluster, the limit is two more than is needed to reach all nodes. In a larger cluster, it is low enough
/// that a change rarely reaches a node twice, and the remaining nodes get the change through lazy push.
pub fn hops(nodes: usize) -> u8 {
    let hops =
        if nodes <= SMALL_CLUSTER_MAX { nodes.checked_ilog2().unwrap_or_default() + 3 } else { nodes.ilog(FANOUT) - 2 };
    u8::try_from(hops.max(1)).unwrap_or(u8::MAX)
}

/// The largest cluster in which eager push alone delivers every change to every node.
const SMALL_CLUSTER_MAX: usize = 8;

/// Splits changes into messages of up to `bytes_max` bytes.
fn batches(bytes_max: usize, hops: u8, changes: Changes) -> Vec<Push> {
    let empty = || Push { hops, entries: Vec::new(), reports: Vec::new() };
    let mut pushes = Vec::new();
    let mut push = empty();
    let mut used = 0;

    let mut make_room = |push: &mut Push, weight: usize| {
        if used > 0 && used + weight > bytes_max {
            pushes.push(core::mem::replace(push, empty()));
            used = 0;
        }
        used += weight;
    };
    for entry in changes.entries {
        make_room(&mut push, entry.weight());
        push.entries.push(entry);
    }
    for range in changes.reports {
        make_room(&mut push, report_range_weight(&range));
        push.reports.push(range);
    }

    pushes.push(push);
    pushes
}
