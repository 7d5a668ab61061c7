//! Ensures that no slot of a fenced service runs on both sides of a partition.
//!
//! A node that loses the majority stops its fenced tasks. Before the majority starts a replacement, it waits longer
//! than that node needs to detect the partition. All times use this node's monotonic clock. See
//! `docs/internals/membership.md#fenced-services`.

use alloc::collections::{BTreeMap, BTreeSet};
use core::time::Duration;

use super::{Agent, Slot};
use crate::clock::{Instant, Now};
use crate::id::NodeId;
use crate::intent::Feature;
use crate::intent::model::service::Service;
use crate::limits::FENCE;
use crate::membership::member::{Member, MemberState};
use crate::mutation::{self, Mutation};
use crate::plan::StateRef;
use crate::reports::task::TaskReport;

/// How long a slot must be assigned here before it starts. Another node may have started it under an older plan, and
/// that node's report may still be in transit.
const SETTLE_DELAY: Duration = Duration::from_secs(3);
/// How long a slot must have been free before it starts here. When a partition heals, both sides may have confirmed
/// that the slot is free, and both believe that it is theirs until they have merged their member lists.
const FREE_DELAY: Duration = Duration::from_secs(1);
/// How long a restarted node keeps its fenced tasks without a majority, while it finds the other nodes.
const STARTUP_GRACE: Duration = Duration::from_secs(10);
/// How long a node keeps its fenced tasks after losing the majority, because another daemon may only be restarting.
const LOSS_GRACE: Duration = Duration::from_secs(3);
/// How often a node checks its fenced slots and tasks, even if nothing changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The state that a node keeps for fenced services.
#[derive(Clone, Debug, Default)]
pub(super) struct Fence {
    /// When this node first saw each member as not up. For members that were already away, that is this node's start.
    pub(super) away: BTreeMap<NodeId, Instant>,
    /// The membership change counter at which `away` was computed.
    membership_changes: u64,
    /// The fenced slots that are assigned here.
    assigned: BTreeMap<Slot, Hold>,
    /// The time of the first reconciliation.
    began: Option<Instant>,
    majority: bool,
    /// Whether this node has had the majority since it started.
    had_majority: bool,
    /// The end of the [`LOSS_GRACE`], if the node has just lost the majority.
    grace_ends: Option<Instant>,
    /// If slots were waiting in the last reconciliation, the confirmation number that other nodes must exceed.
    waits: Option<u64>,
    /// The fenced slots that have a live task on another node. Computed on demand.
    elsewhere: Option<BTreeSet<Slot>>,
}

/// The progress of a fenced slot that is assigned here.
#[derive(Clone, Copy, Debug)]
struct Hold {
    /// When the slot was assigned here.
    since: Instant,
    /// The confirmation counter at the time when all other conditions were met. Only later confirmations are accepted,
    /// because a side that splits off in the meantime sends none.
    asked: Option<u64>,
    /// Since when all other nodes have confirmed that the slot has no live task.
    free: Option<Instant>,
}

impl Fence {
    /// Returns when this node first saw that a member is not up.
    pub(super) fn away_since(&self, node: &NodeId) -> Option<Instant> {
        self.away.get(node).copied()
    }

    /// Returns `true` if this node must stop its fenced tasks.
    pub(super) fn is_lost(&self, now: Instant) -> bool {
        let is_starting = !self.had_majority && self.began.is_some_and(|began| now.since(began) < STARTUP_GRACE);
        let is_undecided = self.grace_ends.is_some_and(|end| now < end);
        !self.majority && !is_starting && !is_undecided && !mutation::on(Mutation::FenceIgnored)
    }

    /// Returns `true` if every absent member has had enough time to stop a task with this grace period.
    fn is_over(&self, now: Instant, cluster: StateRef<'_>, grace: Duration) -> bool {
        self.away.iter().all(|(node, since)| {
            let handed_over = |member: &Member| member.state == MemberState::Left && member.meta.leaving;
            // A node that left on purpose stops its tasks at once. A removed node may not know about its removal.
            let left = cluster.membership.members().get(node).is_some_and(handed_over);
            now.since(*since) >= if left { grace } else { FENCE + grace }
        })
    }

    /// Returns `true` if every other live member has confirmed its report after confirmation number `asked`, and none
    /// of them has a live task in the slot.
    fn is_free(&mut self, cluster: StateRef<'_>, slot: &Slot, asked: u64) -> bool {
        let all_confirmed = cluster.membership.others_up().iter().all(|node| has_confirmed(cluster, node, asked));
        all_confirmed && !self.elsewhere.get_or_insert_with(|| elsewhere(cluster)).contains(slot)
    }
}

impl Agent {
    /// Records the absent members, the local fenced slots, and whether this node has the majority.
    pub(super) fn watch_fence(&mut self, now: Now, cluster: StateRef<'_>) {
        let fence = &mut self.fence;
        let membership_changes = cluster.membership.plan_changes();
        if fence.membership_changes != membership_changes {
            let members = cluster.membership.members().values();
            let away = members.filter(|member| member.id != self.own && !member.state.is_up());
            let since = |id| fence.away.get(&id).copied().unwrap_or(now.mono);
            fence.away = away.map(|member| (member.id, since(member.id))).collect();
            fence.membership_changes = membership_changes;
        }

        let assigned = |slot: &Slot| cluster.plan.assignments.get(slot) == Some(&self.own);
        fence.assigned.retain(|slot, _| assigned(slot));
        for service in cluster.intent.services_with(Feature::Fenced) {
            let slots = cluster.plan.assignments.slots(&service.id).filter(|(_, node)| *node == self.own);
            for (slot, _) in slots {
                fence.assigned.entry((service.id, slot)).or_insert(Hold { since: now.mono, asked: None, free: None });
            }
        }

        fence.began.get_or_insert(now.mono);
        let was_majority = core::mem::replace(&mut fence.majority, cluster.membership.has_majority());
        fence.had_majority |= fence.majority;
        if fence.majority || cluster.membership.is_cut_off() {
            fence.grace_ends = None;
        } else if was_majority {
            fence.grace_ends = Some(now.mono + LOSS_GRACE);
        }

        fence.waits = None;
        fence.elsewhere = None;

        let mut live = self.tasks.values().filter(|task| !task.report.state.is_final());
        if !fence.assigned.is_empty() || live.any(|task| is_fenced(cluster, &task.report)) {
            let at = now.mono + POLL_INTERVAL;
            self.wake_at = Some(self.wake_at.map_or(at, |wake| wake.min(at)));
        }
    }

    /// Returns `true` if the fence allows a slot to start. A slot that must wait is checked again soon.
    pub(super) fn passes_fence(&mut self, now: Now, cluster: StateRef<'_>, service: &Service, slot: u32) -> bool {
        if !service.spec.is_fenced() || mutation::on(Mutation::FenceIgnored) {
            return true;
        }

        let slot = (service.id, slot);
        let grace = Duration::from_millis(service.spec.task.stop_grace_ms);
        let is_over = self.fence.is_over(now.mono, cluster, grace);
        let Some(hold) = self.fence.assigned.get_mut(&slot) else { return false };
        let ready = self.fence.majority && now.mono.since(hold.since) >= SETTLE_DELAY && is_over;
        hold.asked = ready.then(|| hold.asked.unwrap_or(cluster.reports.confirmations()));
        let asked = hold.asked;

        let is_free = asked.is_some_and(|asked| self.fence.is_free(cluster, &slot, asked));
        if !is_free {
            self.fence.waits = self.fence.waits.max(Some(asked.unwrap_or(0)));
        }

        let Some(hold) = self.fence.assigned.get_mut(&slot) else { return false };
        hold.free = is_free.then(|| hold.free.unwrap_or(now.mono));
        hold.free.is_some_and(|free| now.mono.since(free) >= FREE_DELAY)
    }

    /// Returns the members whose confirmation a fenced slot is waiting for.
    pub(super) fn awaited_by_fence<'a>(&self, cluster: StateRef<'a>) -> impl Iterator<Item = &'a NodeId> + use<'a> {
        let waits = self.fence.waits;
        let others = cluster.membership.others_up().iter();
        others.filter(move |node| waits.is_some_and(|asked| !has_confirmed(cluster, node, asked)))
    }
}

/// Returns `true` if a member has confirmed its own report since it came up, and after confirmation number `asked`. A
/// relayed report is not enough, because it may be out of date.
pub(super) fn has_confirmed(cluster: StateRef<'_>, node: &NodeId, asked: u64) -> bool {
    cluster.reports.has_confirmed_since(node, asked) && cluster.reports.of(node).is_some()
}

/// Returns the fenced slots that have a live task on another member that is up.
fn elsewhere(cluster: StateRef<'_>) -> BTreeSet<Slot> {
    let reports = cluster.membership.others_up().iter().filter_map(|node| cluster.reports.of(node));
    let tasks = reports.flat_map(|report| report.tasks.values());
    let live = tasks.filter(|task| !task.state.is_final() && is_fenced(cluster, task));
    live.map(|task| (task.service, task.slot)).collect()
}

/// Returns `true` if a task belongs to a fenced service.
pub(super) fn is_fenced(cluster: StateRef<'_>, task: &TaskReport) -> bool {
    cluster.intent.service(&task.service).is_some_and(|service| service.spec.is_fenced())
}
