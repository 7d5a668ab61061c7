//! One node's report: what it runs and has, and which change made each part what it is.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use core::ops::RangeInclusive;

use itertools::Itertools;
use litemap::LiteMap;

use super::attempts::{Attempts, AttemptsKey};
use super::condition::NodeCondition;
use super::effect::{Effect, Proof, Touched, proof};
use super::item::{Failures, Item, ItemBody, ItemKey, Read};
use super::task::{PinnedTask, TaskReport, pinned_task, running};
use super::usage::Usage;
use super::{Followed, Head, ReportRange, Running};
use crate::id::{NodeId, RolloutDirection, ServiceId, TaskId};
use crate::limits::{
    ATTEMPTS_PER_NODE_MAX, CLAIM_JUMP_MAX, IMAGE_BYTES_MAX, IMAGES_PER_NODE_MAX, ITEMS_PER_NODE_MAX, TASKS_PER_NODE_MAX,
};
use crate::wire::{self, extension};

/// What one node says of itself. Every node keeps that of all others, most of them short: so its maps are sorted
/// lists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeReport {
    /// Its tasks, finished ones that it still remembers included.
    pub tasks: LiteMap<TaskId, TaskReport>,
    /// The images that it can run, as [`crate::Input::Images`] names them.
    pub images: BTreeSet<String>,
    /// The slots that failed in rollouts.
    pub failures: LiteMap<(ServiceId, RolloutDirection), Failures>,
    /// What came of the tasks in the slots that it has, or had.
    pub attempts: LiteMap<AttemptsKey, Attempts>,
    /// What its tasks use, as it reported last.
    pub usage: BTreeMap<TaskId, Usage>,
    /// What is wrong with its host.
    pub conditions: Vec<NodeCondition>,
    /// Items of kinds that this code does not know.
    others: BTreeMap<(u16, Vec<u8>), Vec<u8>>,
    /// The values of items of which this code does not understand all, as they came.
    unread: BTreeMap<ItemKey, Vec<u8>>,
    /// Its tasks by service and slot.
    places: LiteMap<(ServiceId, u32, TaskId), ()>,
    /// Those of its tasks whose slots are pinned here.
    pinned: Vec<PinnedTask>,
    head: Head,
    /// The last change of each item, withdrawn ones included, and the items by it.
    seqs: LiteMap<ItemKey, u64>,
    order: LiteMap<u64, ItemKey>,
}

impl NodeReport {
    /// Makes an empty report.
    pub(super) fn new(head: Head) -> Self {
        Self {
            tasks: LiteMap::new(),
            images: BTreeSet::new(),
            failures: LiteMap::new(),
            attempts: LiteMap::new(),
            usage: BTreeMap::new(),
            conditions: Vec::new(),
            others: BTreeMap::new(),
            unread: BTreeMap::new(),
            places: LiteMap::new(),
            pinned: Vec::new(),
            head: Head { seq: 0, ..head },
            seqs: LiteMap::new(),
            order: LiteMap::new(),
        }
    }

    /// Returns the epoch and edition of the report, and the number of its last change.
    pub fn head(&self) -> Head {
        self.head
    }

    /// Makes a change that says nothing.
    pub(super) fn touch(&mut self) {
        self.head.seq += 1;
    }

    /// Adds or replaces an item of this node's own report.
    pub(super) fn put(&mut self, item: &Item) -> Effect {
        self.touch();
        let effect = self.set(self.head.seq, item.read().expect("an item of one's own decodes"));
        self.forget();
        effect
    }

    /// Withdraws an item of this node's own report; none if it was not there.
    pub(super) fn withdraw(&mut self, key: &ItemKey) -> Option<Effect> {
        if !self.holds(key) {
            return None;
        }
        self.touch();
        let effect = self.set(self.head.seq, Read { key: key.clone(), body: ItemBody::Withdrawn, bytes: None });
        self.forget();
        Some(effect)
    }

    /// Replaces the images of this node's own report. Returns `true` if they changed.
    pub(super) fn put_images(&mut self, images: &BTreeSet<String>) -> bool {
        let bounded = images.iter().filter(|image| image.len() <= IMAGE_BYTES_MAX);
        let wanted: BTreeSet<String> = bounded.take(IMAGES_PER_NODE_MAX).cloned().collect();
        let gone: Vec<String> = self.images.difference(&wanted).cloned().collect();
        let new: Vec<String> = wanted.difference(&self.images).cloned().collect();
        for image in &gone {
            self.withdraw(&ItemKey::Image(image.clone()));
        }
        for image in &new {
            self.put(&Item::make(0, &ItemKey::Image(image.clone()), Some(Vec::new())));
        }
        !gone.is_empty() || !new.is_empty()
    }

    /// Renumbers this node's own report, as an edition that replaces every one before and the one at `beyond`.
    pub(super) fn renew(&mut self, beyond: Head) {
        let last = self.head.max(beyond);
        let head = match last.edition.checked_add(1) {
            Some(edition) => Head { edition, seq: 0, ..last },
            None => Head { epoch: last.epoch.saturating_add(1), edition: 0, seq: 0 },
        };
        let keys: Vec<ItemKey> = self.order.values().filter(|key| self.holds(key)).cloned().collect();
        (self.seqs, self.order) = (LiteMap::new(), LiteMap::new());
        self.head = head;
        for key in keys {
            self.touch();
            self.seqs.insert(key.clone(), self.head.seq);
            self.order.insert(self.head.seq, key);
        }
        self.touch();
    }

    /// Begins a new edition without the withdrawn items if there are too many of them to remember.
    fn forget(&mut self) {
        if self.order.len() > ITEMS_PER_NODE_MAX {
            self.renew(self.head);
        }
    }

    /// Returns what somebody with `theirs` lacks (see [`super::Reports::range`]).
    pub(super) fn range(&self, node: NodeId, theirs: Head, bytes: usize) -> Option<ReportRange> {
        if theirs >= self.head {
            return None;
        }
        let after = if theirs.same_edition(&self.head) { theirs.seq } else { 0 };
        let mut range =
            ReportRange { node, after, upto: self.head, items: Vec::new(), complete: true, signature: Vec::new() };
        let mut used = 0;
        for (seq, key) in beginning_at(&self.order, &(after + 1)) {
            let item = Item::make(*seq, key, self.value(key));
            used += item.weight();
            if used > bytes && !range.items.is_empty() {
                range.upto.seq = seq - 1;
                range.complete = false;
                return Some(range);
            }
            range.items.push(item);
        }
        Some(range)
    }

    /// Takes in a range of this edition from its node or a relay.
    pub(super) fn follow(&mut self, range: &ReportRange) -> (Followed, Effect) {
        let none = Effect::default();
        debug_assert!(range.upto.same_edition(&self.head), "the plane picks the edition");
        if range.upto <= self.head {
            return (Followed::Known, none);
        }
        if range.after > self.head.seq {
            return (Followed::Gap, none);
        }
        if range.upto.seq - self.head.seq > CLAIM_JUMP_MAX {
            return (Followed::Refused("a report jumps too far"), none);
        }
        let items = match check(range) {
            Ok(items) => items,
            Err(reason) => return (Followed::Refused(reason), none),
        };
        if self.order.len() + items.len() > 2 * ITEMS_PER_NODE_MAX {
            return (Followed::Refused("a report has too many items"), none);
        }
        let mut effect = Effect::default();
        for (seq, item) in items {
            if seq > self.head.seq && self.has_room(&item) {
                effect.add(self.set(seq, item));
            }
        }
        self.head = range.upto;
        (Followed::New, effect)
    }

    /// Returns `true` if an item that is not withdrawn is here.
    fn holds(&self, key: &ItemKey) -> bool {
        self.unread.contains_key(key) || self.understands(key)
    }

    fn understands(&self, key: &ItemKey) -> bool {
        match key {
            ItemKey::Task(id) => self.tasks.contains_key(id),
            ItemKey::Image(image) => self.images.contains(image),
            ItemKey::Failures(service, direction) => self.failures.contains_key(&(*service, *direction)),
            ItemKey::Attempts(key) => self.attempts.contains_key(key),
            ItemKey::Usage => !self.usage.is_empty(),
            ItemKey::Conditions => !self.conditions.is_empty(),
            ItemKey::Other(kind, key) => self.others.contains_key(&(*kind, key.clone())),
        }
    }

    fn has_room(&self, Read { key, body, bytes }: &Read) -> bool {
        if bytes.is_some() && !self.unread.contains_key(key) && self.unread.len() >= IMAGES_PER_NODE_MAX {
            return false;
        }
        self.understands(key)
            || match body {
                ItemBody::Task(_) => self.tasks.len() < TASKS_PER_NODE_MAX,
                ItemBody::Image => self.images.len() < IMAGES_PER_NODE_MAX,
                ItemBody::Failures(_) => self.failures.len() < IMAGES_PER_NODE_MAX,
                ItemBody::Attempts(_) => self.attempts.len() < ATTEMPTS_PER_NODE_MAX,
                ItemBody::Other(_) => self.others.len() < IMAGES_PER_NODE_MAX,
                ItemBody::Usage(_) | ItemBody::Conditions(_) | ItemBody::Withdrawn => true,
            }
    }

    /// Returns the encoded value of an item; none if it was withdrawn.
    fn value(&self, key: &ItemKey) -> Option<Vec<u8>> {
        if let Some(bytes) = self.unread.get(key) {
            return Some(bytes.clone());
        }
        match key {
            ItemKey::Task(id) => self.tasks.get(id).map(extension::encode),
            ItemKey::Image(image) => self.images.contains(image).then(Vec::new),
            ItemKey::Failures(service, direction) => self.failures.get(&(*service, *direction)).map(extension::encode),
            ItemKey::Attempts(key) => self.attempts.get(key).map(extension::encode),
            ItemKey::Usage => (!self.usage.is_empty()).then(|| wire::encode(&self.usage)),
            ItemKey::Conditions => (!self.conditions.is_empty()).then(|| wire::encode(&self.conditions)),
            ItemKey::Other(kind, key) => self.others.get(&(*kind, key.clone())).cloned(),
        }
    }

    /// Puts an item at its place, and returns what has to be looked at again.
    fn set(&mut self, seq: u64, Read { key, body, bytes }: Read) -> Effect {
        match bytes {
            Some(bytes) => drop(self.unread.insert(key.clone(), bytes)),
            None => drop(self.unread.remove(&key)),
        }
        let before = (self.answer(&key), self.proof(&key), self.pinned_by(&key));
        match (&key, body) {
            (ItemKey::Task(id), ItemBody::Task(report)) => {
                let place = (report.service, report.slot, *id);
                let before = self.tasks.insert(*id, report).map(|before| (before.service, before.slot, *id));
                before.filter(|before| *before != place).map(|before| self.places.remove(&before));
                self.places.insert(place, ());
            }
            (ItemKey::Task(id), ItemBody::Withdrawn) => {
                let before = self.tasks.remove(id);
                before.map(|before| self.places.remove(&(before.service, before.slot, *id)));
            }
            (ItemKey::Image(image), ItemBody::Image) => drop(self.images.insert(image.clone())),
            (ItemKey::Image(image), ItemBody::Withdrawn) => drop(self.images.remove(image)),
            (ItemKey::Failures(service, direction), ItemBody::Failures(failures)) => {
                self.failures.insert((*service, *direction), failures);
            }
            (ItemKey::Failures(service, direction), ItemBody::Withdrawn) => {
                drop(self.failures.remove(&(*service, *direction)))
            }
            (ItemKey::Attempts(key), ItemBody::Attempts(attempts)) => drop(self.attempts.insert(*key, attempts)),
            (ItemKey::Attempts(key), ItemBody::Withdrawn) => drop(self.attempts.remove(key)),
            (ItemKey::Usage, ItemBody::Usage(usage)) => self.usage = usage,
            (ItemKey::Usage, ItemBody::Withdrawn) => self.usage.clear(),
            (ItemKey::Conditions, ItemBody::Conditions(conditions)) => self.conditions = conditions,
            (ItemKey::Conditions, ItemBody::Withdrawn) => self.conditions.clear(),
            (ItemKey::Other(kind, name), ItemBody::Other(value)) => {
                self.others.insert((*kind, name.clone()), value);
            }
            (ItemKey::Other(kind, name), ItemBody::Withdrawn) => drop(self.others.remove(&(*kind, name.clone()))),
            (
                ItemKey::Task(_)
                | ItemKey::Image(_)
                | ItemKey::Failures(..)
                | ItemKey::Attempts(_)
                | ItemKey::Usage
                | ItemKey::Conditions
                | ItemKey::Other(..),
                _,
            ) => {
                debug_assert!(false, "a body is of its key's kind");
            }
        }
        let (answer, proves, pin) = (self.answer(&key), self.proof(&key) != before.1, self.pinned_by(&key));
        let (answers, pins) = (answer != before.0, pin != before.2);
        let answered = [before.0, answer].into_iter().flatten().map(|task| task.service).filter(|_| answers);
        let repinned = [before.2, pin].into_iter().flatten().map(|task| task.service).filter(|_| pins);
        let blocked = key == ItemKey::Conditions;
        let services = Touched { answers: answered.collect(), pinned: repinned.collect(), blocked };
        if pins {
            self.pinned = self.tasks.values().filter_map(pinned_task).collect();
        }
        if let Some(before) = self.seqs.insert(key.clone(), seq) {
            self.order.remove(&before);
        }
        self.order.insert(seq, key);
        Effect { proves, services }
    }

    /// Returns its tasks in these slots of a service.
    pub fn tasks_in(&self, service: ServiceId, slots: RangeInclusive<u32>) -> impl Iterator<Item = &TaskReport> {
        let places = beginning_at(&self.places, &(service, *slots.start(), TaskId([0; 16])));
        let inside = places.iter().take_while(move |((of, slot, _), ())| *of == service && slots.contains(slot));
        inside.filter_map(|((.., id), ())| self.tasks.get(id))
    }

    /// Returns what it knows of the tasks that were in these slots of a service.
    pub fn attempts_in(
        &self,
        service: ServiceId,
        slots: RangeInclusive<u32>,
    ) -> impl Iterator<Item = &(AttemptsKey, Attempts)> {
        let attempts = beginning_at(&self.attempts, &(service, *slots.start(), 0));
        attempts.iter().take_while(move |((of, slot, _), _)| *of == service && slots.contains(slot))
    }

    /// Returns whose tasks it has.
    pub(super) fn services(&self) -> impl Iterator<Item = ServiceId> {
        self.places.keys().map(|(service, ..)| *service).dedup()
    }

    /// Returns the services that it cannot start.
    pub(super) fn blocked(&self) -> impl Iterator<Item = ServiceId> {
        self.conditions.iter().flat_map(|condition| condition.blocks.iter().copied())
    }

    /// Returns its tasks that run.
    pub(super) fn running(&self) -> impl Iterator<Item = Running> {
        self.tasks.values().filter_map(running)
    }

    /// Returns its tasks whose slots are pinned here, as far as placement is concerned.
    pub fn pinned(&self) -> &[PinnedTask] {
        &self.pinned
    }

    /// Returns what a rollout can see in an item, its running apart.
    fn proof(&self, key: &ItemKey) -> Option<Proof> {
        match key {
            ItemKey::Task(id) => self.tasks.get(id).and_then(proof),
            ItemKey::Failures(service, direction) => {
                self.failures.get(&(*service, *direction)).map(|failures| Proof::Failed(failures.slots.len()))
            }
            ItemKey::Attempts(key) => self.attempts.get(key).filter(|attempts| attempts.is_over()).map(|_| Proof::Over),
            ItemKey::Image(_) | ItemKey::Usage | ItemKey::Conditions | ItemKey::Other(..) => None,
        }
    }

    /// Returns what names can say of an item.
    fn answer(&self, key: &ItemKey) -> Option<Running> {
        let ItemKey::Task(id) = key else { return None };
        self.tasks.get(id).and_then(running)
    }

    /// Returns what placement can see of an item.
    fn pinned_by(&self, key: &ItemKey) -> Option<PinnedTask> {
        let ItemKey::Task(id) = key else { return None };
        self.tasks.get(id).and_then(pinned_task)
    }
}

/// Returns all from a key on.
fn beginning_at<'a, K: Ord, V>(map: &'a LiteMap<K, V>, first: &K) -> &'a [(K, V)] {
    let at = map.find_index(first).unwrap_or_else(|next| next);
    &map.as_slice()[at..]
}

/// Reads the items of a range, which must ascend and lie in it.
fn check(range: &ReportRange) -> Result<Vec<(u64, Read)>, &'static str> {
    let mut last = range.after;
    let mut items = Vec::with_capacity(range.items.len());
    for item in &range.items {
        if item.seq <= last || item.seq > range.upto.seq {
            return Err("a report's items are out of order");
        }
        last = item.seq;
        items.push((item.seq, item.read()?));
    }
    Ok(items)
}
