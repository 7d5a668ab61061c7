//! Keeps a task from writing to a share while the other side of a partition may replace it.
//!
//! The other side starts a writer only with a majority, and only after a delay ([`super::single_writer`]). A node
//! therefore stops its writers when the missing members could form a majority. Unlike a fenced task, a writer keeps
//! running in a tie, such as the loss of one of two nodes. See `docs/internals/rollouts.md#writers-in-a-partition`.

use alloc::vec::Vec;
use core::time::Duration;

use super::reconcile::task_spec;
use super::rolling::wake;
use super::takeover::is_taken_over;
use super::{Agent, AgentAction, Slot};
use crate::clock::{Instant, Now};
use crate::id::NodeId;
use crate::intent::model::service::{Service, TaskSpec};
use crate::io::TaskCommand;
use crate::membership::member::MemberState;
use crate::plan::{self, StateRef};
use crate::reports::standing::Standing;
use crate::reports::task::TaskState;
use crate::rules::Rules;

/// How long an outnumbered node keeps its writers, because daemons may only be restarting. The rest of
/// [`crate::limits::FENCE`] is for noticing the partition.
const GRACE: Duration = Duration::from_secs(10);

/// How long a node must reach enough members before it gets a new [`GRACE`]. Over a flapping link, a node can hear
/// from members that have not heard from it.
const STEADY: Duration = Duration::from_secs(5);

/// How often a node with writers checks its peers. Suspicions do not change the plan, so they do not wake the agent.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

const STOP_REASON: &str = "stopped writing to a share, because its node could not reach most of the cluster";

/// This node's recent history of being outnumbered.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Shares {
    /// When the last [`GRACE`] began.
    outnumbered_at: Option<Instant>,
    /// Since when the node has not been outnumbered. `None` while it is.
    safe_since: Option<Instant>,
}

impl Shares {
    /// Records whether the node is outnumbered now. Returns `true` if its writers must stop.
    fn observe(&mut self, now: Instant, is_outnumbered: bool) -> bool {
        if !is_outnumbered {
            self.safe_since.get_or_insert(now);
            return false;
        }

        if self.safe_since.take().is_some_and(|since| now.since(since) >= STEADY) {
            self.outnumbered_at = None;
        }
        now.since(*self.outnumbered_at.get_or_insert(now)) >= GRACE
    }
}

impl Agent {
    /// Stops the writers that the other side of a partition is about to replace, and gives up their slots.
    pub(super) fn stop_outnumbered_writers(&mut self, now: Now, cluster: StateRef<'_>) {
        let must_stop = self.shares.observe(now.mono, is_outnumbered(cluster, &self.own));

        // Exited tasks are included, so that a slot between two tasks is given up too.
        let mut replaceable = Vec::new();
        for task in self.tasks.values() {
            let Some(service) = cluster.intent.service(&task.report.service) else { continue };
            let is_in_use = !task.report.state.is_final() || self.takeover.resident.contains(&task.slot());
            let spec = task_spec(service, task.report.revision).unwrap_or(&service.spec.task);
            if !is_in_use || !service.spec.guards_share(spec) {
                continue;
            }

            wake(&mut self.wake_at, now.mono + POLL_INTERVAL);
            if must_stop && !self.is_irreplaceable(cluster, service, task.report.slot) {
                replaceable.push((task.report.id, task.slot()));
            }
        }

        for (id, slot) in replaceable {
            // The slot may soon run elsewhere, so its next task here must wait like the task of a slot that has moved.
            self.takeover.give_up(slot);
            self.single_writer.arrive_again(now, slot);

            // There is no time to drain the task. This also ends a drain that has already begun.
            if let Some(task) = self.tasks.get_mut(&id)
                && !task.report.state.is_final()
                && task.stop_reason.replace(STOP_REASON).is_none()
            {
                self.advance(now, id, TaskState::Stopping);
                self.actions.push_back(AgentAction::Task(TaskCommand::Stop(id)));
            }
        }
    }

    /// Returns `true` if a writer must not start here, because it may run on the other side of a partition.
    pub(super) fn may_write_on_other_side(
        &self,
        cluster: StateRef<'_>,
        service: &Service,
        slot: Slot,
        task: &TaskSpec,
    ) -> bool {
        if !service.spec.guards_share(task) {
            return false;
        }
        if is_outnumbered(cluster, &self.own) && !self.is_irreplaceable(cluster, service, slot.1) {
            return true;
        }
        if self.takeover.resident.contains(&slot) {
            return false;
        }

        // In a tie, the other side keeps its writer for as long as it likes. So does a node with an earlier release.
        let is_tie = cluster.reports.standing(&self.own).is_isolated();
        let down = cluster.membership.members().values().filter(|member| member.state == MemberState::Down);
        down.filter(|member| is_tie || (Rules::of(member.meta.plan_version) < Rules::V17 && !is_taken_over(cluster)))
            .filter_map(|member| cluster.reports.of(&member.id))
            .any(|report| report.tasks_in(slot.0, slot.1..=slot.1).any(|task| !task.state.is_final()))
    }

    /// Returns `true` if the slot needs a volume on this node, which the others give up only with `--force`.
    pub(super) fn has_own_volume(&self, cluster: StateRef<'_>, service: &Service, slot: u32) -> bool {
        let (_, task) = service.effective(cluster.intent.verdict(service));
        task.container.volumes_of_slot(slot).any(|name| cluster.intent.volumes().get(&name) == Some(&self.own))
    }

    /// Returns `true` if no other node can start the slot.
    fn is_irreplaceable(&self, cluster: StateRef<'_>, service: &Service, slot: u32) -> bool {
        if self.has_own_volume(cluster, service, slot) {
            return true;
        }

        // Constraints are not enough if there is another manager, on which an operator could change them.
        let mut others = cluster.membership.insiders().filter(|member| member.id != self.own);
        if others.any(|member| plan::manages(cluster.intent, member)) {
            return false;
        }

        // The other side is known only once members are down. Until then, the plan still includes the suspects.
        if cluster.reports.standing(&self.own).is_isolated() && cluster.could_run_on_other_side(&service.id) {
            return false;
        }
        !cluster.membership.others_up().iter().any(|node| cluster.plan.may_run_slot(node, &(service.id, slot)))
    }
}

/// Returns `true` if the missing members could form a majority, and no operator has confirmed that they are off.
fn is_outnumbered(cluster: StateRef<'_>, own: &NodeId) -> bool {
    // A node that is cut off may count a manager as up long after it has last heard from that manager.
    let are_off = || {
        cluster.reports.standing(own) == Standing::TakenOver
            || (!cluster.membership.is_cut_off() && is_taken_over(cluster))
    };
    cluster.membership.is_outnumbered() && !are_off()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the second at which writers stop. Each `x` is a second in which the node is outnumbered.
    fn stops_at(seconds: &str) -> Option<usize> {
        let mut shares = Shares::default();
        let at = |second: usize| Instant::from_micros(second as u64 * 1_000_000);
        seconds.chars().enumerate().position(|(second, state)| shares.observe(at(second), state == 'x'))
    }

    #[test]
    fn only_a_steady_link_renews_the_grace() {
        assert_eq!(stops_at("xxxxxxxxxxxx"), Some(10));
        assert_eq!(stops_at("xxxxxxxx.....xxxxxxxx"), None);
        assert_eq!(stops_at("xxxx.xxxx..xxxx"), Some(11));
    }
}
