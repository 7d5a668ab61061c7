//! The fence: when a task of a fenced service may run here, so that no slot runs on two sides of a split.
//!
//! Input: members, reports, assignments, time. Output: whether this node has lost the majority, and whether a slot may
//! start. Stop here before start there: a node that loses the majority stops its fenced tasks at once, and others wait
//! for longer than it needs to notice. All times are of this node's monotonic clock. See
//! `docs/scheduling.md#fenced-services`.

use alloc::collections::{BTreeMap, BTreeSet};
use core::time::Duration;

use super::{Agent, Slot};
use crate::clock::{Instant, Now};
use crate::id::NodeId;
use crate::intent::model::service::Service;
use crate::limits::FENCE;
use crate::membership::member::{Member, MemberState};
use crate::mutation::{self, Mutation};
use crate::plan::Planes;
use crate::reports::task::TaskReport;

/// How long a slot is assigned here before it starts: the report of one that started elsewhere by an older plan may be
/// on its way.
const CALM: Duration = Duration::from_secs(3);
/// How long nothing lives in a slot before it starts here. Two sides of a split that come together may each have said
/// so, and each hold that the slot is theirs, until they have heard of each other's members.
const HEARD: Duration = Duration::from_secs(1);
/// How long a node that started may be without the majority before it counts as lost: it does not know the others yet.
const RETURN: Duration = Duration::from_secs(10);
/// How often a node that has fenced slots or tasks looks at them, whatever else happens.
const LOOK: Duration = Duration::from_secs(1);

/// What a node remembers for its fenced tasks.
#[derive(Clone, Debug, Default)]
pub(super) struct Fence {
    /// Since when each member is not up here; from this start for those that were not up before.
    away: BTreeMap<NodeId, Instant>,
    /// The standing of the members for which that holds.
    standing: u64,
    /// The fenced slots that are assigned here.
    assigned: BTreeMap<Slot, Hold>,
    /// When this node first acted.
    began: Option<Instant>,
    majority: bool,
    /// Whether there ever was a majority in this run.
    had: bool,
    /// The slots that waited when they were last looked at wait until others confirm after this many confirmations.
    waits: Option<u64>,
    /// The fenced slots in which something lives elsewhere. Absent until asked for.
    elsewhere: Option<BTreeSet<Slot>>,
}

/// A fenced slot that is assigned here.
#[derive(Clone, Copy, Debug)]
struct Hold {
    /// Since when it is.
    since: Instant,
    /// How many confirmations there had been when nothing else was missing any more. Only later ones count: a side
    /// that splits off meanwhile sends none.
    asked: Option<u64>,
    /// Since when all others have said that nothing lives in it.
    free: Option<Instant>,
}

impl Fence {
    /// Returns when this node first saw that a member is not up.
    pub(super) fn away_since(&self, node: &NodeId) -> Option<Instant> {
        self.away.get(node).copied()
    }

    /// Returns `true` if fenced tasks have to end here.
    pub(super) fn is_lost(&self, now: Instant) -> bool {
        let returns = !self.had && self.began.is_some_and(|began| now.since(began) < RETURN);
        !self.majority && !returns && !mutation::on(Mutation::FenceIgnored)
    }

    /// Returns `true` if all that could run a task with this time to end have had the time to end it.
    fn is_over(&self, now: Instant, planes: Planes<'_>, grace: Duration) -> bool {
        self.away.iter().all(|(node, since)| {
            let handed_over = |member: &Member| member.state == MemberState::Left && member.meta.leaving;
            // One that left by itself ends what it still runs; one that was removed may not know it.
            let left = planes.membership.members().get(node).is_some_and(handed_over);
            now.since(*since) >= if left { grace } else { FENCE + grace }
        })
    }

    /// Returns `true` if every other member that is up has confirmed, after so many confirmations of all, that nothing
    /// lives in a slot there.
    fn is_free(&mut self, planes: Planes<'_>, slot: &Slot, asked: u64) -> bool {
        let all_confirmed = planes.membership.others_up().iter().all(|node| has_confirmed(planes, node, asked));
        all_confirmed && !self.elsewhere.get_or_insert_with(|| elsewhere(planes)).contains(slot)
    }
}

impl Agent {
    /// Takes in who is away, which fenced slots are here, and whether this node has the majority.
    pub(super) fn watch_fence(&mut self, now: Now, planes: Planes<'_>) {
        let (fence, standing) = (&mut self.fence, planes.membership.plan_changes());
        if fence.standing != standing {
            let members = planes.membership.members().values();
            let away = members.filter(|member| member.id != self.own && !member.state.is_up());
            let since = |id| fence.away.get(&id).copied().unwrap_or(now.mono);
            fence.away = away.map(|member| (member.id, since(member.id))).collect();
            fence.standing = standing;
        }
        let assigned = |slot: &Slot| planes.plan.assignments.get(slot) == Some(&self.own);
        fence.assigned.retain(|slot, _| assigned(slot));
        for service in planes.intent.services().filter(|service| service.spec.is_fenced()) {
            let slots = planes.plan.assignments.slots(&service.id).filter(|(_, node)| *node == self.own);
            for (slot, _) in slots {
                fence.assigned.entry((service.id, slot)).or_insert(Hold { since: now.mono, asked: None, free: None });
            }
        }
        fence.began.get_or_insert(now.mono);
        fence.majority = planes.membership.has_majority();
        fence.had |= fence.majority;
        (fence.waits, fence.elsewhere) = (None, None);
        let mut live = self.tasks.values().filter(|task| !task.report.state.is_final());
        if !fence.assigned.is_empty() || live.any(|task| is_fenced(planes, &task.report)) {
            let at = now.mono + LOOK;
            self.wake_at = Some(self.wake_at.map_or(at, |wake| wake.min(at)));
        }
    }

    /// Returns `true` if a slot may start as far as the fence is concerned; if not, it is looked at again
    /// soon.
    pub(super) fn passes_fence(&mut self, now: Now, planes: Planes<'_>, service: &Service, slot: u32) -> bool {
        if !service.spec.is_fenced() || mutation::on(Mutation::FenceIgnored) {
            return true;
        }
        let slot = (service.id, slot);
        let grace = Duration::from_millis(service.spec.task.stop_grace_ms);
        let is_over = self.fence.is_over(now.mono, planes, grace);
        let Some(hold) = self.fence.assigned.get_mut(&slot) else { return false };
        let ready = self.fence.majority && now.mono.since(hold.since) >= CALM && is_over;
        hold.asked = ready.then(|| hold.asked.unwrap_or(planes.reports.confirmations()));
        let asked = hold.asked;
        let is_free = asked.is_some_and(|asked| self.fence.is_free(planes, &slot, asked));
        if !is_free {
            self.fence.waits = self.fence.waits.max(Some(asked.unwrap_or(0)));
        }
        let Some(hold) = self.fence.assigned.get_mut(&slot) else { return false };
        hold.free = is_free.then(|| hold.free.unwrap_or(now.mono));
        hold.free.is_some_and(|free| now.mono.since(free) >= HEARD)
    }

    /// Returns the members for whose confirmation a fenced slot here waits.
    pub(super) fn silent<'a>(&self, planes: Planes<'a>) -> impl Iterator<Item = &'a NodeId> + use<'a> {
        let waits = self.fence.waits;
        let others = planes.membership.others_up().iter();
        others.filter(move |node| waits.is_some_and(|asked| !has_confirmed(planes, node, asked)))
    }
}

/// Returns `true` if a member has confirmed, since it came up and after so many confirmations of all, what it runs.
/// What others pass on of its report may be older than what it runs.
pub(super) fn has_confirmed(planes: Planes<'_>, node: &NodeId, asked: u64) -> bool {
    planes.reports.has_confirmed_since(node, asked) && planes.reports.of(node).is_some()
}

/// Returns the fenced slots in which something lives on another member that is up.
fn elsewhere(planes: Planes<'_>) -> BTreeSet<Slot> {
    let reports = planes.membership.others_up().iter().filter_map(|node| planes.reports.of(node));
    let tasks = reports.flat_map(|report| report.tasks.values());
    let live = tasks.filter(|task| !task.state.is_final() && is_fenced(planes, task));
    live.map(|task| (task.service, task.slot)).collect()
}

/// Returns `true` if a task is of a fenced service.
pub(super) fn is_fenced(planes: Planes<'_>, task: &TaskReport) -> bool {
    planes.intent.service(&task.service).is_some_and(|service| service.spec.is_fenced())
}
