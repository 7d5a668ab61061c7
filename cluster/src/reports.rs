//! Reports hold the observed state: the tasks, images and conditions of each node.
//!
//! Each node is the only writer of its own report, but any node can relay it. A report is a list of items, and each
//! change has a sequence number. A range of changes is applied only if it leaves no gap. When a node restarts or
//! renumbers its report, it starts a new *edition*, which replaces the previous edition once it has arrived
//! completely. See `docs/internals/replication.md#reports`.

mod anonymous_data;
pub mod attempts;
pub mod condition;
pub mod containers;
pub mod effect;
mod heads;
pub mod host_paths;
pub mod item;
pub mod listening;
pub mod node;
pub mod origin;
pub mod plugins;
pub mod recovery;
pub mod stability;
pub mod standing;
pub mod start_failures;
pub mod stop;
pub mod symptoms;
pub mod task;
pub mod usage;
pub mod waits;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

use itertools::Itertools;
use serde::{Deserialize, Serialize};

use self::effect::{Effect, Touched};
use self::heads::Heads;
use self::item::{Failures, Item, ItemKey};
pub use self::node::NodeReport;
pub use self::task::Running;
use self::task::TaskReport;
use crate::id::{NodeId, RolloutDirection, ServiceId, TaskId};
use crate::limits::{CLAIM_JUMP_MAX, ERROR_BYTES_MAX, NODES_MAX, TASKS_PER_NODE_MAX};
use crate::wire::extension;

/// The position of the latest change in a copy of a node's report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Head {
    pub epoch: u64,
    /// The number of times that the node has renumbered its report in this epoch.
    pub edition: u32,
    /// The sequence number of the last change.
    pub seq: u64,
}

/// The items of one edition whose last change is in `after + 1..=upto`, in order of sequence number.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportRange {
    /// The node that writes the report.
    pub node: NodeId,
    /// The receiver must already have all changes up to this sequence number.
    pub after: u64,
    /// The receiver's head after it has applied this range.
    pub upto: Head,
    pub items: Vec<Item>,
    /// Whether the range reaches the end of the sender's copy of the report.
    pub complete: bool,
    /// Reserved for a signature by the report's node. Currently empty.
    #[serde(with = "serde_bytes")]
    pub signature: Vec<u8>,
}

/// The result of applying a range from another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Followed {
    /// The range was new and should be forwarded.
    New,
    /// The range was already known or has been superseded.
    Known,
    /// Earlier changes are missing and should be requested.
    Gap,
    /// The range was rejected for this reason. Nothing was changed.
    Refused(&'static str),
}

/// A node that came up or restarted and has not confirmed its report yet.
#[derive(Clone, Copy, Debug)]
struct Unconfirmed {
    /// The node's current epoch.
    epoch: u64,
    /// Whether the node was seen as down before.
    was_down: bool,
}

/// This node's copies of the reports of all nodes, including its own.
#[derive(Clone, Debug)]
pub struct Reports {
    own: NodeId,
    /// Whether this node has started sending its report to other nodes.
    begun: bool,
    nodes: BTreeMap<NodeId, NodeReport>,
    /// Newer editions that have not arrived completely. The previous editions stay in effect until then.
    incoming: BTreeMap<NodeId, NodeReport>,
    unconfirmed: BTreeMap<NodeId, Unconfirmed>,
    /// The nodes that have confirmed their reports directly since they came up, each with the value of `confirmations`
    /// at its last confirmation.
    confirmed_at: BTreeMap<NodeId, u64>,
    /// The total number of confirmations from all nodes.
    confirmations: u64,
    changes: u64,
    /// The number of changes in which a task started or stopped running, or a report was confirmed.
    running_changes: u64,
    /// The number of changes that may advance a rollout.
    rollout_changes: u64,
    /// The services that have changed since the last plan.
    touched: Touched,
    /// The running tasks of each node that has ever run a task.
    running: BTreeMap<NodeId, Vec<Running>>,
    heads: Heads,
    /// The removed nodes whose reports are no longer kept.
    forgotten: BTreeSet<NodeId>,
}

impl Reports {
    /// Creates the state of a node that has not reported anything in this epoch.
    pub fn new(own: NodeId, epoch: u64) -> Self {
        let report = NodeReport::new(Head { epoch, edition: 0, seq: 0 });
        Self {
            own,
            begun: false,
            nodes: BTreeMap::from([(own, report)]),
            incoming: BTreeMap::new(),
            unconfirmed: BTreeMap::new(),
            confirmed_at: BTreeMap::new(),
            confirmations: 0,
            changes: 0,
            running_changes: 0,
            rollout_changes: 0,
            touched: Touched::default(),
            running: BTreeMap::new(),
            heads: Heads::default(),
            forgotten: BTreeSet::new(),
        }
    }

    /// Returns the latest report of a node, or `None` if no report has arrived.
    pub fn of(&self, node: &NodeId) -> Option<&NodeReport> {
        self.nodes.get(node)
    }

    /// Records that a node has come up or restarted, so the tasks in its report may be gone.
    ///
    /// Reports from epochs before `epoch` may still be in transit. They do not confirm the report.
    pub fn mark_unconfirmed(&mut self, node: NodeId, epoch: u64, was_down: bool) {
        if node != self.own {
            self.confirmed_at.remove(&node);
            let was_down = was_down || self.was_down(&node);
            self.unconfirmed.insert(node, Unconfirmed { epoch, was_down });
        }
    }

    /// Handles the head that a node has sent for its own report. The report is confirmed if this copy has reached that
    /// head.
    pub fn confirm(&mut self, node: &NodeId, theirs: Head) {
        // While a newer edition is incomplete, the copy in effect is an older one, whatever the heads say.
        if self.incoming.contains_key(node) || self.head(node) < theirs || self.is_of_earlier_epoch(node, theirs) {
            return;
        }

        self.confirmations += 1;
        self.confirmed_at.insert(*node, self.confirmations);
        if self.unconfirmed.remove(node).is_some() {
            self.changes += 1;
            self.running_changes += 1;
            self.rollout_changes += 1;
        }
    }

    /// Returns `true` if the node is unconfirmed and was seen as down before it came up.
    fn was_down(&self, node: &NodeId) -> bool {
        self.unconfirmed.get(node).is_some_and(|unconfirmed| unconfirmed.was_down)
    }

    /// Returns `true` if the node is unconfirmed and `head` is from before its current epoch.
    fn is_of_earlier_epoch(&self, node: &NodeId, head: Head) -> bool {
        self.unconfirmed.get(node).is_some_and(|unconfirmed| head.epoch < unconfirmed.epoch)
    }

    /// Returns `true` if a node has changed or confirmed its report since it came up.
    ///
    /// DNS may briefly follow an unconfirmed report, but a task must never be stopped because of one.
    pub fn is_confirmed(&self, node: &NodeId) -> bool {
        !self.unconfirmed.contains_key(node)
    }

    /// Returns `true` if a node has confirmed its report directly since it came up, and did so after
    /// [`Self::confirmations`] was `after`.
    ///
    /// This is stricter than [`Self::is_confirmed`], which also accepts a relayed copy that may be incomplete.
    pub fn has_confirmed_since(&self, node: &NodeId, after: u64) -> bool {
        self.confirmed_at.get(node).is_some_and(|confirmation| *confirmation > after)
    }

    /// Returns the nodes whose latest reports have not arrived completely.
    pub(crate) fn incomplete(&self) -> impl Iterator<Item = &NodeId> {
        self.incoming.keys()
    }

    /// Returns the total number of confirmations. See [`Self::has_confirmed_since`].
    pub fn confirmations(&self) -> u64 {
        self.confirmations
    }

    /// Returns every report, in order of node.
    pub fn iter(&self) -> impl Iterator<Item = (&NodeId, &NodeReport)> {
        self.nodes.iter()
    }

    /// Returns a counter that increases with each change.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// Returns a counter that increases whenever a task starts or stops running, or a report is confirmed.
    pub fn running_changes(&self) -> u64 {
        self.running_changes
    }

    /// Returns a counter that increases whenever a report may have advanced a rollout or made it fail.
    pub fn rollout_changes(&self) -> u64 {
        self.rollout_changes
    }

    /// Returns the services whose running or pinned tasks have changed since the last call.
    pub fn take_touched(&mut self) -> Touched {
        core::mem::take(&mut self.touched)
    }

    /// Returns the failed slots that each node reports for one direction of a rollout, including nodes that are down.
    pub fn failures(
        &self,
        service: &ServiceId,
        direction: RolloutDirection,
    ) -> impl Iterator<Item = (&NodeId, &Failures)> {
        let key = (*service, direction);
        self.nodes.iter().filter_map(move |(node, report)| Some((node, report.failures.get(&key)?)))
    }

    /// Returns the running tasks of each node that has ever run a task, in order of node.
    ///
    /// A node that was down and has restarted is omitted until it reports again. If no member noticed the restart, its
    /// tasks are assumed to be still running.
    pub fn running(&self) -> impl Iterator<Item = (&NodeId, &[Running])> {
        let is_stale = |node: &NodeId| {
            self.was_down(node)
                && self.nodes.get(node).is_some_and(|report| self.is_of_earlier_epoch(node, report.head()))
        };

        let running = self.running.iter().filter(move |(node, _)| !is_stale(node));
        running.map(|(node, tasks)| (node, tasks.as_slice()))
    }

    /// Returns the heads of the reports of the nodes from `first` to `last`, in order.
    ///
    /// This node's own report is included only after [`Self::begin`].
    pub fn within(&self, first: NodeId, last: NodeId) -> impl Iterator<Item = (NodeId, Head)> {
        let current = self.nodes.range(first..=last).filter(|(node, _)| self.is_published(node));
        let both = current.merge_join_by(self.incoming.range(first..=last), |(one, _), (other, _)| one.cmp(other));

        both.map(|known| {
            let (node, report) = known.into_right();
            (*node, report.head())
        })
    }

    /// Starts sending this node's report to other nodes, where it replaces the reports of earlier epochs.
    pub fn begin(&mut self) {
        if !self.begun {
            self.own().touch();
            self.begun = true;
            self.changes += 1;
        }
    }

    /// Returns `true` once [`Self::begin`] has been called.
    pub(crate) fn has_begun(&self) -> bool {
        self.begun
    }

    /// Adds or replaces a task in this node's report.
    ///
    /// This does nothing if the report is full or already has the task in a later state. A task's state must only move
    /// forward, because other nodes keep the last change.
    pub fn report_task(&mut self, mut report: TaskReport) {
        let own = self.own();
        if own.tasks.get(&report.id).is_some_and(|before| before.state > report.state) {
            return;
        }
        if own.tasks.len() >= TASKS_PER_NODE_MAX && !own.tasks.contains_key(&report.id) {
            return;
        }

        truncate(&mut report.error, ERROR_BYTES_MAX);
        let effect = own.put(&Item::task(0, report));
        self.count_change(self.own, effect);
    }

    /// Removes a task from this node's report.
    pub fn retract_task(&mut self, id: &TaskId) {
        if let Some(effect) = self.own().withdraw(&ItemKey::Task(*id)) {
            self.count_change(self.own, effect);
        }
    }

    /// Reports the slots that have failed on this node in one direction of a rollout. `None` removes the item.
    pub fn report_failures(&mut self, service: ServiceId, direction: RolloutDirection, failures: Option<&Failures>) {
        let key = ItemKey::Failures(service, direction);
        let effect = match failures {
            Some(failures) => Some(self.own().put(&Item::make(0, &key, Some(extension::encode(failures))))),
            None => self.own().withdraw(&key),
        };

        if let Some(effect) = effect {
            self.count_change(self.own, effect);
        }
    }

    /// Replaces the images in this node's report.
    pub fn report_images(&mut self, images: &BTreeSet<String>) {
        if self.own().put_images(images) {
            self.changes += 1;
        }
    }

    /// Renumbers this node's report if a peer claims to have a later head. Returns `true` if it did.
    ///
    /// This happens when this node's disk was restored from a backup, or when the peer is faulty.
    pub fn advance_past(&mut self, theirs: Head) -> bool {
        let own = self.own();
        let beyond = theirs > own.head() && theirs.epoch.saturating_sub(own.head().epoch) <= CLAIM_JUMP_MAX;
        if beyond {
            own.renew(theirs);
            self.changes += 1;
        }
        beyond
    }

    /// Returns the head of this node's copy of a report.
    pub fn head(&self, node: &NodeId) -> Head {
        let report = self.incoming.get(node).or_else(|| self.nodes.get(node));
        report.map_or_default(NodeReport::head)
    }

    /// Returns the changes of a report after `theirs`. The range has at most `bytes` bytes, but at least one item.
    pub fn range(&self, node: &NodeId, theirs: Head, bytes: usize) -> Option<ReportRange> {
        if !self.is_published(node) {
            return None;
        }
        self.nodes.get(node)?.range(*node, theirs, bytes)
    }

    /// Drops the reports of these other nodes, and ignores them from now on. This replaces the previous set.
    pub(crate) fn forget(&mut self, nodes: BTreeSet<NodeId>) {
        let previous = core::mem::take(&mut self.forgotten);
        for node in nodes.difference(&previous) {
            self.touch(*node);
            self.incoming.remove(node);
            let services = self.nodes.remove(node).iter().flat_map(NodeReport::services).collect();
            self.count_change(*node, Effect::whole(services));

            self.running.remove(node);
            self.unconfirmed.remove(node);
            self.confirmed_at.remove(node);
        }
        self.forgotten = nodes;
    }

    pub(crate) fn is_forgotten(&self, node: &NodeId) -> bool {
        self.forgotten.contains(node)
    }

    /// Applies a range of another node's report.
    pub fn follow(&mut self, range: &ReportRange) -> Followed {
        let node = range.node;
        let upto = range.upto;
        if node == self.own || self.is_forgotten(&node) {
            return Followed::Known;
        }

        let current = self.nodes.get(&node).map(NodeReport::head);
        if current.is_none() && self.nodes.len() + self.incoming.len() >= 2 * NODES_MAX {
            return Followed::Refused("the number of reports exceeds the node limit");
        }
        if upto.epoch.saturating_sub(current.unwrap_or_default().epoch) > CLAIM_JUMP_MAX {
            return Followed::Refused("the report skips too many epochs");
        }

        self.touch(node);
        let followed = match self.nodes.get_mut(&node) {
            Some(report) if upto.same_edition(&report.head()) => {
                let (followed, effect) = report.follow(range);
                if followed == Followed::New {
                    self.count_change(node, effect);
                }
                followed
            }
            Some(report) if upto < report.head() => Followed::Known,
            Some(_) | None => self.follow_edition(range),
        };

        let confirms =
            followed == Followed::New && !self.incoming.contains_key(&node) && !self.is_of_earlier_epoch(&node, upto);
        if confirms && self.unconfirmed.remove(&node).is_some() {
            self.running_changes += 1;
        }
        followed
    }

    /// Applies a range of a newer edition. That edition replaces the current one once it is complete.
    fn follow_edition(&mut self, range: &ReportRange) -> Followed {
        let node = range.node;
        let upto = range.upto;
        let mut report = match self.incoming.get(&node) {
            Some(incoming) if upto.same_edition(&incoming.head()) => incoming.clone(),
            Some(incoming) if upto < incoming.head() => return Followed::Known,
            Some(_) | None if range.after > 0 => return Followed::Gap,
            Some(_) | None => NodeReport::new(upto),
        };

        let (followed, _) = report.follow(range);
        if followed != Followed::New {
            return followed;
        }

        let mut effect = Effect::default();
        if range.complete {
            self.incoming.remove(&node);
            let services: BTreeSet<ServiceId> = report.services().collect();
            let blocks = report.restricts_placement();
            let before = self.nodes.insert(node, report);
            effect = Effect::whole(before.iter().flat_map(NodeReport::services).chain(services).collect());
            effect.services.blocked = blocks || before.as_ref().is_some_and(NodeReport::restricts_placement);
        } else {
            self.incoming.insert(node, report);
        }

        self.count_change(node, effect);
        followed
    }

    /// Updates the change counters and the running tasks after a node's report has changed.
    fn count_change(&mut self, node: NodeId, effect: Effect) {
        self.changes += 1;
        if effect.affects_rollout {
            self.rollout_changes += 1;
        }

        let running_changed = !effect.services.answers.is_empty();
        self.touched.add(effect.services);
        if running_changed {
            self.running_changes += 1;
            self.running.insert(node, self.nodes.get(&node).into_iter().flat_map(NodeReport::running).collect());
        }
    }

    /// Returns `true` if a node's report may be sent to other nodes.
    fn is_published(&self, node: &NodeId) -> bool {
        self.begun || *node != self.own
    }

    fn own(&mut self) -> &mut NodeReport {
        self.touch(self.own);
        self.nodes.get_mut(&self.own).expect("this node's report is never removed")
    }
}

/// Shortens a text to at most `bytes` bytes, at a character boundary.
fn truncate(text: &mut String, bytes: usize) {
    text.truncate(text.floor_char_boundary(bytes));
}
