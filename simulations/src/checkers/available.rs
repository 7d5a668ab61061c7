//! Promise 4: once all replicas run, none is missing, whichever node is drained, returns or joins; and when a node is
//! lost only its own are, until they run elsewhere.
//!
//! Checked once the healed world has been right for a while, since faults end tasks before, and not while all nodes
//! but one are lost. Rollouts, which may stop as many tasks as their parallelism says, have ended then; `steps` checks
//! them while nodes die; one that waits for room may go on later. Excused are its slots; unassigned slots; slots whose
//! node still runs a task of an unassigned one, or has given them up; slots with a bad image; fenced services, which
//! stop before they start elsewhere; jobs; and global services, whose slots go with their nodes.

use std::collections::BTreeSet;

use shoal_cluster::intent::model::service::Mode;
use shoal_cluster::{Cluster, ServiceId, TaskOrder};

use super::replicas;
use crate::node::Node;
use crate::workload;
use crate::world::World;

/// The slots that must not be empty.
#[derive(Debug, Default)]
pub(crate) struct Available {
    all: BTreeSet<(ServiceId, u32)>,
    /// Those that were lost with their node, or stopped for lack of room, and have not started since.
    missing: BTreeSet<(ServiceId, u32)>,
}

impl Available {
    /// Returns the slots that run now and are to go on.
    pub(crate) fn note(world: &World) -> Self {
        let Some((_, core)) = world.up().next() else { return Self::default() };
        let running = world.nodes.iter().flat_map(|node| node.containers.running());
        let waits: BTreeSet<ServiceId> = core.intent().rolling().map(|service| service.id).collect();
        let plain = |order: &&TaskOrder| {
            let service = core.intent().service(&order.service).filter(|service| !waits.contains(&service.id));
            service.is_some_and(|service| service.spec.mode == Mode::Replicated && !service.spec.is_fenced())
        };
        let all = running.filter(plain).map(|order| (order.service, order.slot)).collect();
        Self { all, missing: BTreeSet::new() }
    }

    /// A container runs.
    pub(crate) fn runs(&mut self, order: &TaskOrder) {
        self.missing.remove(&(order.service, order.slot));
    }

    /// Records a container that was lost with its machine.
    pub(crate) fn lost(&mut self, order: &TaskOrder) {
        self.missing.insert((order.service, order.slot));
    }

    /// Records that a node stops a container, which it may have to do though no other runs.
    pub(crate) fn stops(&mut self, nodes: &[Node], node: usize, order: &TaskOrder) {
        let slot = (order.service, order.slot);
        // What a released node knows is read from others.
        let core = nodes[node].core().or_else(|| nodes.iter().find_map(Node::core));
        if core.is_some_and(|core| is_excused(core, nodes, slot)) {
            self.missing.insert(slot);
        }
    }

    /// Checks, after a node has ended a container, that another runs in its slot.
    pub(crate) fn ended(&self, nodes: &[Node], order: &TaskOrder) -> Result<(), String> {
        let slot = (order.service, order.slot);
        let runs =
            || nodes.iter().flat_map(|node| node.containers.running()).any(|there| (there.service, there.slot) == slot);
        if !self.all.contains(&slot) || self.missing.contains(&slot) || runs() {
            return Ok(());
        }
        let (slot, name, revision) = (order.slot, &order.service_name, order.revision);
        Err(format!("slot {slot} of {name} is empty after revision {revision}, though nothing was lost"))
    }
}

fn is_excused(core: &Cluster, nodes: &[Node], slot: (ServiceId, u32)) -> bool {
    let wanted = core.intent().service(&slot.0).filter(|service| service.spec.has_slot(slot.1));
    let (Some(service), Some(at)) = (wanted, core.plan().assignments.get(&slot)) else { return true };
    let past = core.reports().of(at).into_iter().flat_map(|report| &report.attempts);
    let over = past.filter(|((id, number, _), past)| (*id, *number) == slot && past.is_over()).count() > 0;
    let flawed = workload::is_flawed(core, service.effective(core.intent().verdict(service)).1);
    // By the state of the node: the task of the unassigned slot may have ended by now.
    let told = core.reports().of(at).into_iter().flat_map(|report| report.tasks.values());
    let mut live = told.filter(|task| !task.state.is_final());
    let crowded = live.any(|task| core.plan().assignments.get(&(task.service, task.slot)).is_none());
    over || flawed || crowded || replicas::crowded(nodes, core).contains(at)
}
