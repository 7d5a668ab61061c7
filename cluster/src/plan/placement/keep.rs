//! Keeps slots on the nodes where their tasks are, and places the other slots around them.
//!
//! Nodes start the newly placed slots at different times, and every start changes the inputs. A task that starts on
//! its assigned node must not change any other assignment. The rules therefore never compare the loads of nodes across
//! services, and rely on the target for that balance. See `docs/internals/placement.md#rebalancing`.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::cmp::Reverse;

use super::layout::Layout;
use super::number::mix;
use super::{NOWHERE, Phase, Placement, Room, rebalance, stranded};
use crate::id::{NodeId, ServiceId};

/// A placement that differs from its target because of the tasks that already exist.
#[derive(Clone, Debug, Default)]
pub(super) struct Adjusted {
    /// The node of each slot.
    pub(super) nodes: Vec<u16>,
    /// The free capacity of each node. Empty unless a slot is pending.
    pub(super) remaining: Vec<Room>,
    /// The nodes for which [`Placement::is_receiving`] returns `true`.
    receivers: BTreeSet<u16>,
    /// Whether a slot has taken the place of other slots, or has given way to a stranded task.
    has_made_room: bool,
}

/// A [`Location`](super::Location) on an eligible node, with indices instead of ids.
#[derive(Clone, Copy, Debug)]
struct Task {
    slot: u32,
    node: u16,
    phase: Phase,
    /// Whether this is the task that its slot should keep.
    is_best: bool,
}

impl Placement {
    /// Returns `true` if a move to this node has yet to begin, or could begin if the node were not settled.
    ///
    /// A move that has begun continues by itself, and may never end if its tasks keep failing.
    pub fn is_receiving(&self, node: &NodeId) -> bool {
        let adjusted = self.adjusted.as_ref().zip(self.node_index(node));
        adjusted.is_some_and(|(adjusted, node)| adjusted.receivers.contains(&(node as u16)))
    }

    /// Returns `true` if slots must make room for other slots. Each start can then change the remaining assignments.
    pub fn makes_room(&self) -> bool {
        self.adjusted.as_ref().is_some_and(|adjusted| adjusted.has_made_room)
    }

    /// Derives the final placement from the target, the locations of the tasks and the progress of jobs.
    pub(super) fn adjust(&mut self) {
        self.adjusted = self.around_tasks();

        for (finished, next) in self.runner_successions() {
            let adjusted = self.adjusted.get_or_insert_with(|| Adjusted {
                nodes: self.slots.node.clone(),
                remaining: self.remaining.clone(),
                ..Adjusted::default()
            });
            adjusted.nodes.swap(finished, next);
        }
    }

    /// Returns the placement that the locations of the tasks lead to, or `None` if they agree with the target.
    fn around_tasks(&self) -> Option<Adjusted> {
        let tasks = self.eligible_tasks();
        let is_on_target = |task: &Task| !task.is_best || task.node == self.slots.node[task.slot as usize];
        if tasks.iter().all(is_on_target) && self.stranded(&self.slots.node).is_empty() {
            return None;
        }

        let mut layout = Layout::new(self);
        keep_tasks(&mut layout, &tasks);
        let mut has_made_room = place_others(&mut layout);

        let mut phases = alloc::vec![None; layout.nodes.len()];
        for task in tasks.iter().filter(|task| task.node == layout.nodes[task.slot as usize]) {
            phases[task.slot as usize].get_or_insert(task.phase);
        }
        let mut last_tasks = BTreeSet::new();
        for location in self.inputs.locations.iter().filter(|location| location.phase == Phase::Finished) {
            if let Some(slot) = self.slot_index(location.slot) {
                let phase = *phases[slot].get_or_insert(Phase::Finished);
                if phase == Phase::Running {
                    last_tasks.insert(slot as u32);
                }
            }
        }

        has_made_room |= stranded::divert(&mut layout, &mut phases);

        let mut remaining = Vec::new();
        if layout.nodes.contains(&NOWHERE) {
            remaining.extend(self.rooms.iter().zip(&layout.used).map(|(room, used)| room.minus(*used)));
        }

        // A move continues while its new task restarts, but is called off if that task has finished the slot.
        let has_failed = |task: &Task| task.phase == Phase::Exited && last_tasks.contains(&task.slot);
        let successors = tasks.iter().filter(|task| task.phase <= Phase::Exited && !task.is_best && !has_failed(task));
        let successors: Vec<(u32, u16)> = successors.map(|task| (task.slot, task.node)).collect();
        let (nodes, receivers) = rebalance::apply(layout, &phases, &successors, last_tasks);
        Some(Adjusted { nodes, remaining, receivers, has_made_room })
    }

    pub(super) fn slot_index(&self, (service, slot): (ServiceId, u32)) -> Option<usize> {
        self.services[self.service_index(&service)?].range().nth(slot.checked_sub(1)? as usize)
    }

    /// Returns the tasks of unpinned slots that are on eligible nodes, sorted by slot with the best task first.
    ///
    /// A task on a stable node beats a task on a node that has just returned, so a flapping node gets no slots back.
    fn eligible_tasks(&self) -> Vec<Task> {
        let mut tasks = Vec::with_capacity(self.inputs.locations.len());
        for locations in self.inputs.locations.chunk_by(|one, other| one.slot.0 == other.slot.0) {
            let Some(index) = self.service_index(&locations[0].slot.0) else { continue };
            let service = &self.services[index];
            let pool = &self.topology.pools[self.topology.branches[service.branch].pool];

            let with_task = locations.iter().filter(|location| location.phase != Phase::Finished);
            for location in with_task.filter(|location| (1..=service.replicas).contains(&location.slot.1)) {
                let slot = service.first + location.slot.1 - 1;
                let node = self.node_index(&location.node).map(|node| node as u16);
                if let Some(node) = node.filter(|node| pool.holds(*node) && !self.slots.is_pinned(slot as usize)) {
                    tasks.push(Task { slot, node, phase: location.phase, is_best: false });
                }
            }
        }

        for rivals in tasks.chunk_by_mut(|one, other| one.slot == other.slot) {
            rivals.sort_by_key(|task| {
                let is_stable = self.inputs.stability.contains_key(&self.topology.nodes[usize::from(task.node)].id);
                (task.phase, !is_stable, task.node != self.slots.node[task.slot as usize])
            });
            rivals[0].is_best = true;
        }

        tasks
    }
}

/// Puts slots on the nodes of their tasks. Tasks within a node's target always fit. A surplus stays if there is room.
fn keep_tasks(layout: &mut Layout<'_>, tasks: &[Task]) {
    let target = layout.target;
    for task in tasks.iter().filter(|task| task.is_best && task.node == target.slots.node[task.slot as usize]) {
        layout.set(task.slot, task.node);
    }

    for task in tasks.iter().filter(|task| task.is_best) {
        let service = layout.service_of(task.slot);
        if layout.nodes[task.slot as usize] == NOWHERE && layout.count(service, task.node).has_deficit() {
            layout.set(task.slot, task.node);
        }
    }

    for task in tasks {
        if layout.nodes[task.slot as usize] == NOWHERE && layout.has_room(layout.service_of(task.slot), task.node) {
            layout.set(task.slot, task.node);
        }
    }
}

/// Places the slots that have no task, largest first: on nodes with a deficit, and then on any node with room.
///
/// If that leaves slots without a node, it repacks the slots, and as a last resort evicts others. Returns `true` if
/// either has helped.
fn place_others(layout: &mut Layout<'_>) -> bool {
    let target = layout.target;
    let mut services: Vec<usize> = (0..target.services.len()).collect();
    services.retain(|service| !layout.unplaced(*service).is_empty());
    services.sort_by_key(|service| Reverse(target.services[*service].reserved.size()));

    let slots: Vec<u32> = services.iter().flat_map(|service| layout.unplaced(*service)).collect();
    for service in services.iter().copied() {
        // Without a surplus, every deficit gets filled, so the slower search for the best of them can be skipped.
        if layout.surpluses(service).next().is_none() {
            for slot in layout.unplaced(service) {
                let node = target.slots.node[slot as usize];
                if layout.count(service, node).has_deficit() && layout.has_room(service, node) {
                    layout.set(slot, node);
                }
            }
        }
        fill(layout, service, best_deficit);
    }

    for service in services.iter().copied() {
        fill(layout, service, best_with_room);
    }

    let is_short = slots.iter().any(|slot| layout.nodes[*slot as usize] == NOWHERE);
    if is_short && repack(layout, &services, &slots) {
        return true;
    }

    let mut has_evicted = false;
    for service in services {
        for slot in layout.unplaced(service) {
            if !place_by_eviction(layout, slot) {
                break;
            }
            has_evicted = true;
        }
    }
    has_evicted
}

/// Places these slots of these services again, but lets each service take any node with room before the smaller
/// services fill their deficits. Changes nothing and returns `false` unless all slots then fit.
fn repack(layout: &mut Layout<'_>, services: &[usize], slots: &[u32]) -> bool {
    let original_nodes: Vec<u16> = slots.iter().map(|slot| layout.nodes[*slot as usize]).collect();
    for slot in slots {
        layout.set(*slot, NOWHERE);
    }

    for service in services.iter().copied() {
        fill(layout, service, best_deficit);
        fill(layout, service, best_with_room);
    }

    // A slot that is pending in the target may fit nowhere at all, and must not prevent this step.
    let placed = slots.iter().filter(|slot| layout.nodes[**slot as usize] != NOWHERE).count();
    let is_better = placed > original_nodes.iter().filter(|node| **node != NOWHERE).count()
        && slots.iter().zip(&original_nodes).all(|(slot, node)| {
            let slot = *slot as usize;
            layout.nodes[slot] != NOWHERE || (*node == NOWHERE && layout.target.slots.node[slot] == NOWHERE)
        });
    if !is_better {
        for (slot, node) in slots.iter().zip(original_nodes) {
            layout.set(*slot, node);
        }
    }
    is_better
}

/// Places the unplaced slots of a service on the nodes that `choose` returns, until it returns `None`.
///
/// The nodes are chosen first and matched with slots afterwards, so the result is the same if some slots have started.
fn fill(layout: &mut Layout<'_>, service: usize, choose: fn(&Layout<'_>, usize) -> Option<u16>) {
    let slots = layout.unplaced(service);
    let mut places: BTreeMap<u16, usize> = BTreeMap::new();
    for slot in &slots {
        let Some(node) = choose(layout, service) else { break };
        layout.set(*slot, node);
        *places.entry(node).or_default() += 1;
    }

    let mut others = Vec::new();
    for slot in slots {
        let preferred = layout.target.slots.node[slot as usize];
        if let Some(free) = places.get_mut(&preferred).filter(|free| **free > 0) {
            *free -= 1;
            layout.set(slot, preferred);
        } else {
            others.push(slot);
        }
    }

    let mut rest = places.into_iter().flat_map(|(node, free)| core::iter::repeat_n(node, free));
    for slot in others {
        layout.set(slot, rest.next().unwrap_or(NOWHERE));
    }
}

fn best_deficit(layout: &Layout<'_>, service: usize) -> Option<u16> {
    least_used(layout, service, layout.deficits(service))
}

pub(super) fn best_with_room(layout: &Layout<'_>, service: usize) -> Option<u16> {
    let topology = &layout.target.topology;
    let pool = &topology.pools[topology.branches[layout.target.services[service].branch].pool];
    least_used(layout, service, pool.nodes.iter().copied())
}

/// Returns the node with room that has the fewest slots of a service, in the branches that have the fewest.
fn least_used(layout: &Layout<'_>, service: usize, nodes: impl Iterator<Item = u16>) -> Option<u16> {
    let branch_counts = layout.branch_counts(service);
    nodes.filter(|node| layout.has_room(service, *node)).min_by_key(|node| {
        let branches = layout.branches_of(service, *node).into_iter();
        let branches: Vec<(u32, usize)> =
            branches.map(|branch| (branch_counts.get(&branch).copied().unwrap_or(0), branch)).collect();
        let hash = mix(layout.target.services[service].seed ^ layout.target.topology.nodes[usize::from(*node)].hash);
        (branches, layout.count(service, *node).actual, hash, *node)
    })
}

/// Places a slot on a node with a deficit by moving surplus slots out of its way, which may in turn move others.
/// Changes nothing and returns `false` if any of these slots would be left without a node.
///
/// Each eviction brings the layout closer to the target, so this succeeds if the target has a node for every slot.
fn place_by_eviction(layout: &mut Layout<'_>, first: u32) -> bool {
    let mut original_nodes = BTreeMap::from([(first, NOWHERE)]);
    let mut waiting = alloc::vec![first];

    while let Some(slot) = waiting.pop() {
        let service = layout.service_of(slot);
        if let Some(node) = best_deficit(layout, service).or_else(|| best_with_room(layout, service)) {
            layout.set(slot, node);
            continue;
        }

        let Some(node) = layout.deficits(service).next() else {
            for (slot, node) in original_nodes {
                layout.set(slot, node);
            }
            return false;
        };
        for evicted in evict(layout, slot, node) {
            original_nodes.entry(evicted).or_insert(node);
            waiting.push(evicted);
        }
    }

    true
}

/// Puts a slot on a node with a deficit, and returns the node's surplus slots that no longer fit.
fn evict(layout: &mut Layout<'_>, slot: u32, node: u16) -> Vec<u32> {
    // The surplus is chosen and put back in the same order as in `keep_tasks`.
    let mut surplus = Vec::new();
    for other in layout.slots[usize::from(node)].clone().into_iter().rev() {
        let is_on_target = layout.target.slots.node[other as usize] == node;
        if !is_on_target && layout.count(layout.service_of(other), node).has_surplus() {
            layout.set(other, NOWHERE);
            surplus.push(other);
        }
    }
    layout.set(slot, node);

    let mut evicted = Vec::new();
    for other in surplus.into_iter().rev() {
        if layout.has_room(layout.service_of(other), node) {
            layout.set(other, node);
        } else {
            evicted.push(other);
        }
    }
    evicted
}
