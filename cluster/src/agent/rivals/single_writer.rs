//! Prevents two tasks of one slot from writing to the same data while the slot moves to another node.
//!
//! The rule applies to the services that [`stops_first`] selects. The old node stops its task without waiting for a
//! successor, and the new node starts a task only after the old task has exited. A guarded task is also waited for
//! when its node is down, until that node has had time to stop it ([`super::guard`]).
//! See `docs/internals/rollouts.md#single-writer-moves`.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::time::Duration;

use super::absences::Absences;
use super::removed_writers::RemovedWriters;
use super::takeover::{Takeover, has_own_volume, is_taken_over};
use crate::agent::outbox::Outbox;
use crate::agent::resources::room::is_crowded;
use crate::agent::tasks::Tasks;
use crate::agent::tasks::task::Slot;
use crate::agent::turn::Turn;
use crate::clock::{Instant, Now};
use crate::id::{NodeId, ServiceId};
use crate::intent::model::service::mounts::MountClass;
use crate::intent::model::service::writers::Needs;
use crate::intent::model::service::{Service, TaskSpec};
use crate::io::DRAIN;
use crate::limits::FENCE;
use crate::membership::member::{Member, MemberState};
use crate::mutation::{self, Mutation};
use crate::plan::StateRef;
use crate::plan::rollout::Goal;
use crate::reports::task::{TaskReport, TaskState};

/// How long a slot must be assigned to this node before the node asks the others to confirm their reports. The delay
/// lets the new plan reach every node, so that no node starts a task in the slot after it has confirmed.
const SETTLE_DELAY: Duration = Duration::from_secs(2);

/// How long a slot waits for confirmations. After the timeout the node relies on relayed reports, so that one broken
/// link between two live nodes does not keep the service down. Fenced services have no timeout.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a guarded slot waits after the confirmations. When a partition heals, both sides may have confirmed that
/// the slot is free, and both believe that it is theirs until they have merged their member lists.
const FREE_DELAY: Duration = Duration::from_secs(1);

/// How long a queued slot waits for each batch of slots ahead of it, if none of those slots finishes its move.
const QUEUE_TIMEOUT: Duration = Duration::from_mins(1);

/// Replaces [`FENCE`] if an operator has confirmed that a member is off, which may be true of its daemon only. The
/// task's shim stops the task 20 s after the daemon last renewed its lease.
const LEASE_EXPIRY: Duration = Duration::from_secs(24);

/// How often a waiting slot is checked. Confirmations and the exits of remote tasks do not wake the agent.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The state of the slots that move to or from this node.
#[derive(Clone, Debug, Default)]
pub(crate) struct SingleWriter {
    /// Every slot that is assigned to this node. Slots of stateless services are included, so that an update that adds
    /// a volume is not mistaken for a move.
    arrivals: BTreeMap<Slot, Arrival>,
    /// The slots that are assigned elsewhere, and whose task keeps running here until other slots have moved.
    queued: BTreeMap<Slot, QueuePosition>,
    /// The nodes whose confirmation a slot was waiting for in the last reconciliation.
    pub(super) unconfirmed: BTreeSet<NodeId>,
    /// Whether the cluster has another member that could take over a slot.
    pub(crate) has_peers: bool,
    was_isolated: bool,
    /// When this node last regained the majority.
    rejoined_at: Option<Instant>,
}

/// How far this node has come in taking over a slot.
#[derive(Clone, Copy, Debug)]
enum Arrival {
    /// The slot was assigned less than [`SETTLE_DELAY`] ago, or has not tried to start a task yet.
    Settling { until: Instant },
    /// The other nodes must confirm their reports. Only confirmations with a number above `after` are recent enough.
    Confirming { after: u64, until: Instant },
    /// The other nodes' reports are known to be recent enough, for as long as the slot stays on this node.
    Confirmed { starts_at: Instant },
}

impl Arrival {
    /// Advances the arrival, and adds the nodes that it waits for to `awaited`. Returns `true` once it is complete.
    fn advance(&mut self, now: Now, cluster: StateRef<'_>, needs: Option<Needs>, awaited: &mut Vec<NodeId>) -> bool {
        if let Arrival::Settling { until } = *self
            && now.mono >= until
        {
            let after = cluster.reports.confirmations();
            *self = Arrival::Confirming { after, until: now.mono + CONFIRMATION_TIMEOUT };
        }

        if let Arrival::Confirming { after, until } = *self {
            let up = peers(cluster).filter(|peer| peer.state.is_up()).map(|peer| peer.id);
            let unconfirmed: Vec<NodeId> = up.filter(|node| !has_confirmed(cluster, node, after)).collect();
            if unconfirmed.is_empty() || (now.mono >= until && needs != Some(Needs::Majority)) {
                let delay = if needs.is_some() { FREE_DELAY } else { Duration::ZERO };
                *self = Arrival::Confirmed { starts_at: now.mono + delay };
            } else {
                awaited.extend(unconfirmed);
            }
        }

        matches!(*self, Arrival::Confirmed { starts_at } if now.mono >= starts_at)
    }
}

/// What the other parts know about the writers on other nodes.
#[derive(Clone, Copy)]
pub(crate) struct Known<'a> {
    pub(super) absences: &'a Absences,
    pub(super) takeover: &'a Takeover,
    pub(super) removed_writers: &'a RemovedWriters,
}

/// The result of [`SingleWriter::check`]. It takes effect with [`SingleWriter::record`].
#[derive(Debug)]
pub(crate) struct WriterCheck {
    /// Whether no other node can still be writing to the slot's data.
    pub(crate) is_free: bool,
    arrival: Option<Arrival>,
    unconfirmed: Vec<NodeId>,
}

/// The best position that a queued slot has had, and when the slot reached that position.
#[derive(Clone, Copy, Debug)]
struct QueuePosition {
    ahead: u32,
    since: Instant,
}

/// A slot whose assigned node does not run it yet.
#[derive(Clone, Copy, Debug)]
struct PendingSlot {
    number: u32,
    /// Whether no node runs the slot.
    is_down: bool,
}

/// Returns `true` if the old task of a moving slot must exit before the new task starts.
///
/// The result depends only on intent, so the old and the new node agree.
pub(crate) fn stops_first(service: &Service, goal: &Goal<'_>) -> bool {
    if service.spec.is_fenced() {
        return !mutation::on(Mutation::FenceIgnored);
    }

    service.spec.stops_first() && !mutation::on(Mutation::WritersOverlap) && startable_specs(goal).any(may_share_data)
}

/// Returns the specs that a node may start: the target, and the previous spec until the rollout has completed.
fn startable_specs<'a>(goal: &Goal<'a>) -> impl Iterator<Item = &'a TaskSpec> + use<'a> {
    [Some(goal.target), goal.base].into_iter().flatten().map(|aim| aim.task)
}

/// Returns `true` if a task can write data that a task on another node might also see. A local volume exists on one
/// node only, but a host path can be on shared storage that shoal does not recognise.
fn may_share_data(task: &TaskSpec) -> bool {
    task.container.classified().any(|(_, class)| matches!(class, MountClass::Share(_) | MountClass::HostPath(_)))
}

/// Returns the longest stop grace period that a task of the service may have.
fn stop_grace(goal: &Goal<'_>) -> Duration {
    Duration::from_millis(startable_specs(goal).map(|task| task.stop_grace_ms).max().unwrap_or_default())
}

impl SingleWriter {
    /// Makes a slot's next task wait as if the slot had just been assigned to this node.
    pub(crate) fn arrive_again(&mut self, now: Now, slot: Slot) {
        if let Some(arrival) = self.arrivals.get_mut(&slot) {
            *arrival = Arrival::Settling { until: now.mono + SETTLE_DELAY };
        }
    }

    /// Makes a slot's next task wait until the other nodes have confirmed their reports once more.
    pub(crate) fn confirm_again(&mut self, now: Now, slot: Slot) {
        if let Some(arrival @ Arrival::Confirmed { .. }) = self.arrivals.get_mut(&slot) {
            *arrival = Arrival::Settling { until: now.mono };
        }
    }

    /// Records which slots are assigned to this node, and which departing slots must wait for their turn.
    pub(crate) fn watch(&mut self, turn: &Turn<'_>, tasks: &Tasks, outbox: &mut Outbox) {
        let Turn { now, cluster, .. } = *turn;
        let assignments = &cluster.plan.assignments;

        self.unconfirmed.clear();
        self.has_peers = cluster.membership.insiders().nth(1).is_some();

        let is_isolated = cluster.reports.standing(&turn.own).is_isolated();
        if core::mem::replace(&mut self.was_isolated, is_isolated) && !is_isolated {
            self.rejoined_at = Some(now.mono);
        }

        self.arrivals.retain(|slot, _| assignments.get(slot) == Some(&turn.own));
        for slot in assignments.of(&turn.own) {
            self.arrivals.entry(slot).or_insert(Arrival::Settling { until: now.mono + SETTLE_DELAY });
        }

        // A slot that already has a task here has not moved. This covers tasks that outlived a daemon restart.
        for task in tasks.values().filter(|task| task.report.state < TaskState::Stopping && !task.is_preparation) {
            if let Some(arrival) = self.arrivals.get_mut(&task.slot()) {
                *arrival = Arrival::Confirmed { starts_at: now.mono };
            }
        }

        self.queue_departures(turn, tasks, outbox);
    }

    /// Queues the departing slots that would take more replicas down than the update parallelism allows.
    fn queue_departures(&mut self, turn: &Turn<'_>, tasks: &Tasks, outbox: &mut Outbox) {
        let Turn { now, cluster, ref goals, .. } = *turn;
        let previous = core::mem::take(&mut self.queued);
        if turn.is_evacuating() {
            return;
        }

        let mut pending_by_service: BTreeMap<ServiceId, Vec<PendingSlot>> = BTreeMap::new();
        for task in tasks.values().filter(|task| task.report.state == TaskState::Running) {
            let slot = task.slot();
            let departs = cluster.plan.assignments.get(&slot).is_some_and(|node| *node != turn.own);
            let Some(service) = cluster.intent.service(&slot.0).filter(|_| departs) else { continue };
            let goal = goals.of(service);
            let parallelism = service.spec.update.parallelism;
            if parallelism == 0 || service.spec.mode.is_job() || !stops_first(service, &goal) {
                continue;
            }

            // To rule out cycles, a slot waits for a higher slot only if that slot is already down. During a rollout
            // it never does, because the higher slot may be waiting for the watermark to pass this slot.
            let pending = pending_by_service.entry(service.id).or_insert_with(|| pending_slots(cluster, service.id));
            let is_ahead = |other: &&PendingSlot| {
                other.number < slot.1 || (other.number > slot.1 && other.is_down && goal.base.is_none())
            };
            let ahead = pending.iter().filter(is_ahead).count() as u32;
            if ahead < parallelism {
                continue;
            }

            let unchanged = previous.get(&slot).copied().filter(|position| position.ahead <= ahead);
            let position = unchanged.unwrap_or(QueuePosition { ahead, since: now.mono });
            self.queued.insert(slot, position);
            outbox.wake(now.mono + POLL_INTERVAL);
        }
    }

    /// Returns `true` if the running task of a departing slot must wait until other slots have moved.
    pub(crate) fn is_queued(&self, now: Now, slot: Slot, service: &Service) -> bool {
        let Some(position) = self.queued.get(&slot) else { return false };
        let batches_ahead = position.ahead / service.spec.update.parallelism.max(1);
        now.mono.since(position.since) < QUEUE_TIMEOUT.saturating_mul(batches_ahead)
    }

    /// Checks whether another node can still be writing to the slot's data. Returns `None` if that does not matter.
    pub(crate) fn check<'a>(
        &self,
        turn: &Turn<'a>,
        known: Known<'_>,
        slot: Slot,
        service: &'a Service,
    ) -> Option<WriterCheck> {
        let Turn { now, cluster, ref goals, .. } = *turn;
        let goal = &goals.of(service);
        if !stops_first(service, goal) || cluster.membership.members().len() == 1 {
            return None;
        }

        let mut arrival = self.arrivals.get(&slot).copied();
        let needs = startable_specs(goal).find_map(|task| service.spec.needs(task, cluster.intent.claims()));
        if needs.is_some_and(|needs| self.has_absent_writer(turn, known, slot, service, goal, needs)) {
            // If the absent node returns, it must confirm its report again.
            arrival = arrival.map(|_| Arrival::Settling { until: now.mono + SETTLE_DELAY });
        }

        let mut unconfirmed = Vec::new();
        let is_free = arrival.as_mut().is_some_and(|arrival| arrival.advance(now, cluster, needs, &mut unconfirmed))
            && !has_remote_writer(turn, known, slot, goal);
        Some(WriterCheck { is_free, arrival, unconfirmed })
    }

    /// Remembers how far a slot has come in its check, and schedules another check if the slot must wait.
    pub(crate) fn record(&mut self, now: Now, slot: Slot, check: WriterCheck, outbox: &mut Outbox) {
        if let Some(arrival) = check.arrival {
            self.arrivals.insert(slot, arrival);
        }
        self.unconfirmed.extend(check.unconfirmed);
        if !check.is_free {
            outbox.wake(now.mono + POLL_INTERVAL);
        }
    }

    /// Returns `true` if a node that is not up may have a task in the slot, and has not had time to stop it.
    fn has_absent_writer(
        &self,
        turn: &Turn<'_>,
        known: Known<'_>,
        slot: Slot,
        service: &Service,
        goal: &Goal<'_>,
        needs: Needs,
    ) -> bool {
        let Turn { now, cluster, .. } = *turn;
        let are_off = needs == Needs::NoRival && is_taken_over(cluster);
        // The slot settles again after this time.
        let stop_time = if are_off { LEASE_EXPIRY } else { FENCE } + stop_grace(goal) - SETTLE_DELAY;
        let is_new_here = !known.takeover.is_resident(slot) && !has_own_volume(turn, service, slot.1);

        let mut absent = peers(cluster).filter(|peer| !peer.state.is_up() && !peer.has_shut_down());
        absent.any(|peer| {
            // Reports do not show whether a member that is only cut off has started a task since. Such a member may
            // also have had enough peers to keep its task until this side gained the majority.
            let may_be_cut_off = peer.state == MemberState::Down || needs == Needs::Majority;
            let has_just_failed = known.absences.is_recent(&peer.id, now.mono, stop_time);
            if is_new_here && !are_off && may_be_cut_off {
                let rejoined_at = self.rejoined_at;
                return has_just_failed || rejoined_at.is_some_and(|at| now.mono.since(at) < stop_time);
            }

            has_just_failed
                && match cluster.reports.of(&peer.id) {
                    Some(report) => report.tasks.values().any(|task| is_rival(turn, known, task, slot, goal)),
                    // Reports are not stored, so a node that has just restarted does not know what the others run.
                    None => may_be_cut_off,
                }
        })
    }
}

/// Returns `true` if a task in the slot has not exited on a node that is up, or on a node that has just left.
fn has_remote_writer(turn: &Turn<'_>, known: Known<'_>, slot: Slot, goal: &Goal<'_>) -> bool {
    let Turn { now, cluster, .. } = *turn;
    // A node that left on purpose stops its remaining tasks, but can no longer report that they have exited.
    let stop_time = DRAIN + stop_grace(goal);

    peers(cluster)
        .filter(|peer| {
            peer.state.is_up() || (peer.has_shut_down() && known.absences.is_recent(&peer.id, now.mono, stop_time))
        })
        .filter_map(|peer| cluster.reports.of(&peer.id))
        .flat_map(|report| report.tasks.values())
        .any(|task| is_rival(turn, known, task, slot, goal))
}

/// Returns `true` if a task on another node must exit before the slot starts here.
fn is_rival(turn: &Turn<'_>, known: Known<'_>, task: &TaskReport, slot: Slot, goal: &Goal<'_>) -> bool {
    let Turn { now, cluster, .. } = *turn;
    !task.state.is_final()
        && ((task.service, task.slot) == slot || known.removed_writers.includes(now, cluster, task, goal.target.task))
}

/// Returns the other members, in any state.
fn peers(cluster: StateRef<'_>) -> impl Iterator<Item = &Member> {
    let own = cluster.membership.own().id;
    cluster.membership.members().values().filter(move |member| member.id != own)
}

/// Returns `true` if a member has confirmed its own report since it came up, and after confirmation number `asked`. A
/// relayed report is not enough, because it may be out of date.
fn has_confirmed(cluster: StateRef<'_>, node: &NodeId, asked: u64) -> bool {
    cluster.reports.has_confirmed_since(node, asked) && cluster.reports.of(node).is_some()
}

/// Returns the assigned slots of a service that have not finished moving or starting.
///
/// A slot has finished once it runs on its assigned node, has been tried there, or has no attempts left. A slot that
/// keeps failing therefore does not block the queue. Neither does a slot that keeps running on its old node because
/// its new node is full.
fn pending_slots(cluster: StateRef<'_>, service: ServiceId) -> Vec<PendingSlot> {
    let mut tasks_by_slot: BTreeMap<u32, Vec<(NodeId, &TaskReport)>> = BTreeMap::new();
    for (node, report) in cluster.reports.iter().filter(|(node, _)| cluster.membership.is_up(node)) {
        for task in report.tasks_in(service, 0..=u32::MAX) {
            tasks_by_slot.entry(task.slot).or_default().push((*node, task));
        }
    }

    let mut pending = Vec::new();
    for (number, assigned) in cluster.plan.assignments.slots(&service) {
        let tasks = tasks_by_slot.remove(&number).unwrap_or_default();
        let on_assigned = || tasks.iter().filter(|(node, _)| *node == assigned).map(|(_, task)| task);
        let elsewhere = || tasks.iter().filter(|(node, _)| *node != assigned).map(|(_, task)| task);

        // Ignore exits from an earlier stay on the assigned node. Clock skew can only affect the pace of the queue.
        let was_tried = on_assigned()
            .filter(|task| matches!(task.state, TaskState::Complete | TaskState::Failed))
            .any(|task| elsewhere().all(|other| other.state.is_final() && other.since_ms <= task.since_ms));
        let report = cluster.reports.of(&assigned);
        let is_over =
            report.is_some_and(|report| report.attempts_in(service, number..=number).any(|(_, past)| past.is_over()));
        if was_tried || is_over || on_assigned().any(|task| task.state == TaskState::Running) {
            continue;
        }

        let is_down = !elsewhere().any(|task| task.state == TaskState::Running);
        if is_down || !is_crowded(&assigned, cluster) {
            pending.push(PendingSlot { number, is_down });
        }
    }
    pending
}
