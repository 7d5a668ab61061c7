//! Decides whether a slot that is assigned to this node may start a task now, and names the reason if it may not.

use super::reconcile::may_evict;
use super::restart::Restart;
use super::rolling::Goals;
use super::{Agent, Slot};
use crate::address::Block;
use crate::clock::Now;
use crate::id::TaskId;
use crate::intent::model::service::generic::Supplies;
use crate::intent::model::service::{Service, TaskSpec};
use crate::mutation::{self, Mutation};
use crate::plan::StateRef;
use crate::plan::rollout::Aim;
use crate::reports::task::TaskState;
use crate::reports::waits::Wait;

/// A slot that is assigned to this node, and the task that it should run.
#[derive(Clone, Copy)]
pub(super) struct Candidate<'a, 'b> {
    pub(super) slot: Slot,
    pub(super) service: &'a Service,
    pub(super) aim: Aim<'a>,
    /// The slot's last revision on this node.
    pub(super) before: Option<u64>,
    /// The slot's unfinished tasks on this node.
    pub(super) live: &'b [TaskId],
}

impl Agent {
    /// Returns the address block and the generic resources for a slot's next task, or the reason why the slot waits.
    ///
    /// The order matters, because several checks have effects that a slot must not cause while it waits for an earlier
    /// reason.
    pub(super) fn admit<'a>(
        &mut self,
        now: Now,
        cluster: StateRef<'a>,
        block: Option<Block>,
        candidate: Candidate<'a, '_>,
        goals: &mut Goals<'a>,
    ) -> Result<(Block, Supplies), Wait> {
        let Candidate { slot, service, aim, .. } = candidate;

        // The check of a job sets a timer, so it also runs for an occupied slot.
        let is_occupied = self.is_occupied(cluster, candidate, goals);
        let is_job_held = service.spec.mode.is_job() && self.holds_job(now, service, slot, cluster);
        if is_occupied && self.is_update_without_key(cluster, candidate) {
            return Err(Wait::Key);
        }
        if is_occupied || (mutation::on(Mutation::LostSlot) && slot.1 == 3) {
            return Err(Wait::Occupied);
        }
        if is_job_held {
            return Err(Wait::Job);
        }
        if self.awaits_turn_elsewhere(service, slot.1, cluster, goals) {
            return Err(Wait::Turn);
        }
        if !service.spec.mode.is_global() && self.is_away(cluster, service, slot.1, aim.task) {
            return Err(Wait::VolumeElsewhere);
        }
        if self.is_held(cluster, service, aim.task, slot.1) {
            return Err(Wait::VolumeHeld);
        }
        if self.lacks_key(cluster, aim.task) {
            return Err(Wait::Key);
        }
        if let Some(wait) = self.claim_wait(now, cluster, service, slot, aim.task) {
            return Err(wait);
        }
        if let Some(wait) = self.home_wait(cluster, service, slot.1, aim) {
            return Err(wait);
        }

        // This moves the slot to the new revision, and a slot that has moved stays moved.
        if !self.is_restart_due(now, cluster, candidate) {
            return Err(Wait::RestartPolicy);
        }
        let block = block.ok_or(Wait::Addresses)?;

        // These checks report the wait and ask other nodes, which a finished slot must not do.
        if let Some(wait) = self.takeover_wait(now, cluster, service, slot, aim.task) {
            return Err(wait);
        }
        if !self.is_only_writer(now, cluster, slot, service, &goals.of(service)) {
            return Err(Wait::OtherWriter);
        }
        if self.awaits_removed_writer(cluster, slot.1, aim.task) {
            return Err(Wait::RemovedWriter);
        }

        // This check comes last, because it may stop another task to free its resources.
        let target = Some(goals.of(service).target.revision).filter(|target| *target == aim.revision);
        let resources = self.acquire(now, cluster, slot, aim.task, target).ok_or(Wait::Resources)?;
        Ok((block, resources))
    }

    /// Returns `true` if the slot has a live task, unless that is a single predecessor in a start-first update.
    fn is_occupied<'a>(&self, cluster: StateRef<'a>, candidate: Candidate<'a, '_>, goals: &mut Goals<'a>) -> bool {
        let Candidate { slot, service, aim, before, live } = candidate;
        let task = match live {
            [] => return false,
            [id] => &self.tasks[id].report,
            _ => return true,
        };

        let is_predecessor = task.state == TaskState::Running && task.revision != aim.revision;
        !is_predecessor
            || self.keeps_running_tasks(cluster, service, aim, goals)
            || !goals.starts_beside(service, slot.1, before)
            || (may_evict(aim) && !self.is_prepared(service, slot.1, aim))
    }

    /// Returns `true` if this node cannot decrypt the values of a task yet. The agent runs again when keys arrive.
    pub(super) fn lacks_key(&mut self, cluster: StateRef<'_>, task: &TaskSpec) -> bool {
        let lacks_key = !cluster.intent.encrypted().can_decrypt_values(task, &self.own);
        self.awaits_key |= lacks_key;
        lacks_key
    }

    /// Returns `true` if the slot keeps an outdated task, and this node cannot decrypt the values of its successor.
    fn is_update_without_key(&mut self, cluster: StateRef<'_>, candidate: Candidate<'_, '_>) -> bool {
        let Candidate { aim, live, .. } = candidate;
        live.iter().all(|id| self.tasks[id].report.revision != aim.revision) && self.lacks_key(cluster, aim.task)
    }

    /// Returns `true` if another node has some of the task's data.
    fn is_away(&self, cluster: StateRef<'_>, service: &Service, slot: u32, task: &TaskSpec) -> bool {
        let claims = cluster.intent.claims().of_slot(service, task, slot);
        claims.iter().any(|(_, holder)| *holder != self.own) && !mutation::on(Mutation::VolumesElsewhere)
    }

    /// Brings the slot's restart state up to date. Returns `true` if the restart policy allows a task now.
    fn is_restart_due(&mut self, now: Now, cluster: StateRef<'_>, candidate: Candidate<'_, '_>) -> bool {
        let Candidate { slot, service, aim, .. } = candidate;
        let restart = self.follow(slot, service, aim.revision);
        restart.wake(now.mono);
        if restart.deadline().is_none() {
            self.learn(now, cluster, slot, service, aim);
        }
        self.skip_delay_of_faulty_host(cluster, slot);

        self.slots.get(&slot).is_some_and(Restart::is_ready)
    }
}
