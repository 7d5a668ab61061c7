//! Decides which revision each local slot runs during a rollout.
//!
//! The goal and the watermark of each rollout come from `crate::plan::rollout`.

use alloc::collections::{BTreeMap, BTreeSet};
use core::cell::RefCell;
use core::time::Duration;

use super::evacuation::is_evacuating;
use crate::agent::tasks::task::{Slot, Trial};
use crate::id::ServiceId;
use crate::intent::model::service::Service;
use crate::intent::model::update::UpdateOrder;
use crate::plan::rollout::{self, Aim, Goal, Stage, Watermark};
use crate::plan::{StateRef, canary};
use crate::reports::task::TaskState;

/// Caches the rollout state of each service for one reconciliation. The caches change no answer.
pub(crate) struct Goals<'a> {
    cluster: StateRef<'a>,
    goals: RefCell<BTreeMap<ServiceId, Goal<'a>>>,
    watermarks: RefCell<BTreeMap<ServiceId, Watermark>>,
    proven: RefCell<BTreeMap<ServiceId, bool>>,
    /// The services whose slots on this node run the base revision while another node tries the target.
    fallen_back: BTreeSet<ServiceId>,
    /// The slots that have data in an anonymous volume on this node.
    with_anonymous_data: BTreeSet<Slot>,
}

impl<'a> Goals<'a> {
    pub(crate) fn new(cluster: StateRef<'a>) -> Self {
        Self {
            cluster,
            goals: RefCell::default(),
            watermarks: RefCell::default(),
            proven: RefCell::default(),
            fallen_back: BTreeSet::new(),
            with_anonymous_data: BTreeSet::new(),
        }
    }

    pub(crate) fn set_anonymous_data(&mut self, slots: BTreeSet<Slot>) {
        self.with_anonymous_data = slots;
    }

    /// Makes the local slots of a service run its base revision, because this node cannot start the target.
    pub(crate) fn fall_back(&mut self, service: ServiceId) {
        self.fallen_back.insert(service);
    }

    /// Returns the service's goal.
    pub(crate) fn of(&self, service: &'a Service) -> Goal<'a> {
        let mut goals = self.goals.borrow_mut();
        *goals.entry(service.id).or_insert_with(|| Goal::of(service, self.cluster.intent.outcome(service)))
    }

    /// Returns `true` if the rollout's watermark has reached a slot, so that the slot's task may be replaced.
    pub(crate) fn reaches(&self, service: &'a Service, slot: u32) -> bool {
        let goal = self.of(service);
        let cluster = self.cluster;
        let mut watermarks = self.watermarks.borrow_mut();
        let watermark = watermarks.entry(service.id).or_insert_with(|| rollout::watermark(service, &goal, cluster));
        watermark.includes(slot)
    }

    /// Returns the revision and spec that a slot should run. `before` is from `revision_of`.
    ///
    /// A slot that has been updated stays updated, even if the watermark falls back because a lower slot has failed.
    /// So does a slot that has lost its task or its node, because the base may be unable to read its data.
    pub(crate) fn aim(&self, service: &'a Service, slot: u32, before: Option<u64>) -> Aim<'a> {
        let goal = self.of(service);
        match (goal.stage, goal.base) {
            (Stage::Moving(_), Some(base)) if self.fallen_back.contains(&service.id) => base,
            (Stage::Moving(_), Some(base)) if self.ends_canary(service, slot, before) => base,
            (Stage::Moving(_) | Stage::Frozen, Some(base)) if before != Some(goal.target.revision) => {
                let is_updated = (before.is_none() && self.cluster.intent.has_left_base(service, slot))
                    || self.reaches(service, slot)
                    || self.is_stranded(service, slot, base);
                if is_updated { goal.target } else { base }
            }
            (Stage::Settled | Stage::Moving(_) | Stage::Frozen, _) => goal.target,
        }
    }

    /// Returns `true` if a canary must return to the base, because scaling has removed all slots that ran the base.
    pub(crate) fn ends_canary(&self, service: &Service, slot: u32, before: Option<u64>) -> bool {
        before.is_none_or(|before| before == service.revision)
            && canary::is_displaced(service, slot, self.cluster.intent)
    }

    /// Returns `true` if a slot cannot run the base revision, because the slot is assigned to a node without that
    /// revision's volumes and no task stays with the volumes. It would stay empty while the rollout is held up.
    fn is_stranded(&self, service: &Service, slot: u32, base: Aim<'_>) -> bool {
        let cluster = self.cluster;
        let Some(assigned) = cluster.plan.assignments.get(&(service.id, slot)) else { return false };
        let claims = cluster.intent.claims().of_slot(service, base.task, slot);
        let mut holders = claims.iter().map(|(_, holder)| holder);
        let Some(holder) = holders.find(|holder| *holder != assigned && !service.spec.mode.is_global()) else {
            return false;
        };

        let member = cluster.membership.members().get(holder);
        let stays = member.is_some_and(|member| member.state.is_up() && !is_evacuating(member, cluster));
        let report = cluster.reports.of(holder).filter(|_| cluster.reports.is_confirmed(holder));
        let may_run = report.is_none_or(|report| {
            let mut tasks = report.tasks_in(service.id, slot..=slot);
            tasks.any(|task| task.state == TaskState::Running && task.revision != service.revision)
        });
        !(stays && may_run)
    }

    /// Returns `true` if the slot's new task may start while the old task still runs.
    ///
    /// Nobody has asked for two tasks on the same anonymous volume, so its data overrides the order.
    pub(crate) fn starts_beside(&self, service: &'a Service, slot: u32, before: Option<u64>) -> bool {
        let goal = self.of(service);
        goal.config.order == UpdateOrder::StartFirst
            && !self.with_anonymous_data.contains(&(service.id, slot))
            && (before == Some(goal.target.revision) || self.reaches(service, slot))
    }

    /// Returns `true` if a task of revision `other` on the slot's new node can replace a local task of revision `own`.
    ///
    /// The other revision must be the same, the target, or the rollout's base. During an update, moving to another
    /// node must not take a slot from the target back to the base.
    pub(crate) fn succeeds(&self, service: &'a Service, other: u64, own: u64) -> bool {
        let goal = self.of(service);
        let moves = matches!(goal.stage, Stage::Moving(_));
        let back = own == goal.target.revision && moves;
        other == own || other == goal.target.revision || (goal.base.is_some_and(|base| base.revision == other) && !back)
    }

    /// Returns the rollout in which a slot's task of this revision is monitored, if any.
    pub(crate) fn trial(&self, service: &'a Service, slot: u32, revision: u64) -> Option<Trial> {
        let goal = self.of(service);
        let direction = goal.direction().filter(|_| revision == goal.target.revision)?;

        // A rollout can wait for a late slot for weeks. A crash in the other slots then has nothing to do with it.
        let intent = self.cluster.intent;
        if intent.outcome(service).has_worked && intent.has_left_base(service, slot) {
            return None;
        }
        Some(Trial { direction, monitor: Duration::from_millis(goal.config.monitor_ms) })
    }

    /// Returns how long an updated task must run before its predecessor stops and the update delay begins.
    ///
    /// This is the monitor time until one task of the service has run that long. After that it is zero, and later
    /// tasks are monitored while the rollout continues.
    pub(crate) fn probation(&self, service: &'a Service) -> Duration {
        let goal = self.of(service);
        let cluster = self.cluster;
        let mut known = self.proven.borrow_mut();
        let proven = known.entry(service.id).or_insert_with(|| rollout::is_proven(service, &goal, cluster));
        if *proven { Duration::ZERO } else { Duration::from_millis(goal.config.monitor_ms) }
    }
}
