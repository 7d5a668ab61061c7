//! The report of one node: its items, and the sequence number of each item's last change.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use core::net::IpAddr;
use core::ops::RangeInclusive;

use itertools::Itertools;
use litemap::LiteMap;

use super::attempts::{Attempts, AttemptsKey};
use super::condition::NodeCondition;
use super::containers::ContainerReport;
use super::effect::{Effect, RolloutSignal, Touched, rollout_signal};
use super::host_paths::PathStates;
use super::item::{DecodedItem, Failures, Item, ItemBody, ItemKey};
use super::listening::Listeners;
use super::plugins::PluginStates;
use super::recovery::{Snapshot, SnapshotKey};
use super::stability::Stability;
use super::standing::Failover;
use super::start_failures::{StartFailure, StartFailureKey};
use super::symptoms::Symptoms;
use super::task::{PinnedTask, TaskReport, pinned_task, running};
use super::usage::Usage;
use super::waits::Waits;
use super::{Followed, Head, ReportRange, Running};
use crate::id::{NodeId, RolloutDirection, ServiceId, TaskId};
use crate::limits::{
    ATTEMPTS_PER_NODE_MAX, CLAIM_JUMP_MAX, IMAGE_BYTES_MAX, IMAGES_PER_NODE_MAX, ITEMS_PER_NODE_MAX,
    LISTENING_TASKS_MAX, SNAPSHOTS_PER_NODE_MAX, START_FAILURES_PER_NODE_MAX, SYMPTOMS_PER_NODE_MAX,
    TASKS_PER_NODE_MAX,
};
use crate::wire::{self, extension};

/// The observed state of one node.
///
/// Every node stores the reports of all nodes and most reports are short, so the maps are sorted vectors.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeReport {
    /// The node's tasks, including the finished tasks that it still remembers.
    pub tasks: LiteMap<TaskId, TaskReport>,
    /// The images on the node, in the notation of [`crate::Input::Images`].
    pub images: BTreeSet<String>,
    /// The slots that have failed in rollouts.
    pub failures: LiteMap<(ServiceId, RolloutDirection), Failures>,
    /// The restart history of the slots that the node runs or used to run.
    pub attempts: LiteMap<AttemptsKey, Attempts>,
    pub usage: BTreeMap<TaskId, Usage>,
    pub conditions: Vec<NodeCondition>,
    /// The ports on which the node's tasks listen.
    pub listening: LiteMap<TaskId, Listeners>,
    /// The addresses of the node's host, or `None` if its release does not report them.
    pub host_addresses: Option<Vec<IpAddr>>,
    /// The volume plugins on the node's host.
    pub plugins: PluginStates,
    /// The services whose slots have changed anonymous volumes on the node.
    pub anonymous_data: BTreeSet<ServiceId>,
    /// The revisions that the node cannot start.
    pub start_failures: LiteMap<StartFailureKey, StartFailure>,
    /// `None` until the node has been active and connected for the rebalance delay.
    pub stability: Option<Stability>,
    /// `None` while the node has a majority and starts all its slots.
    pub failover: Option<Failover>,
    /// The standalone containers on cluster networks, by host number.
    pub containers: LiteMap<u8, ContainerReport>,
    /// The tasks that the node had when the current recovery began.
    pub snapshots: LiteMap<SnapshotKey, Snapshot>,
    pub symptoms: Symptoms,
    pub waits: Waits,
    /// What the node has at the host paths that have no home.
    pub host_paths: PathStates,
    /// Items of kinds that this release does not know.
    others: BTreeMap<(u16, Vec<u8>), Vec<u8>>,
    /// The original values of items that this release understands only in part, kept for relaying.
    raw: BTreeMap<ItemKey, Vec<u8>>,
    /// An index of the tasks by service and slot.
    by_slot: LiteMap<(ServiceId, u32, TaskId), ()>,
    /// The tasks that pin their slots to this node.
    pinned: Vec<PinnedTask>,
    head: Head,
    /// The sequence number of each item's last change, including withdrawn items.
    seqs: LiteMap<ItemKey, u64>,
    /// The inverse of `seqs`.
    order: LiteMap<u64, ItemKey>,
}

impl NodeReport {
    pub(super) fn new(head: Head) -> Self {
        Self {
            tasks: LiteMap::new(),
            images: BTreeSet::new(),
            failures: LiteMap::new(),
            attempts: LiteMap::new(),
            usage: BTreeMap::new(),
            conditions: Vec::new(),
            listening: LiteMap::new(),
            host_addresses: None,
            plugins: PluginStates::new(),
            anonymous_data: BTreeSet::new(),
            start_failures: LiteMap::new(),
            stability: None,
            failover: None,
            containers: LiteMap::new(),
            snapshots: LiteMap::new(),
            symptoms: Symptoms::new(),
            waits: Waits::new(),
            host_paths: PathStates::new(),
            others: BTreeMap::new(),
            raw: BTreeMap::new(),
            by_slot: LiteMap::new(),
            pinned: Vec::new(),
            head: Head { seq: 0, ..head },
            seqs: LiteMap::new(),
            order: LiteMap::new(),
        }
    }

    pub fn head(&self) -> Head {
        self.head
    }

    /// Advances the sequence number without changing an item.
    pub(super) fn touch(&mut self) {
        self.head.seq += 1;
    }

    /// Adds or replaces an item in this node's own report.
    pub(super) fn put(&mut self, item: &Item) -> Effect {
        self.touch();
        let effect = self.set(self.head.seq, item.read().expect("an item that this node encoded is valid"));
        self.compact();
        effect
    }

    /// Withdraws an item from this node's own report. Returns `None` if the item was not there.
    pub(super) fn withdraw(&mut self, key: &ItemKey) -> Option<Effect> {
        if !self.holds(key) {
            return None;
        }

        self.touch();
        let effect = self.set(self.head.seq, DecodedItem { key: key.clone(), body: ItemBody::Withdrawn, raw: None });
        self.compact();
        Some(effect)
    }

    /// Replaces the images in this node's own report. Returns `true` if they have changed.
    pub(super) fn put_images(&mut self, images: &BTreeSet<String>) -> bool {
        let valid = images.iter().filter(|image| image.len() <= IMAGE_BYTES_MAX);
        let wanted: BTreeSet<String> = valid.take(IMAGES_PER_NODE_MAX).cloned().collect();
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

    /// Renumbers this node's own report as a new edition that is later than both the current head and `beyond`.
    pub(super) fn renew(&mut self, beyond: Head) {
        let last = self.head.max(beyond);
        let head = match last.edition.checked_add(1) {
            Some(edition) => Head { edition, seq: 0, ..last },
            None => Head { epoch: last.epoch.saturating_add(1), edition: 0, seq: 0 },
        };
        let keys: Vec<ItemKey> = self.order.values().filter(|key| self.holds(key)).cloned().collect();

        self.seqs = LiteMap::new();
        self.order = LiteMap::new();
        self.head = head;
        for key in keys {
            self.touch();
            self.seqs.insert(key.clone(), self.head.seq);
            self.order.insert(self.head.seq, key);
        }
        self.touch();
    }

    /// Starts a new edition without the withdrawn items if the report has too many items.
    fn compact(&mut self) {
        if self.order.len() > ITEMS_PER_NODE_MAX {
            self.renew(self.head);
        }
    }

    /// Returns the changes after `theirs`. See [`super::Reports::range`].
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

    /// Returns the items that were changed or withdrawn after this sequence number of the current edition.
    pub(crate) fn changed_after(&self, seq: u64) -> impl Iterator<Item = &ItemKey> {
        let newest_first = self.order.as_slice().iter().rev();
        newest_first.take_while(move |(changed, _)| *changed > seq).map(|(_, key)| key)
    }

    /// Applies a range of this edition.
    pub(super) fn follow(&mut self, range: &ReportRange) -> (Followed, Effect) {
        let none = Effect::default();
        debug_assert!(range.upto.same_edition(&self.head), "the caller must select the matching edition");
        if range.upto <= self.head {
            return (Followed::Known, none);
        }
        if range.after > self.head.seq {
            return (Followed::Gap, none);
        }
        if range.upto.seq - self.head.seq > CLAIM_JUMP_MAX {
            return (Followed::Refused("the report skips too many changes"), none);
        }

        let items = match decode_items(range) {
            Ok(items) => items,
            Err(reason) => return (Followed::Refused(reason), none),
        };
        if self.order.len() + items.len() > 2 * ITEMS_PER_NODE_MAX {
            return (Followed::Refused("the report has too many items"), none);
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

    /// Returns `true` if the report has this item and it is not withdrawn.
    fn holds(&self, key: &ItemKey) -> bool {
        self.raw.contains_key(key) || self.understands(key)
    }

    fn understands(&self, key: &ItemKey) -> bool {
        match key {
            ItemKey::Task(id) => self.tasks.contains_key(id),
            ItemKey::Image(image) => self.images.contains(image),
            ItemKey::Failures(service, direction) => self.failures.contains_key(&(*service, *direction)),
            ItemKey::Attempts(key) => self.attempts.contains_key(key),
            ItemKey::Usage => !self.usage.is_empty(),
            ItemKey::Conditions => !self.conditions.is_empty(),
            ItemKey::Listeners(id) => self.listening.contains_key(id),
            ItemKey::HostAddresses => self.host_addresses.is_some(),
            ItemKey::Plugins => !self.plugins.is_empty(),
            ItemKey::AnonymousData => !self.anonymous_data.is_empty(),
            ItemKey::StartFailure(key) => self.start_failures.contains_key(key),
            ItemKey::Stability => self.stability.is_some(),
            ItemKey::Failover => self.failover.is_some(),
            ItemKey::Container(host) => self.containers.contains_key(host),
            ItemKey::Snapshot(key) => self.snapshots.contains_key(key),
            ItemKey::Symptom(symptom) => self.symptoms.contains_key(symptom),
            ItemKey::Waits => !self.waits.is_empty(),
            ItemKey::HostPaths => !self.host_paths.is_empty(),
            ItemKey::Other(kind, key) => self.others.contains_key(&(*kind, key.clone())),
        }
    }

    fn has_room(&self, item: &DecodedItem) -> bool {
        let DecodedItem { key, body, raw } = item;
        if raw.is_some() && !self.raw.contains_key(key) && self.raw.len() >= IMAGES_PER_NODE_MAX {
            return false;
        }

        self.understands(key)
            || match body {
                ItemBody::Task(_) => self.tasks.len() < TASKS_PER_NODE_MAX,
                ItemBody::Image => self.images.len() < IMAGES_PER_NODE_MAX,
                ItemBody::Failures(_) => self.failures.len() < IMAGES_PER_NODE_MAX,
                ItemBody::Attempts(_) => self.attempts.len() < ATTEMPTS_PER_NODE_MAX,
                ItemBody::Other(_) => self.others.len() < IMAGES_PER_NODE_MAX,
                ItemBody::Listeners(_) => self.listening.len() < LISTENING_TASKS_MAX,
                ItemBody::StartFailure(_) => self.start_failures.len() < START_FAILURES_PER_NODE_MAX,
                ItemBody::Snapshot(_) => self.snapshots.len() < SNAPSHOTS_PER_NODE_MAX,
                ItemBody::Symptom(_) => self.symptoms.len() < SYMPTOMS_PER_NODE_MAX,
                ItemBody::Usage(_)
                | ItemBody::Conditions(_)
                | ItemBody::HostAddresses(_)
                | ItemBody::Plugins(_)
                | ItemBody::AnonymousData(_)
                | ItemBody::Stability(_)
                | ItemBody::Failover(_)
                | ItemBody::Container(_)
                | ItemBody::Waits(_)
                | ItemBody::HostPaths(_)
                | ItemBody::Withdrawn => true,
            }
    }

    /// Returns the encoded value of an item, or `None` if it was withdrawn.
    fn value(&self, key: &ItemKey) -> Option<Vec<u8>> {
        if let Some(bytes) = self.raw.get(key) {
            return Some(bytes.clone());
        }

        match key {
            ItemKey::Task(id) => self.tasks.get(id).map(extension::encode),
            ItemKey::Image(image) => self.images.contains(image).then(Vec::new),
            ItemKey::Failures(service, direction) => self.failures.get(&(*service, *direction)).map(extension::encode),
            ItemKey::Attempts(key) => self.attempts.get(key).map(extension::encode),
            ItemKey::Usage => (!self.usage.is_empty()).then(|| wire::encode(&self.usage)),
            ItemKey::Conditions => (!self.conditions.is_empty()).then(|| wire::encode(&self.conditions)),
            ItemKey::Listeners(id) => self.listening.get(id).map(wire::encode),
            ItemKey::HostAddresses => self.host_addresses.as_ref().map(wire::encode),
            ItemKey::Plugins => (!self.plugins.is_empty()).then(|| wire::encode(&self.plugins)),
            ItemKey::AnonymousData => (!self.anonymous_data.is_empty()).then(|| wire::encode(&self.anonymous_data)),
            ItemKey::StartFailure(key) => self.start_failures.get(key).map(extension::encode),
            ItemKey::Stability => self.stability.as_ref().map(wire::encode),
            ItemKey::Failover => self.failover.as_ref().map(extension::encode),
            ItemKey::Container(host) => self.containers.get(host).map(extension::encode),
            ItemKey::Snapshot(key) => self.snapshots.get(key).map(extension::encode),
            ItemKey::Symptom(symptom) => self.symptoms.get(symptom).map(wire::encode),
            ItemKey::Waits => (!self.waits.is_empty()).then(|| wire::encode(&self.waits)),
            ItemKey::HostPaths => (!self.host_paths.is_empty()).then(|| wire::encode(&self.host_paths)),
            ItemKey::Other(kind, key) => self.others.get(&(*kind, key.clone())).cloned(),
        }
    }

    /// Stores an item under a sequence number and returns the effect of the change.
    fn set(&mut self, seq: u64, item: DecodedItem) -> Effect {
        let DecodedItem { key, body, raw } = item;
        if let Some(raw) = raw {
            self.raw.insert(key.clone(), raw);
        } else {
            self.raw.remove(&key);
        }

        let running_before = self.running_task(&key);
        let pinned_before = self.pinned_by(&key);
        let signal_before = self.rollout_signal(&key);
        self.store(&key, body);
        let running_after = self.running_task(&key);
        let pinned_after = self.pinned_by(&key);
        let affects_rollout = self.rollout_signal(&key) != signal_before;

        let mut services = Touched {
            blocked: matches!(
                key,
                ItemKey::Conditions
                    | ItemKey::Plugins
                    | ItemKey::AnonymousData
                    | ItemKey::HostPaths
                    | ItemKey::StartFailure(_)
                    | ItemKey::Stability
                    | ItemKey::Snapshot(_)
            ),
            ..Touched::default()
        };
        if running_after != running_before {
            services.answers = [running_before, running_after].into_iter().flatten().map(|task| task.service).collect();
        }
        if pinned_after != pinned_before {
            services.pinned = [pinned_before, pinned_after].into_iter().flatten().map(|task| task.service).collect();
            self.pinned = self.tasks.values().filter_map(pinned_task).collect();
        }
        if let ItemKey::Attempts((service, ..)) = key {
            services.pinned.insert(service);
        }

        if let Some(previous) = self.seqs.insert(key.clone(), seq) {
            self.order.remove(&previous);
        }
        self.order.insert(seq, key);
        Effect { affects_rollout, services }
    }

    /// Writes an item's value to the field for its kind.
    fn store(&mut self, key: &ItemKey, body: ItemBody) {
        match (key, body) {
            (ItemKey::Task(id), ItemBody::Task(report)) => {
                let slot = (report.service, report.slot, *id);
                let previous = self.tasks.insert(*id, report).map(|previous| (previous.service, previous.slot, *id));
                if let Some(previous) = previous.filter(|previous| *previous != slot) {
                    self.by_slot.remove(&previous);
                }
                self.by_slot.insert(slot, ());
            }
            (ItemKey::Task(id), ItemBody::Withdrawn) => {
                if let Some(previous) = self.tasks.remove(id) {
                    self.by_slot.remove(&(previous.service, previous.slot, *id));
                }
            }
            (ItemKey::Image(image), ItemBody::Image) => {
                self.images.insert(image.clone());
            }
            (ItemKey::Image(image), ItemBody::Withdrawn) => {
                self.images.remove(image);
            }
            (ItemKey::Failures(service, direction), ItemBody::Failures(failures)) => {
                self.failures.insert((*service, *direction), failures);
            }
            (ItemKey::Failures(service, direction), ItemBody::Withdrawn) => {
                self.failures.remove(&(*service, *direction));
            }
            (ItemKey::Attempts(key), ItemBody::Attempts(attempts)) => {
                self.attempts.insert(*key, attempts);
            }
            (ItemKey::Attempts(key), ItemBody::Withdrawn) => {
                self.attempts.remove(key);
            }
            (ItemKey::Usage, ItemBody::Usage(usage)) => self.usage = usage,
            (ItemKey::Usage, ItemBody::Withdrawn) => self.usage.clear(),
            (ItemKey::Conditions, ItemBody::Conditions(conditions)) => self.conditions = conditions,
            (ItemKey::Conditions, ItemBody::Withdrawn) => self.conditions.clear(),
            (ItemKey::Listeners(id), ItemBody::Listeners(listeners)) => {
                self.listening.insert(*id, listeners);
            }
            (ItemKey::Listeners(id), ItemBody::Withdrawn) => {
                self.listening.remove(id);
            }
            (ItemKey::HostAddresses, ItemBody::HostAddresses(addresses)) => self.host_addresses = Some(addresses),
            (ItemKey::HostAddresses, ItemBody::Withdrawn) => self.host_addresses = None,
            (ItemKey::Plugins, ItemBody::Plugins(plugins)) => self.plugins = plugins,
            (ItemKey::AnonymousData, ItemBody::AnonymousData(services)) => self.anonymous_data = services,
            (ItemKey::Plugins, ItemBody::Withdrawn) => self.plugins.clear(),
            (ItemKey::AnonymousData, ItemBody::Withdrawn) => self.anonymous_data.clear(),
            (ItemKey::StartFailure(key), ItemBody::StartFailure(failure)) => {
                self.start_failures.insert(*key, failure);
            }
            (ItemKey::StartFailure(key), ItemBody::Withdrawn) => {
                self.start_failures.remove(key);
            }
            (ItemKey::Stability, ItemBody::Stability(stability)) => self.stability = Some(stability),
            (ItemKey::Stability, ItemBody::Withdrawn) => self.stability = None,
            (ItemKey::Failover, ItemBody::Failover(failover)) => self.failover = Some(failover),
            (ItemKey::Failover, ItemBody::Withdrawn) => self.failover = None,
            (ItemKey::Snapshot(key), ItemBody::Snapshot(snapshot)) => {
                self.snapshots.insert(*key, snapshot);
            }
            (ItemKey::Snapshot(key), ItemBody::Withdrawn) => {
                self.snapshots.remove(key);
            }
            (ItemKey::Container(host), ItemBody::Container(container)) => {
                self.containers.insert(*host, container);
            }
            (ItemKey::Container(host), ItemBody::Withdrawn) => {
                self.containers.remove(host);
            }
            (ItemKey::Symptom(symptom), ItemBody::Symptom(text)) => {
                self.symptoms.insert(symptom.as_ref().clone(), text);
            }
            (ItemKey::Symptom(symptom), ItemBody::Withdrawn) => {
                self.symptoms.remove(symptom);
            }
            (ItemKey::Waits, ItemBody::Waits(waits)) => self.waits = waits,
            (ItemKey::Waits, ItemBody::Withdrawn) => self.waits.clear(),
            (ItemKey::HostPaths, ItemBody::HostPaths(states)) => self.host_paths = states,
            (ItemKey::HostPaths, ItemBody::Withdrawn) => self.host_paths.clear(),
            (ItemKey::Other(kind, name), ItemBody::Other(value)) => {
                self.others.insert((*kind, name.clone()), value);
            }
            (ItemKey::Other(kind, name), ItemBody::Withdrawn) => {
                self.others.remove(&(*kind, name.clone()));
            }
            _ => debug_assert!(false, "an item's body must match the kind of its key"),
        }
    }

    /// Returns the node's tasks in these slots of a service.
    pub fn tasks_in(&self, service: ServiceId, slots: RangeInclusive<u32>) -> impl Iterator<Item = &TaskReport> {
        let index = beginning_at(&self.by_slot, &(service, *slots.start(), TaskId([0; 16])));
        let inside = index.iter().take_while(move |((of, slot, _), ())| *of == service && slots.contains(slot));
        inside.filter_map(|((.., id), ())| self.tasks.get(id))
    }

    /// Returns the restart history that the node reports for these slots of a service.
    pub fn attempts_in(
        &self,
        service: ServiceId,
        slots: RangeInclusive<u32>,
    ) -> impl Iterator<Item = &(AttemptsKey, Attempts)> {
        let attempts = beginning_at(&self.attempts, &(service, *slots.start(), 0));
        attempts.iter().take_while(move |((of, slot, _), _)| *of == service && slots.contains(slot))
    }

    /// Returns the slots that have completed or have no attempts left in some revision.
    pub(crate) fn finished_slots(&self) -> impl Iterator<Item = (ServiceId, u32)> {
        let finished = self.attempts.iter().filter(|(_, attempts)| attempts.is_over());
        finished.map(|((service, slot, _), _)| (*service, *slot))
    }

    /// Returns the services of which the node has tasks or attempts. A service can appear twice.
    pub(super) fn services(&self) -> impl Iterator<Item = ServiceId> {
        let with_tasks = self.by_slot.keys().map(|(service, ..)| *service);
        with_tasks.chain(self.attempts.keys().map(|(service, ..)| *service)).dedup()
    }

    /// Returns the services that the node cannot start.
    pub(super) fn blocked(&self) -> impl Iterator<Item = ServiceId> {
        self.conditions.iter().flat_map(|condition| condition.blocks.iter().copied())
    }

    /// Returns `true` if the report affects which services the node may run.
    pub(super) fn restricts_placement(&self) -> bool {
        self.blocked().next().is_some()
            || !self.plugins.is_empty()
            || !self.anonymous_data.is_empty()
            || !self.host_paths.is_empty()
            || !self.start_failures.is_empty()
            || self.stability.is_some()
            || !self.snapshots.is_empty()
    }

    pub(super) fn running(&self) -> impl Iterator<Item = Running> {
        self.tasks.values().filter_map(running)
    }

    /// Returns the tasks that pin their slots to this node.
    pub fn pinned(&self) -> &[PinnedTask] {
        &self.pinned
    }

    fn rollout_signal(&self, key: &ItemKey) -> Option<RolloutSignal> {
        match key {
            ItemKey::Task(id) => self.tasks.get(id).and_then(rollout_signal),
            ItemKey::Failures(service, direction) => {
                self.failures.get(&(*service, *direction)).map(|failures| RolloutSignal::Failed(failures.slots.len()))
            }
            ItemKey::Attempts(key) => {
                self.attempts.get(key).filter(|attempts| attempts.is_over()).map(|_| RolloutSignal::Over)
            }
            ItemKey::StartFailure(key) => {
                self.start_failures.get(key).map(|failure| RolloutSignal::CannotStart(failure.cause, failure.restoring))
            }
            ItemKey::Image(_)
            | ItemKey::Usage
            | ItemKey::Conditions
            | ItemKey::Listeners(_)
            | ItemKey::HostAddresses
            | ItemKey::Plugins
            | ItemKey::AnonymousData
            | ItemKey::Stability
            | ItemKey::Failover
            | ItemKey::Container(_)
            | ItemKey::Snapshot(_)
            | ItemKey::Symptom(_)
            | ItemKey::Waits
            | ItemKey::HostPaths
            | ItemKey::Other(..) => None,
        }
    }

    /// Returns the part of an item that matters to DNS, if the item is a running task.
    fn running_task(&self, key: &ItemKey) -> Option<Running> {
        let ItemKey::Task(id) = key else { return None };
        self.tasks.get(id).and_then(running)
    }

    /// Returns the part of an item that matters to placement, if the item is a task that pins its slot.
    fn pinned_by(&self, key: &ItemKey) -> Option<PinnedTask> {
        let ItemKey::Task(id) = key else { return None };
        self.tasks.get(id).and_then(pinned_task)
    }
}

/// Returns the entries whose keys are at least `first`.
fn beginning_at<'a, K: Ord, V>(map: &'a LiteMap<K, V>, first: &K) -> &'a [(K, V)] {
    let at = map.find_index(first).unwrap_or_else(|next| next);
    &map.as_slice()[at..]
}

/// Decodes the items of a range. Their sequence numbers must be ascending and inside the range.
fn decode_items(range: &ReportRange) -> Result<Vec<(u64, DecodedItem)>, &'static str> {
    let mut last = range.after;
    let mut items = Vec::with_capacity(range.items.len());
    for item in &range.items {
        if item.seq <= last || item.seq > range.upto.seq {
            return Err("the report's items are out of order");
        }
        last = item.seq;
        items.push((item.seq, item.read()?));
    }
    Ok(items)
}
