//! Reports: what each node says of itself, with that node as the only writer.
//!
//! Input: this node's own changes, and ranges of others' changes by way of any relay. Output: each node's tasks and
//! images. A report is a numbered list of items; a range of numbers applies only where it leaves no gap. A newer
//! edition, such as after a restart of its node, replaces the one before as soon as all of it has come. See
//! `docs/protocol.md#reports`.

pub mod attempts;
pub mod condition;
pub mod effect;
mod heads;
pub mod item;
pub mod node;
pub mod task;
pub mod usage;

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

/// How far a node's report goes, here or on a peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Head {
    /// The epoch of the node.
    pub epoch: u64,
    /// Counts how often the node renumbered its report in this epoch.
    pub edition: u32,
    /// The number of the last change in it.
    pub seq: u64,
}

/// The items of one edition of a report that changed last in `after+1..=upto`, in order of number.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportRange {
    /// The node that writes the report.
    pub node: NodeId,
    /// The receiver has all changes up to this one.
    pub after: u64,
    /// It will have all changes up to this one.
    pub upto: Head,
    /// The items that changed.
    pub items: Vec<Item>,
    /// Whether this is all that the sender has of the report.
    pub complete: bool,
    /// Room for the signature of its node; empty so far.
    #[serde(with = "crate::bytes")]
    pub signature: Vec<u8>,
}

/// What became of a range from another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Followed {
    /// It was new here, and is to be forwarded.
    New,
    /// It was known, or replaced already.
    Known,
    /// Changes before it are missing: ask for them.
    Gap,
    /// It was not taken, with the reason. Nothing was changed.
    Refused(&'static str),
}

/// The reports plane of one node.
#[derive(Clone, Debug)]
pub struct Reports {
    own: NodeId,
    /// Whether this node's report is sent to others.
    begun: bool,
    nodes: BTreeMap<NodeId, NodeReport>,
    /// Newer editions of which not all has come yet; what they replace counts until then.
    coming: BTreeMap<NodeId, NodeReport>,
    /// Nodes that came up, each with its epoch and whether it was down before, and have not confirmed yet what they
    /// reported then.
    unconfirmed: BTreeMap<NodeId, (u64, bool)>,
    /// The nodes that have confirmed their reports themselves since they came up; each with the number of its last
    /// confirmation.
    confirmed_at: BTreeMap<NodeId, u64>,
    /// How many confirmations there were, of all nodes.
    confirmations: u64,
    changes: u64,
    /// The changes by which tasks came to run or run no longer, or a report was confirmed.
    running_changes: u64,
    /// The changes by which a rollout may come further.
    rollout_changes: u64,
    /// The services that changed since the last plan.
    touched: Touched,
    /// The tasks that run, of each node that ever ran any.
    running: BTreeMap<NodeId, Vec<Running>>,
    heads: Heads,
}

impl Reports {
    /// Makes a plane in which node `own`, in its `epoch`-th run, has reported nothing yet.
    pub fn new(own: NodeId, epoch: u64) -> Self {
        let report = NodeReport::new(Head { epoch, edition: 0, seq: 0 });
        Self {
            own,
            begun: false,
            nodes: BTreeMap::from([(own, report)]),
            coming: BTreeMap::new(),
            unconfirmed: BTreeMap::new(),
            confirmed_at: BTreeMap::new(),
            confirmations: 0,
            changes: 0,
            running_changes: 0,
            rollout_changes: 0,
            touched: Touched::default(),
            running: BTreeMap::new(),
            heads: Heads::default(),
        }
    }

    /// Returns what this node said of itself last; a node that has said nothing has no report.
    pub fn of(&self, node: &NodeId) -> Option<&NodeReport> {
        self.nodes.get(node)
    }

    /// Records that a node has come up, or has begun this epoch: it may have lost everything that it reported before.
    /// Reports of earlier epochs, which may still be on their way, confirm nothing.
    pub fn mark_unconfirmed(&mut self, node: NodeId, epoch: u64, was_down: bool) {
        if node != self.own {
            self.confirmed_at.remove(&node);
            let was_down = was_down || self.unconfirmed.get(&node).is_some_and(|(_, was_down)| *was_down);
            self.unconfirmed.insert(node, (epoch, was_down));
        }
    }

    /// Takes in that a node has said itself how far its report goes. If all of that is known here, its report is
    /// confirmed.
    pub fn confirm(&mut self, node: &NodeId, theirs: Head) {
        if self.head(node) < theirs || self.is_of_earlier_epoch(node, theirs) {
            return;
        }
        self.confirmations += 1;
        self.confirmed_at.insert(*node, self.confirmations);
        if self.unconfirmed.remove(node).is_some() {
            (self.changes, self.running_changes, self.rollout_changes) =
                (self.changes + 1, self.running_changes + 1, self.rollout_changes + 1);
        }
    }

    /// Returns `true` if a report is of an earlier epoch than an unconfirmed node has begun.
    fn is_of_earlier_epoch(&self, node: &NodeId, head: Head) -> bool {
        self.unconfirmed.get(node).is_some_and(|(epoch, _)| head.epoch < *epoch)
    }

    /// Returns `true` if a node has reported something since it came up, or confirmed what it reported before. Names
    /// may follow an unconfirmed report for a moment; a task must not be ended because of one.
    pub fn is_confirmed(&self, node: &NodeId) -> bool {
        !self.unconfirmed.contains_key(node)
    }

    /// Returns `true` if a node has confirmed its report itself, since it came up and after so many confirmations of
    /// all nodes. That is more than [`Self::is_confirmed`], for which what others pass on is enough, whatever they
    /// lack.
    pub fn has_confirmed_since(&self, node: &NodeId, after: u64) -> bool {
        self.confirmed_at.get(node).is_some_and(|word| *word > after)
    }

    /// Returns how many confirmations there have been: see [`Self::has_confirmed_since`].
    pub fn confirmations(&self) -> u64 {
        self.confirmations
    }

    /// Returns every report, in order of node.
    pub fn iter(&self) -> impl Iterator<Item = (&NodeId, &NodeReport)> {
        self.nodes.iter()
    }

    /// Returns a number that grows with each change.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// Returns a number that grows whenever a task of any node comes to run or runs no longer, or a report is
    /// confirmed.
    pub fn running_changes(&self) -> u64 {
        self.running_changes
    }

    /// Returns a number that grows whenever a rollout may have come further, or failed, by what a node reports.
    pub fn rollout_changes(&self) -> u64 {
        self.rollout_changes
    }

    /// Returns the services of which other tasks run, or are pinned, than when this was asked last.
    pub fn take_touched(&mut self) -> Touched {
        core::mem::take(&mut self.touched)
    }

    /// Returns which slots of a service failed in one direction of a rollout, as each node says, up or not.
    pub fn failures(
        &self,
        service: &ServiceId,
        direction: RolloutDirection,
    ) -> impl Iterator<Item = (&NodeId, &Failures)> {
        let of = (*service, direction);
        self.nodes.iter().filter_map(move |(node, report)| Some((node, report.failures.get(&of)?)))
    }

    /// Returns the nodes that have reported tasks that run, in order, with those that run now. A node that was down
    /// and has started again runs nothing until it says so; after a restart that nobody missed its tasks run on.
    pub fn running(&self) -> impl Iterator<Item = (&NodeId, &[Running])> {
        let may_be_dead = |node: &NodeId| {
            let was_down = self.unconfirmed.get(node).is_some_and(|(_, was_down)| *was_down);
            was_down && self.nodes.get(node).is_some_and(|report| self.is_of_earlier_epoch(node, report.head()))
        };
        let running = self.running.iter().filter(move |(node, _)| !may_be_dead(node));
        running.map(|(node, tasks)| (node, tasks.as_slice()))
    }

    /// Returns the state of each report here of the nodes from `first` to `last`, in order; this node's only once it
    /// has begun.
    pub fn within(&self, first: NodeId, last: NodeId) -> impl Iterator<Item = (NodeId, Head)> {
        let told = self.nodes.range(first..=last).filter(|(node, _)| self.begun || **node != self.own);
        let both = told.merge_join_by(self.coming.range(first..=last), |(one, _), (other, _)| one.cmp(other));
        both.map(|known| {
            let (node, report) = known.into_right();
            (*node, report.head())
        })
    }

    /// Begins to send this node's report to others: it replaces those of earlier epochs.
    pub fn begin(&mut self) {
        if !self.begun {
            self.own().touch();
            self.begun = true;
            self.changes += 1;
        }
    }

    /// Adds or replaces one task of this node. Does nothing if it has as many as it may have, or if the task had come
    /// further before: it only moves forward, and others take the last change for the truth.
    pub fn report_task(&mut self, mut report: TaskReport) {
        let own = self.own();
        if own.tasks.get(&report.id).is_some_and(|before| before.state > report.state) {
            return;
        }
        if own.tasks.len() >= TASKS_PER_NODE_MAX && !own.tasks.contains_key(&report.id) {
            return;
        }
        cut(&mut report.error, ERROR_BYTES_MAX);
        let effect = own.put(&Item::task(0, report));
        self.count_change(self.own, effect);
    }

    /// Withdraws one task of this node.
    pub fn retract_task(&mut self, id: &TaskId) {
        if let Some(effect) = self.own().withdraw(&ItemKey::Task(*id)) {
            self.count_change(self.own, effect);
        }
    }

    /// Reports which slots failed here in one direction of a rollout; `None` withdraws the report.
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

    /// Replaces this node's images.
    pub fn report_images(&mut self, images: &BTreeSet<String>) {
        self.changes += u64::from(self.own().put_images(images));
    }

    /// Renumbers this node's report if a peer claims to have more of it than there is: this node's disk was set back,
    /// or the peer is broken. Returns `true` if it did.
    pub fn advance_past(&mut self, theirs: Head) -> bool {
        let own = self.own();
        let beyond = theirs > own.head() && theirs.epoch.saturating_sub(own.head().epoch) <= CLAIM_JUMP_MAX;
        if beyond {
            own.renew(theirs);
            self.changes += 1;
        }
        beyond
    }

    /// Returns the state of one report here.
    pub fn head(&self, node: &NodeId) -> Head {
        let report = self.coming.get(node).or_else(|| self.nodes.get(node));
        report.map(NodeReport::head).unwrap_or_default()
    }

    /// Returns what somebody with `theirs` lacks of a report, in at most `bytes` bytes (at least one item).
    pub fn range(&self, node: &NodeId, theirs: Head, bytes: usize) -> Option<ReportRange> {
        let told = self.begun || *node != self.own;
        self.nodes.get(node).filter(|_| told)?.range(*node, theirs, bytes)
    }

    /// Takes in a range of another node's report.
    pub fn follow(&mut self, range: &ReportRange) -> Followed {
        let (node, upto) = (range.node, range.upto);
        if node == self.own {
            return Followed::Known;
        }
        let present = self.nodes.get(&node).map(NodeReport::head);
        if present.is_none() && self.nodes.len() + self.coming.len() >= 2 * NODES_MAX {
            return Followed::Refused("more nodes report than a shoal may have");
        }
        if upto.epoch.saturating_sub(present.unwrap_or_default().epoch) > CLAIM_JUMP_MAX {
            return Followed::Refused("a report jumps too far");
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
        if followed == Followed::New && !self.coming.contains_key(&node) && !self.is_of_earlier_epoch(&node, upto) {
            self.running_changes += u64::from(self.unconfirmed.remove(&node).is_some());
        }
        followed
    }

    /// Takes in a range of a newer edition than the one that counts; it replaces that once it is complete.
    fn follow_edition(&mut self, range: &ReportRange) -> Followed {
        let (node, upto) = (range.node, range.upto);
        let fresh = match self.coming.get(&node).map(NodeReport::head) {
            Some(coming) if upto.same_edition(&coming) => false,
            Some(coming) if upto < coming => return Followed::Known,
            Some(_) | None if range.after > 0 => return Followed::Gap,
            Some(_) | None => true,
        };
        let mut report = if fresh { NodeReport::new(upto) } else { self.coming[&node].clone() };
        let (followed, _) = report.follow(range);
        if followed != Followed::New {
            return followed;
        }
        let mut effect = Effect::default();
        if range.complete {
            self.coming.remove(&node);
            let services: BTreeSet<ServiceId> = report.services().collect();
            let blocks = report.blocked().next().is_some();
            let before = self.nodes.insert(node, report);
            effect = Effect::whole(before.iter().flat_map(NodeReport::services).chain(services).collect());
            effect.services.blocked = blocks || before.iter().flat_map(NodeReport::blocked).next().is_some();
        } else {
            self.coming.insert(node, report);
        }
        self.count_change(node, effect);
        followed
    }

    /// Counts a change of a node's report.
    fn count_change(&mut self, node: NodeId, effect: Effect) {
        self.changes += 1;
        self.rollout_changes += u64::from(effect.proves);
        let answers = !effect.services.answers.is_empty();
        self.touched.add(effect.services);
        if answers {
            self.running_changes += 1;
            self.running.insert(node, self.nodes.get(&node).into_iter().flat_map(NodeReport::running).collect());
        }
    }

    fn own(&mut self) -> &mut NodeReport {
        self.touch(self.own);
        self.nodes.get_mut(&self.own).expect("this node's report is made with the plane and never removed")
    }
}

/// Cuts a text to at most `bytes` bytes, between two characters.
fn cut(text: &mut String, bytes: usize) {
    text.truncate(text.floor_char_boundary(bytes));
}
