//! Claims the anonymous volumes that this node's tasks have changed.
//!
//! Only the slot of a service with one replica is tied to such a volume. Several replicas are interchangeable, so
//! their volumes only keep them from being rebalanced. See `docs/internals/placement.md#anonymous-volumes`.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::time::Duration;

use super::held::HeldVolumes;
use crate::agent::outbox::{AgentAction, Outbox};
use crate::agent::rivals::single_writer::stops_first;
use crate::agent::rivals::takeover::Takeover;
use crate::agent::tasks::Tasks;
use crate::agent::tasks::task::{Slot, Task, task_spec};
use crate::agent::turn::Turn;
use crate::clock::Instant;
use crate::id::{NodeId, ServiceId};
use crate::intent::model::service::container::VolumeName;
use crate::intent::model::service::mounts::MountClass;
use crate::intent::model::service::{Mode, Service, TaskSpec, anonymous};
use crate::plan::StateRef;
use crate::plan::rollout::Goal;
use crate::reports::task::TaskState;

/// How long after its start a daemon waits for the cluster to move to a format with claims, before it starts a slot
/// whose data may be elsewhere. A cluster that was stopped as a whole gets there once all daemons have started.
const FORMAT_WAIT: Duration = Duration::from_secs(30);

#[derive(Clone, Debug, Default)]
pub(crate) struct AnonymousVolumes {
    /// The volumes on this node whose contents differ from their image.
    changed: BTreeSet<VolumeName>,
    /// The slots that have continued on another node since they wrote to their volumes here.
    superseded: BTreeSet<Slot>,
    /// The slots whose current or next task here mounts a changed volume.
    slots: BTreeSet<Slot>,
}

/// What a slot waits for, because another node may be about to claim its data.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ClaimWait {
    /// Another node has changed a volume of the slot, and has yet to claim it.
    Claim,
    /// The cluster may move to a format with claims until this time.
    Format { until: Instant },
}

impl AnonymousVolumes {
    pub(crate) fn set_changed(&mut self, names: BTreeSet<VolumeName>) {
        self.changed = names;
    }

    pub(crate) fn slots(&self) -> &BTreeSet<Slot> {
        &self.slots
    }

    pub(crate) fn watch(&mut self, turn: &Turn<'_>, tasks: &Tasks, held: &HeldVolumes, outbox: &mut Outbox) {
        let cluster = turn.cluster;
        let claims = cluster.intent.claims();
        let mut by_slot: BTreeMap<Slot, (&Service, Vec<VolumeName>)> = BTreeMap::new();
        let mut in_use = BTreeSet::new();
        for name in self.changed.difference(held.names()) {
            let Some((owner, slot)) = anonymous::owner(name) else { continue };
            let Some(service) = cluster.intent.service_named(&owner).filter(|it| it.spec.has_slot(slot)) else {
                continue;
            };

            if claims.uses_anonymous(service, &service.spec.task, slot, name) {
                by_slot.entry((service.id, slot)).or_insert((service, Vec::new())).1.push(name.clone());
            } else if mounts_anonymous(cluster, tasks, service, slot, name) {
                // The successor may be waiting for this task to exit, so that its named volume can inherit the files.
                in_use.insert((service.id, slot));
            }
        }

        self.slots = by_slot.keys().copied().chain(in_use).collect();
        self.superseded.retain(|slot| by_slot.contains_key(slot));
        let may_write = tasks.values().filter(|task| may_write_at_stop(task, cluster));
        let mut reported: BTreeSet<ServiceId> = may_write.map(|task| task.report.service).collect();
        for (slot, (service, names)) in by_slot {
            // A slot that returns continues with its old files only if no other node can have newer ones.
            let is_assigned = cluster.plan.assignments.get(&slot) == Some(&turn.own);
            if tasks.runs_slot(slot) || (is_assigned && other_holders(cluster, service.id).next().is_none()) {
                self.superseded.remove(&slot);
            } else if !is_assigned && has_started_elsewhere(cluster, slot) {
                self.superseded.insert(slot);
            }
            if self.superseded.contains(&slot) {
                continue;
            }

            reported.insert(service.id);
            if cluster.intent.has_homes() && may_claim(turn, service, slot) {
                let unclaimed = names.into_iter().filter(|name| claims.node_of(name).is_none());
                outbox.extend(unclaimed.map(AgentAction::ClaimVolume));
            }
        }

        if cluster.reports.of(&turn.own).map_or(!reported.is_empty(), |report| report.anonymous_data != reported) {
            outbox.push(AgentAction::ReportAnonymousData(reported));
        }
    }

    /// Returns the reason why a slot must not start here, if another node may be about to claim its data.
    pub(crate) fn claim_wait(
        &self,
        turn: &Turn<'_>,
        tasks: &Tasks,
        takeover: &Takeover,
        service: &Service,
        slot: Slot,
        task: &TaskSpec,
    ) -> Option<ClaimWait> {
        let Turn { now, cluster, .. } = *turn;
        let has_data_here = self.slots.contains(&slot) && !self.superseded.contains(&slot);
        if !service.spec.stays_with_data() || has_data_here {
            return None;
        }

        let has_holder = is_tied_by_changes(service) && other_holders(cluster, service.id).next().is_some();
        let is_free = || cluster.intent.claims().of_slot(service, task, slot.1).is_empty();
        if cluster.intent.has_homes() {
            return (has_holder && is_free()).then_some(ClaimWait::Claim);
        }

        let has_path = task.container.classified().any(|(_, class)| matches!(class, MountClass::HostPath(_)));
        let until = takeover.known_since(&service.id)? + FORMAT_WAIT;
        let is_own = takeover.is_resident(slot) || takeover.ran_here_last(tasks, slot);

        let may_rise = now.mono < until && !cluster.intent.is_format_held();
        let waits = (has_holder || has_path) && !is_own && may_rise && is_free();
        waits.then_some(ClaimWait::Format { until })
    }
}

/// Returns `true` if a task on this node has not exited and mounts an anonymous volume.
fn mounts_anonymous(cluster: StateRef<'_>, tasks: &Tasks, service: &Service, slot: u32, name: &VolumeName) -> bool {
    let live = tasks.values().filter(|task| task.slot() == (service.id, slot) && !task.report.state.is_final());
    let mut specs = live.filter_map(|task| task_spec(service, task.report.revision));
    specs.any(|spec| cluster.intent.claims().uses_anonymous(service, spec, slot, name))
}

/// Returns `true` if this node's copies of a slot's volumes are the ones with which the slot must continue.
fn may_claim(turn: &Turn<'_>, service: &Service, slot: Slot) -> bool {
    let cluster = turn.cluster;
    if !is_tied_by_changes(service) {
        return false;
    }

    let task = &service.spec.task;
    if let Some((_, node)) = cluster.intent.claims().of_slot(service, task, slot.1).first() {
        return *node == turn.own;
    }

    // Several nodes can have a copy from a time when the service had more replicas.
    let assigned = cluster.plan.assignments.get(&slot);
    let holders = other_holders(cluster, service.id).chain([turn.own]);
    holders.min_by_key(|node| (Some(node) != assigned, *node)) == Some(turn.own)
}

/// Like [`stops_first`], but also for the reason that only the task's own node knows.
pub(crate) fn exits_before_move(task: &Task, cluster: StateRef<'_>, service: &Service, goal: &Goal<'_>) -> bool {
    stops_first(service, goal) || may_write_at_stop(task, cluster)
}

/// Returns `true` if a task must exit before its slot moves, because what it writes as it stops would tie the slot.
/// Redis, for example, may have all its data in memory until then.
fn may_write_at_stop(task: &Task, cluster: StateRef<'_>) -> bool {
    task.has_anonymous_volume
        && !task.report.state.is_final()
        && cluster.intent.has_homes()
        && cluster
            .intent
            .service(&task.report.service)
            .is_some_and(|it| is_tied_by_changes(it) && it.spec.stops_first())
}

/// Returns `true` if a changed anonymous volume ties the service to its node.
fn is_tied_by_changes(service: &Service) -> bool {
    service.spec.mode == Mode::Replicated && service.spec.replicas == 1 && service.spec.stays_with_data()
}

/// Returns the other nodes that are up and have a changed anonymous volume of a service, or may be about to.
fn other_holders(cluster: StateRef<'_>, service: ServiceId) -> impl Iterator<Item = NodeId> + '_ {
    let others = cluster.membership.others_up().iter().copied();
    others.filter(move |node| cluster.reports.of(node).is_some_and(|report| report.anonymous_data.contains(&service)))
}

/// Returns `true` if the node to which a slot is assigned is another node, and has started a task in the slot.
fn has_started_elsewhere(cluster: StateRef<'_>, (service, slot): Slot) -> bool {
    let report = cluster.plan.assignments.get(&(service, slot)).and_then(|node| cluster.reports.of(node));
    let mut tasks = report.into_iter().flat_map(|report| report.tasks_in(service, slot..=slot));
    tasks.any(|task| matches!(task.state, TaskState::Starting | TaskState::Running))
}
