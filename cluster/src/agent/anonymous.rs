//! Claims the anonymous volumes that this node's tasks have changed.
//!
//! Only the slot of a service with one replica is tied to such a volume. Several replicas are interchangeable, so
//! their volumes only keep them from being rebalanced. See `docs/internals/placement.md#anonymous-volumes`.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::time::Duration;

use super::reconcile::task_spec;
use super::rolling::wake;
use super::task::Task;
use super::{Agent, AgentAction, Slot};
use crate::clock::Now;
use crate::id::{NodeId, ServiceId, TaskId};
use crate::intent::model::service::container::VolumeName;
use crate::intent::model::service::mounts::MountClass;
use crate::intent::model::service::{Mode, Service, TaskSpec, anonymous};
use crate::plan::StateRef;
use crate::reports::task::TaskState;
use crate::reports::waits::Wait;

/// How long after its start a daemon waits for the cluster to move to a format with claims, before it starts a slot
/// whose data may be elsewhere. A cluster that was stopped as a whole gets there once all daemons have started.
const FORMAT_WAIT: Duration = Duration::from_secs(30);

#[derive(Clone, Debug, Default)]
pub(super) struct AnonymousVolumes {
    /// The volumes on this node whose contents differ from their image.
    changed: BTreeSet<VolumeName>,
    /// The slots that have continued on another node since they wrote to their volumes here.
    superseded: BTreeSet<Slot>,
    /// The slots whose current or next task here mounts a changed volume.
    pub(super) slots: BTreeSet<Slot>,
}

impl Agent {
    /// Replaces the set of changed volumes. It takes effect at the next reconciliation.
    pub fn set_changed_volumes(&mut self, names: BTreeSet<VolumeName>) {
        self.anonymous.changed = names;
    }

    pub(super) fn mark_anonymous_volume(&mut self, id: TaskId) {
        if let Some(task) = self.tasks.get_mut(&id) {
            task.has_anonymous_volume = true;
        }
    }

    pub(super) fn watch_anonymous_volumes(&mut self, cluster: StateRef<'_>) {
        let claims = cluster.intent.claims();
        let mut by_slot: BTreeMap<Slot, (&Service, Vec<VolumeName>)> = BTreeMap::new();
        let mut in_use = BTreeSet::new();
        for name in self.anonymous.changed.difference(&self.held_volumes) {
            let Some((owner, slot)) = anonymous::owner(name) else { continue };
            let Some(service) = cluster.intent.service_named(&owner).filter(|it| it.spec.has_slot(slot)) else {
                continue;
            };

            if claims.uses_anonymous(service, &service.spec.task, slot, name) {
                by_slot.entry((service.id, slot)).or_insert((service, Vec::new())).1.push(name.clone());
            } else if self.mounts_anonymous(cluster, service, slot, name) {
                // The successor may be waiting for this task to exit, so that its named volume can inherit the files.
                in_use.insert((service.id, slot));
            }
        }

        self.anonymous.slots = by_slot.keys().copied().chain(in_use).collect();
        self.anonymous.superseded.retain(|slot| by_slot.contains_key(slot));
        let may_write = self.tasks.values().filter(|task| may_write_at_stop(task, cluster));
        let mut reported: BTreeSet<ServiceId> = may_write.map(|task| task.report.service).collect();
        for (slot, (service, names)) in by_slot {
            // A slot that returns continues with its old files only if no other node can have newer ones.
            let is_assigned = cluster.plan.assignments.get(&slot) == Some(&self.own);
            if self.runs_slot(slot) || (is_assigned && other_holders(cluster, service.id).next().is_none()) {
                self.anonymous.superseded.remove(&slot);
            } else if !is_assigned && has_started_elsewhere(cluster, slot) {
                self.anonymous.superseded.insert(slot);
            }
            if self.anonymous.superseded.contains(&slot) {
                continue;
            }

            reported.insert(service.id);
            if cluster.intent.has_homes() && self.may_claim(cluster, service, slot) {
                let unclaimed = names.into_iter().filter(|name| claims.node_of(name).is_none());
                self.actions.extend(unclaimed.map(AgentAction::ClaimVolume));
            }
        }

        if cluster.reports.of(&self.own).map_or(!reported.is_empty(), |report| report.anonymous_data != reported) {
            self.actions.push_back(AgentAction::ReportAnonymousData(reported));
        }
    }

    /// Returns `true` if a task on this node has not exited and mounts an anonymous volume.
    fn mounts_anonymous(&self, cluster: StateRef<'_>, service: &Service, slot: u32, name: &VolumeName) -> bool {
        let live =
            self.tasks.values().filter(|task| task.slot() == (service.id, slot) && !task.report.state.is_final());
        let mut specs = live.filter_map(|task| task_spec(service, task.report.revision));
        specs.any(|spec| cluster.intent.claims().uses_anonymous(service, spec, slot, name))
    }

    /// Returns `true` if this node's copies of a slot's volumes are the ones with which the slot must continue.
    fn may_claim(&self, cluster: StateRef<'_>, service: &Service, slot: Slot) -> bool {
        if !is_tied_by_changes(service) {
            return false;
        }

        let task = &service.spec.task;
        if let Some((_, node)) = cluster.intent.claims().of_slot(service, task, slot.1).first() {
            return *node == self.own;
        }

        // Several nodes can have a copy from a time when the service had more replicas.
        let assigned = cluster.plan.assignments.get(&slot);
        let holders = other_holders(cluster, service.id).chain([self.own]);
        holders.min_by_key(|node| (Some(node) != assigned, *node)) == Some(self.own)
    }

    /// Returns the reason why a slot must not start here, if another node may be about to claim its data.
    pub(super) fn claim_wait(
        &mut self,
        now: Now,
        cluster: StateRef<'_>,
        service: &Service,
        slot: Slot,
        task: &TaskSpec,
    ) -> Option<Wait> {
        let has_data_here = self.anonymous.slots.contains(&slot) && !self.anonymous.superseded.contains(&slot);
        if !service.spec.stays_with_data() || has_data_here {
            return None;
        }

        let has_holder = is_tied_by_changes(service) && other_holders(cluster, service.id).next().is_some();
        let is_free = || cluster.intent.claims().of_slot(service, task, slot.1).is_empty();
        if cluster.intent.has_homes() {
            return (has_holder && is_free()).then_some(Wait::OtherWriter);
        }

        let has_path = task.container.classified().any(|(_, class)| matches!(class, MountClass::HostPath(_)));
        let until = self.takeover.began? + FORMAT_WAIT;
        let is_own = self.takeover.resident.contains(&slot) || self.ran_here_last(slot);
        let existed = self.takeover.known_at_start.contains(&service.id);
        let may_rise = now.mono < until && !cluster.intent.is_format_held();
        let waits = (has_holder || has_path) && existed && !is_own && may_rise && is_free();
        if waits {
            wake(&mut self.wake_at, until);
        }
        waits.then_some(Wait::VolumeElsewhere)
    }
}

/// Returns `true` if a task must exit before its slot moves, because what it writes as it stops would tie the slot.
/// Redis, for example, may have all its data in memory until then.
pub(super) fn may_write_at_stop(task: &Task, cluster: StateRef<'_>) -> bool {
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
