//! Keeps a task that must not run twice from running while the other side of a partition may replace it.
//!
//! The other side starts such a task only with a majority, and only after a delay ([`super::single_writer`]). Within
//! that delay, a node stops the tasks whose [`Needs`] it does not meet. See `docs/internals/membership.md#one-writer`.

use alloc::vec::Vec;
use core::time::Duration;

use super::takeover::{Takeover, has_own_volume, is_taken_over};
use crate::agent::outbox::Outbox;
use crate::agent::tasks::Tasks;
use crate::agent::tasks::task::{Slot, Task, task_spec};
use crate::agent::turn::Turn;
use crate::clock::Instant;
use crate::id::{NodeId, TaskId};
use crate::intent::model::service::Service;
use crate::intent::model::service::writers::Needs;
use crate::membership::member::MemberState;
use crate::mutation::{self, Mutation};
use crate::plan::{self, StateRef};
use crate::reports::standing::Standing;
use crate::reports::waits::Wait;

/// The first format whose writers on shares have a lease. An older writer keeps running while its daemon is stopped.
const FORMAT_WITH_WRITER_LEASE: u16 = 17;

/// How long a node keeps its tasks without enough members, because daemons may only be restarting. The rest of
/// [`crate::limits::FENCE`] is for noticing the partition.
const GRACE: Duration = Duration::from_secs(10);

/// How long a node must reach enough members before it gets a new [`GRACE`]. Over a flapping link, a node can hear
/// from members that have not heard from it.
const STEADY: Duration = Duration::from_secs(5);

/// How often a node checks its guarded tasks and its waiting slots. Suspicions do not change the plan, so they do not
/// wake the agent.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Guard {
    without_majority: Grace,
    outnumbered: Grace,
    /// Whether the grace has run out for tasks that need a majority, and for tasks that must have no rival.
    is_fence_due: bool,
    is_share_due: bool,
    /// Whether the agent has found that no task here is at risk of running twice.
    is_clear: bool,
}

/// This node's recent history of reaching too few members.
#[derive(Clone, Copy, Debug, Default)]
struct Grace {
    /// When the last [`GRACE`] began.
    began: Option<Instant>,
    /// Since when the node has reached enough members. `None` while it does not.
    safe_since: Option<Instant>,
}

impl Grace {
    /// Records whether the node reaches too few members now. Returns `true` if its tasks must stop.
    fn observe(&mut self, now: Instant, is_at_risk: bool) -> bool {
        if !is_at_risk {
            self.safe_since.get_or_insert(now);
            return false;
        }

        if self.safe_since.take().is_some_and(|since| now.since(since) >= STEADY) {
            self.began = None;
        }
        now.since(*self.began.get_or_insert(now)) >= GRACE
    }
}

impl Guard {
    /// Returns `true` if the last reconciliation found no task that another node could be about to replace.
    pub(crate) fn is_clear(&self) -> bool {
        self.is_clear
    }

    /// Records whether this node reaches enough members for its guarded tasks.
    pub(crate) fn watch(&mut self, turn: &Turn<'_>, tasks: &Tasks, takeover: &Takeover, outbox: &mut Outbox) {
        let Turn { now, cluster, .. } = *turn;
        self.is_fence_due = self.without_majority.observe(now.mono, lacks_majority(cluster));
        self.is_share_due = self.outnumbered.observe(now.mono, is_outnumbered(cluster, &turn.own));

        self.is_clear = true;
        for task in tasks.values() {
            let Some((service, needs)) = needs_of(cluster, takeover, task) else { continue };
            outbox.wake(now.mono + POLL_INTERVAL);
            self.is_clear &= meets(turn, needs, service, task.report.slot);
        }
    }

    /// Returns the tasks that the other side of a partition is about to replace. They must give up their slots.
    pub(crate) fn due_tasks(&self, turn: &Turn<'_>, tasks: &Tasks, takeover: &Takeover) -> Vec<TaskId> {
        let mut due = Vec::new();
        if self.is_clear {
            return due;
        }

        for task in tasks.values() {
            let Some((service, needs)) = needs_of(turn.cluster, takeover, task) else { continue };
            let is_due = match needs {
                Needs::Majority => self.is_fence_due,
                Needs::NoRival => self.is_share_due,
            };
            if is_due && !meets(turn, needs, service, task.report.slot) {
                due.push(task.report.id);
            }
        }
        due
    }
}

/// Returns the service and the needs of a guarded task.
fn needs_of<'a>(cluster: StateRef<'a>, takeover: &Takeover, task: &Task) -> Option<(&'a Service, Needs)> {
    // Exited tasks are included, so that a slot between two tasks is given up too.
    if task.report.state.is_final() && !takeover.is_resident(task.slot()) {
        return None;
    }

    let service = cluster.intent.service(&task.report.service)?;
    let spec = task_spec(service, task.report.revision).unwrap_or(&service.spec.task);
    Some((service, service.spec.needs(spec, cluster.intent.claims())?))
}

/// Returns `true` if this node may keep a slot's task now.
fn meets(turn: &Turn<'_>, needs: Needs, service: &Service, slot: u32) -> bool {
    let cluster = turn.cluster;
    match needs {
        Needs::Majority => !lacks_majority(cluster),
        Needs::NoRival => !is_outnumbered(cluster, &turn.own) || is_irreplaceable(turn, service, slot),
    }
}

/// Returns the reason why a guarded slot must not start here: it may run on the other side of a partition.
pub(crate) fn guard_wait(
    turn: &Turn<'_>,
    takeover: &Takeover,
    needs: Needs,
    service: &Service,
    slot: Slot,
) -> Option<Wait> {
    let may_keep = meets(turn, needs, service, slot.1);
    match needs {
        Needs::Majority => (!may_keep).then_some(Wait::NoMajority),
        Needs::NoRival => (!may_keep || may_have_lasting_rival(turn, takeover, slot)).then_some(Wait::Takeover),
    }
}

/// Returns `true` if a writer that starts here could run next to another one for as long as a partition lasts.
fn may_have_lasting_rival(turn: &Turn<'_>, takeover: &Takeover, slot: Slot) -> bool {
    let cluster = turn.cluster;
    if takeover.is_resident(slot) {
        return false;
    }

    // The other side can have a majority that leaves out this node, while this side sees a tie.
    if !cluster.membership.own().meta.counts && !is_taken_over(cluster) {
        return true;
    }

    // After a full stop, no report shows which writers still run on a member whose daemon has yet to start.
    let down = || cluster.membership.members().values().filter(|member| member.state == MemberState::Down);
    if down().any(|member| member.meta.plan_version < FORMAT_WITH_WRITER_LEASE) && !is_taken_over(cluster) {
        return true;
    }

    // In a tie, the other side keeps its writer for as long as it likes.
    if !cluster.reports.standing(&turn.own).is_isolated() {
        return false;
    }

    down()
        .filter_map(|member| cluster.reports.of(&member.id))
        .any(|report| report.tasks_in(slot.0, slot.1..=slot.1).any(|task| !task.state.is_final()))
}

/// Returns `true` if no other node can start the slot.
fn is_irreplaceable(turn: &Turn<'_>, service: &Service, slot: u32) -> bool {
    let cluster = turn.cluster;
    if has_own_volume(turn, service, slot) {
        return true;
    }

    // Constraints are not enough if there is another manager, on which an operator could change them.
    let mut others = cluster.membership.insiders().filter(|member| member.id != turn.own);
    if others.any(|member| plan::manages(cluster.intent, member)) {
        return false;
    }

    // The other side is known only once members are down. Until then, the plan still includes the suspects.
    if cluster.reports.standing(&turn.own).is_isolated() && cluster.could_run_on_other_side(&service.id) {
        return false;
    }
    !cluster.membership.others_up().iter().any(|node| cluster.plan.may_run_slot(node, &(service.id, slot)))
}

fn lacks_majority(cluster: StateRef<'_>) -> bool {
    !cluster.membership.has_majority() && !mutation::on(Mutation::FenceIgnored)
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
        let mut grace = Grace::default();
        let at = |second: usize| Instant::from_micros(second as u64 * 1_000_000);
        seconds.chars().enumerate().position(|(second, state)| grace.observe(at(second), state == 'x'))
    }

    #[test]
    fn only_a_steady_link_renews_the_grace() {
        assert_eq!(stops_at("xxxxxxxxxxxx"), Some(10));
        assert_eq!(stops_at("xxxxxxxx.....xxxxxxxx"), None);
        assert_eq!(stops_at("xxxx.xxxx..xxxx"), Some(11));
    }
}
