//! Promise 4: once all replicas run, a drain, a returning node or a joining node takes none of them down. When a node
//! fails, only that node's replicas are missing, until they run elsewhere.
//!
//! The check starts once the healed world has been stable for a while, because faults stop tasks before that. It is
//! suspended while only one node survives. Rollouts may stop tasks, but they have finished by then, and the `steps`
//! command checks them separately.
//!
//! These slots are exempt:
//!
//! - slots of a rollout that still waits for room, and outdated slots that a finished rollout passed over
//! - unassigned slots, and slots whose node still runs a task of an unassigned slot
//! - slots that have no attempts left, or that have a bad image
//! - slots of fenced services, which stop before they start elsewhere
//! - slots that write to a share, on a node without a majority
//! - slots of jobs and global services
//!
//! A single-writer slot ([`super::writers`]) may be empty only while it moves. Unless its node is drained or leaving,
//! no more slots of the service may be moving than the update parallelism allows.

use std::collections::BTreeSet;

use shoal_cluster::intent::model::node::Availability;
use shoal_cluster::intent::model::service::Mode;
use shoal_cluster::plan::rollout::{Goal, Stage};
use shoal_cluster::{Cluster, ServiceId, TaskOrder};

use super::assertions::Assertion;
use super::exceptions::Exception;
use super::room;
use super::{replicas, writers};
use crate::daemon::Daemon;
use crate::node::Node;
use crate::released::EARLY_FORMAT_MAX;
use crate::workload;
use crate::world::World;

/// The slots that must not be empty.
#[derive(Debug, Default)]
pub(crate) struct Available {
    all: BTreeSet<(ServiceId, u32)>,
    /// The slots whose task was lost with its node or stopped for an allowed reason, and has not been replaced yet.
    missing: BTreeSet<(ServiceId, u32)>,
    /// The missing single-writer slots that were stopped in their turn to move.
    moving: BTreeSet<(ServiceId, u32)>,
}

impl Available {
    /// Records the slots that run now and must keep running.
    pub(crate) fn note(world: &World) -> Self {
        let Some((_, core)) = world.up().next() else { return Self::default() };
        let running = world.nodes.iter().flat_map(|node| node.containers.running());
        let waits: BTreeSet<ServiceId> = core.intent().rolling().map(|service| service.id).collect();
        let plain = |order: &&TaskOrder| {
            let service = core.intent().service(&order.service).filter(|service| !waits.contains(&service.id));
            service.is_some_and(|service| {
                let goal = Goal::of(service, core.intent().verdict(service));
                let awaits_update = goal.stage == Stage::Settled && order.revision != goal.target.revision;
                service.spec.mode == Mode::Replicated && !service.spec.is_fenced() && !awaits_update
            })
        };

        let all = running
            .filter(|order| !Exception::AvailableNotPlain.when(!plain(order)))
            .map(|order| (order.service, order.slot))
            .collect();
        Self { all, ..Self::default() }
    }

    /// Records that a container has started running.
    pub(crate) fn runs(&mut self, order: &TaskOrder) {
        self.missing.remove(&(order.service, order.slot));
        self.moving.remove(&(order.service, order.slot));
    }

    /// Records that a container has exited by itself or failed to start. That ends the move of its slot.
    pub(crate) fn exited(&mut self, order: &TaskOrder) {
        self.moving.remove(&(order.service, order.slot));
    }

    /// Records a container that was lost with its machine.
    pub(crate) fn lost(&mut self, order: &TaskOrder) {
        self.missing.insert((order.service, order.slot));
    }

    /// Records that a node stops a container. Some stops are allowed although no successor runs.
    pub(crate) fn stops(&mut self, nodes: &[Node], node: usize, order: &TaskOrder) -> Result<(), String> {
        let slot = (order.service, order.slot);
        // The state of a released core cannot be read, so use another node's state in that case.
        let core = nodes[node].core().or_else(|| nodes.iter().find_map(Node::core));
        let own = nodes[node].id;
        let is_allowed_for_release = match &nodes[node].daemon {
            // Early releases have a bug: the first part of a new report confirms the tasks from before a restart.
            Some(Daemon::Released(old)) if old.format() <= EARLY_FORMAT_MAX => old.has_partial_report(),
            // Later releases stop a single writer before it moves, as the current core does.
            Some(Daemon::Released(old)) => {
                old.assignment(slot) != Some(own) && core.is_some_and(|core| writers::stops_first(core, &order.service))
            }
            Some(Daemon::Current(_)) | None => false,
        };
        if Exception::AvailableRelease.when(is_allowed_for_release)
            || core.is_some_and(|core| is_excused(core, nodes, slot))
            || nodes[node].core().is_some_and(|core| writers::yields_share(core, order))
        {
            self.missing.insert(slot);
            return Ok(());
        }

        let departs = |core: &&Cluster| {
            core.plan().assignments.get(&slot) != Some(&own) && writers::stops_first(core, &order.service)
        };
        let Some(core) = nodes[node].core().filter(departs) else { return Ok(()) };
        self.missing.insert(slot);

        let is_drained =
            core.intent().nodes().get(&own).is_some_and(|node| node.spec.availability == Availability::Drain);
        let has_successor = nodes
            .iter()
            .flat_map(|node| node.containers.running())
            .any(|other| (other.service, other.slot) == slot && other.id != order.id);
        if !self.all.contains(&slot) || has_successor || is_drained || core.membership().own().meta.leaving {
            return Ok(());
        }

        self.moving.insert(slot);
        let moving = self.moving.range((order.service, 0)..=(order.service, u32::MAX)).count();
        let limit = core.intent().service(&order.service).map_or(0, |service| service.spec.update.parallelism as usize);
        Assertion::AvailableWriterMoves.reach_if(limit > 0);
        if limit > 0 && moving > limit {
            return Err(format!("moves {moving} slots of {} at once, but the limit is {limit}", order.service_name));
        }
        Ok(())
    }

    /// Checks that another container runs in the slot after a stopped container has exited.
    pub(crate) fn ended(&self, nodes: &[Node], order: &TaskOrder) -> Result<(), String> {
        let slot = (order.service, order.slot);
        let runs =
            || nodes.iter().flat_map(|node| node.containers.running()).any(|there| (there.service, there.slot) == slot);
        if !self.all.contains(&slot) || self.missing.contains(&slot) {
            return Ok(());
        }

        Assertion::Available.reach();
        if runs() {
            return Ok(());
        }
        Err(format!(
            "slot {} of {} is empty after revision {} stopped, although no node failed",
            order.slot, order.service_name, order.revision
        ))
    }
}

fn is_excused(core: &Cluster, nodes: &[Node], slot: (ServiceId, u32)) -> bool {
    let wanted = core.intent().service(&slot.0).filter(|service| service.spec.has_slot(slot.1));
    let (Some(service), Some(at)) = (wanted, core.plan().assignments.get(&slot)) else {
        Exception::AvailableUnassigned.record();
        return true;
    };

    let past = core.reports().of(at).into_iter().flat_map(|report| &report.attempts);
    let over = past.into_iter().any(|((id, number, _), past)| (*id, *number) == slot && past.is_over());
    let flawed = workload::is_flawed(core, service.effective(core.intent().verdict(service)).1);

    // Use the reports as the stopping node sees them, because the task of the unassigned slot may have exited since.
    let crowded = room::is_reported_full(nodes, core, &core.plan().assignments, at);
    Exception::AvailableNoSuccessor.when(over || flawed || crowded || replicas::crowded(nodes, core).contains(at))
}
