//! Keeps a healthy task running until the image, secrets and configs of its successor are on the node.
//!
//! A *preparation* is a task that only fetches these. It is reported like any task, so operators see the download and
//! its failure counts as a failed start. After a success it is forgotten, and the successor is a new task that must
//! pass all the usual checks. See `docs/internals/rollouts.md#preparation`.

use alloc::vec::Vec;
use core::time::Duration;

use super::reconcile::Launch;
use super::restart::Restart;
use super::rolling::{Goals, wake};
use super::start_failures::has_image;
use super::task::Task;
use super::{Agent, Slot, single_writer};
use crate::address::Block;
use crate::clock::Now;
use crate::id::{NodeId, TaskId};
use crate::intent::model::service::generic::Supplies;
use crate::intent::model::service::{Service, TaskSpec};
use crate::limits::IMAGES_PER_NODE_MAX;
use crate::plan::StateRef;
use crate::plan::rollout::{Aim, Stage};
use crate::reports::task::TaskState;

/// How often a departing task checks the images of its new node. Their reports do not wake the agent.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The last preparation of a slot. It is dropped when the slot starts a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Preparation {
    revision: u64,
    is_done: bool,
}

/// Returns `true` if a single-writer task on node `from` keeps running because node `to` lacks the image, a file or
/// the key of its successor. Both nodes evaluate this.
pub(super) fn awaits_preparation(cluster: StateRef<'_>, from: &NodeId, to: &NodeId, task: &TaskSpec) -> bool {
    let members = cluster.membership.members();
    let can_wait = members.get(from).is_some_and(|member| member.state.is_up() && !member.meta.leaving);
    let (Some(old), Some(new)) = (cluster.reports.of(from), cluster.reports.of(to)) else { return false };

    // The lists prove nothing if they omit even the image of the running task, or have been cut off.
    let are_images_known = !old.images.is_empty() && new.images.len() < IMAGES_PER_NODE_MAX;
    let lacks_image = task.image.digest.is_some() && !has_image(new, &task.image);
    let lacks_file = task.container.files.iter().any(|file| !cluster.intent.encrypted().can_open(task, &file.id, to));
    let lacks_key = !cluster.intent.encrypted().can_decrypt_values(task, to);
    can_wait && (lacks_key || (are_images_known && (lacks_image || lacks_file)))
}

impl Agent {
    /// Handles that a preparation has succeeded.
    pub(super) fn prepared(&mut self, id: TaskId) {
        let Some(task) = self.tasks.get(&id).filter(|task| task.is_preparation) else { return };
        self.preparations.insert(task.slot(), Preparation { revision: task.report.revision, is_done: true });
        self.forget_task(id);
    }

    /// Returns `true` if this node is known to have the image and the files of a slot's next task.
    pub(super) fn is_prepared(&self, service: &Service, slot: u32, aim: Aim<'_>) -> bool {
        self.has_prepared((service.id, slot), aim) || self.tasks.values().any(|task| vouches_for(task, service, aim))
    }

    fn has_prepared(&self, slot: Slot, aim: Aim<'_>) -> bool {
        self.preparations.get(&slot) == Some(&Preparation { revision: aim.revision, is_done: true })
    }

    /// Starts a preparation, unless the slot has one or must wait for its restart delay.
    pub(super) fn prepare<'a>(
        &mut self,
        now: Now,
        cluster: StateRef<'a>,
        block: Block,
        slot: Slot,
        aim: Aim<'a>,
        goals: &mut Goals<'a>,
    ) {
        let Some(service) = cluster.intent.service(&slot.0) else { return };
        let mut states = self.tasks.values().filter(|task| task.slot() == slot).map(|task| task.report.state);
        if states.any(|state| !state.is_final() && state != TaskState::Running) {
            return;
        }
        let Some(task) = cluster.intent.decryptor().task(aim.task.clone()) else { return };

        self.follow(slot, service, aim.revision).wake(now.mono);
        self.learn(now, cluster, slot, service, aim);
        self.preparations.insert(slot, Preparation { revision: aim.revision, is_done: false });
        if !self.slots.get(&slot).is_some_and(Restart::is_ready) {
            return;
        }

        let trial = goals.trial(service, aim.revision);
        let pinned = cluster.plan.holds_slots(service);
        let launch =
            Launch { aim: Aim { task: &task, ..aim }, trial, resources: Supplies::new(), pinned, is_preparation: true };
        if !self.start(now, cluster, block, service, slot.1, launch) {
            // Only the old task can free an address, so the update would otherwise wait forever.
            self.preparations.insert(slot, Preparation { revision: aim.revision, is_done: true });
            wake(&mut self.wake_at, now.mono + POLL_INTERVAL);
        }
    }

    /// Returns `true` if the slot's task on another node waits until this node has the image and the files.
    pub(super) fn is_preparation_awaited(&self, cluster: StateRef<'_>, slot: Slot, aim: Aim<'_>) -> bool {
        !self.has_prepared(slot, aim)
            && cluster.reports.iter().any(|(node, report)| {
                *node != self.own
                    && report.tasks_in(slot.0, slot.1..=slot.1).any(|task| task.state == TaskState::Running)
                    && awaits_preparation(cluster, node, &self.own, aim.task)
            })
    }

    /// Drops the preparations that lead nowhere, and schedules a check for the tasks that wait for another node.
    pub(super) fn watch_preparations<'a>(&mut self, now: Now, cluster: StateRef<'a>, goals: &mut Goals<'a>) {
        self.preparations.retain(|slot, _| cluster.plan.assignments.get(slot) == Some(&self.own));

        let mut abandoned = Vec::new();
        for task in self.tasks.values().filter(|task| task.report.state == TaskState::Running) {
            let slot = task.slot();
            let Some(service) = cluster.intent.service(&slot.0) else { continue };
            let goal = goals.of(service);

            if let Some(preparation) = self.preparations.get(&slot) {
                let ends_canary = goals.ends_canary(service, slot.1, Some(task.report.revision));
                let next = if ends_canary { goal.base } else { Some(goal.target) };
                if goal.stage == Stage::Frozen || next.is_none_or(|next| next.revision != preparation.revision) {
                    abandoned.push((slot, service, task.report.revision));
                }
            }

            if let Some(node) = cluster.plan.assignments.get(&slot).filter(|node| **node != self.own)
                && single_writer::exits_before_move(task, cluster, service, &goal)
                && awaits_preparation(cluster, &self.own, node, goals.aim(service, slot.1, None).task)
            {
                wake(&mut self.wake_at, now.mono + POLL_INTERVAL);
            }
        }

        // The slot was never updated. If its task exits, it must not switch to a revision that cannot start.
        for (slot, service, revision) in abandoned {
            self.preparations.remove(&slot);
            self.follow(slot, service, revision);
        }
    }
}

/// Returns `true` if a task shows that its node has everything that `aim` needs.
fn vouches_for(task: &Task, service: &Service, aim: Aim<'_>) -> bool {
    let report = &task.report;
    if report.service != service.id || report.state != TaskState::Running {
        return false;
    }

    report.revision == aim.revision || (task.image == aim.task.image && aim.task.container.files.is_empty())
}
