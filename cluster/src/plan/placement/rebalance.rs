//! Moves running slots to stable nodes, a few at a time.
//!
//! Every move goes from a node with a surplus to a node with a deficit, so rebalancing ends and never swaps slots. A
//! move also needs one of two reasons: its service is spread unevenly, or the new node has asked for its share. No
//! move begins towards a settled node. See `docs/internals/placement.md#rebalancing`.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use super::layout::Layout;
use super::{NOWHERE, Phase, Room, STRICT_SLOTS};
use crate::reports::stability::Stability;

/// The surplus that a node may have of a service with more than [`STRICT_SLOTS`] slots. The target spreads such
/// services only approximately, so it can shift by this much when another node fails.
const SURPLUS_MAX: u32 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reason {
    UnevenService,
    NodeWantsShare,
}

/// Finds all moves by carrying them out on a layout.
struct Search<'a> {
    layout: Layout<'a>,
    /// The usage of each node, including the slots that leave it. Their room is free only after they have moved.
    occupied: Vec<Room>,
    /// The number of unpinned slots that each node has in the target.
    target_totals: Vec<usize>,
    /// The slots that should move and their new nodes, by service, in the order in which they move.
    moves: BTreeMap<usize, Vec<(u32, u16)>>,
    /// The slots whose task runs although a duplicate has finished the slot. No node would start a successor.
    last_tasks: BTreeSet<u32>,
}

/// Returns the node of each slot after the moves that may happen now, and the nodes to which a move could begin.
///
/// `phases` holds the phase of each slot's task on its node in `layout`. `successors` lists the slots and nodes of the
/// tasks that are starting, running or about to restart next to a better task.
pub(super) fn apply(
    layout: Layout<'_>,
    phases: &[Option<Phase>],
    successors: &[(u32, u16)],
    last_tasks: BTreeSet<u32>,
) -> (Vec<u16>, BTreeSet<u16>) {
    let target = layout.target;
    let mut nodes = layout.nodes.clone();
    let mut search = Search::new(layout, last_tasks);
    for (slot, to) in successors {
        search.continue_move(*slot, *to);
    }
    let begun: BTreeSet<(u32, u16)> = search.moves.values().flatten().copied().collect();

    let services = search.services_with_surplus();
    search.find_moves(&services, Reason::UnevenService);
    let mut receivers = search.possible_receivers(&services);
    search.find_moves(&services, Reason::NodeWantsShare);
    let moves = search.moves;
    receivers.extend(moves.values().flatten().filter(|one| !begun.contains(one)).map(|(_, node)| *node));

    for (service, moves) in moves {
        let moves_max = target.inputs.services[service].moves_max.unwrap_or(0);
        let moves_max = if target.inputs.moves_at_once { usize::MAX } else { moves_max as usize };
        if moves_max == 0 {
            continue;
        }

        // A slot that is about to run counts against the limit, because it may be in the middle of a move. Such a
        // slot is also free to move, or a task that stops before it moves would get its slot back.
        let is_changing = |slot: usize| matches!(phases[slot], None | Some(Phase::Starting | Phase::Stopping));
        let placed = target.services[service].range().filter(|slot| nodes[*slot] != NOWHERE);
        let changing = placed.filter(|slot| !target.slots.is_pinned(*slot) && is_changing(*slot)).count();

        let is_free = |slot: usize| is_changing(slot) || phases[slot] == Some(Phase::Finished);
        let (free, limited): (Vec<_>, Vec<_>) = moves.into_iter().partition(|(slot, _)| is_free(*slot as usize));

        // The moves that have begun come first. Other slots that are changing only keep new moves from beginning.
        let continuing = limited.iter().take(moves_max).take_while(|one| begun.contains(one)).count();
        let allowed = moves_max.saturating_sub(changing).max(continuing);

        for (slot, node) in free.into_iter().chain(limited.into_iter().take(allowed)) {
            nodes[slot as usize] = node;
        }
    }

    (nodes, receivers)
}

impl<'a> Search<'a> {
    fn new(layout: Layout<'a>, last_tasks: BTreeSet<u32>) -> Self {
        let slots = &layout.target.slots;
        let mut target_totals = alloc::vec![0; layout.used.len()];
        for (slot, node) in slots.node.iter().enumerate() {
            if *node != NOWHERE && !slots.is_pinned(slot) {
                target_totals[usize::from(*node)] += 1;
            }
        }

        Self { occupied: layout.used.clone(), layout, target_totals, moves: BTreeMap::new(), last_tasks }
    }

    fn services_with_surplus(&self) -> Vec<usize> {
        let inputs = &self.layout.target.inputs;
        (0..inputs.services.len())
            .filter(|service| inputs.services[*service].moves_max.is_some())
            .filter(|service| !inputs.services[*service].not_rebalanced)
            .filter(|service| self.layout.surpluses(*service).next().is_some())
            .collect()
    }

    fn find_moves(&mut self, services: &[usize], reason: Reason) {
        for service in services.iter().copied() {
            let deficits = self.layout.deficits(service);
            let deficits: Vec<u16> = deficits.filter(|to| self.stability(*to) != Some(Stability::Settled)).collect();
            for to in deficits {
                while let Some(slot) = self.next_slot(service, to, reason) {
                    self.move_slot(service, slot, to);
                }
            }
        }
    }

    /// Returns the nodes that could still even out a service.
    ///
    /// Nodes that are merely stable are included, so that the result is the same before and after a settled node asks
    /// for a move. The node could otherwise change its report back and forth.
    fn possible_receivers(&self, services: &[usize]) -> BTreeSet<u16> {
        let deficits = services.iter().flat_map(|service| self.layout.deficits(*service).map(|to| (*service, to)));
        deficits
            .filter(|(_, to)| self.stability(*to) != Some(Stability::WantsShare))
            .filter(|(service, to)| self.next_slot(*service, *to, Reason::UnevenService).is_some())
            .map(|(_, to)| to)
            .collect()
    }

    fn stability(&self, node: u16) -> Option<Stability> {
        let target = self.layout.target;
        target.inputs.stability.get(&target.topology.nodes[usize::from(node)].id).copied()
    }

    /// Keeps a move that has begun, even if a move that finished earlier has taken away its reason.
    fn continue_move(&mut self, slot: u32, to: u16) {
        let service = self.layout.service_of(slot);
        let from = self.layout.nodes[slot as usize];
        if self.layout.count(service, from).has_surplus() && self.accepts(service, to, Reason::UnevenService) {
            self.move_slot(service, slot, to);
        }
    }

    fn move_slot(&mut self, service: usize, slot: u32, to: u16) {
        let occupied = &mut self.occupied[usize::from(to)];
        *occupied = occupied.with(self.layout.target.services[service].reserved);
        self.layout.set(slot, to);
        self.moves.entry(service).or_default().push((slot, to));
    }

    /// Returns the slot of a service that should move to a node next.
    fn next_slot(&self, service: usize, to: u16, reason: Reason) -> Option<u32> {
        if !self.accepts(service, to, reason) {
            return None;
        }

        let target = self.layout.target;
        let branch_counts = self.layout.branch_counts(service);
        let sources =
            self.layout.surpluses(service).filter(|from| self.gives(service, *from, to, reason, &branch_counts));

        // The slot comes from the node with the most slots. Slots that reach their node in the target are preferred.
        let slots = sources.flat_map(|from| {
            let range = target.services[service].range();
            let own = self.layout.slots[usize::from(from)].range(range.start as u32..range.end as u32);
            own.filter(|slot| !self.last_tasks.contains(slot)).map(move |slot| (from, *slot))
        });
        let best = slots.max_by_key(|(from, slot)| {
            let preferred = target.slots.node[*slot as usize];
            (self.layout.count(service, *from).actual, preferred == to, preferred != *from, *slot)
        });
        best.map(|(_, slot)| slot)
    }

    /// Returns `true` if a node can take another slot of a service for this reason.
    fn accepts(&self, service: usize, to: u16, reason: Reason) -> bool {
        let target = self.layout.target;
        let node = usize::from(to);
        let stability = self.stability(to);

        let is_willing = match reason {
            Reason::UnevenService => stability.is_some(),
            Reason::NodeWantsShare => {
                stability == Some(Stability::WantsShare) && self.layout.slots[node].len() < self.target_totals[node]
            }
        };
        is_willing
            && self.layout.count(service, to).has_deficit()
            && self.occupied[node].with(target.services[service].reserved).fits(&target.rooms[node])
    }

    /// Returns `true` if a node with a surplus should give a slot of a service to another node for this reason.
    fn gives(&self, service: usize, from: u16, to: u16, reason: Reason, branch_counts: &BTreeMap<usize, u32>) -> bool {
        let from_count = self.layout.count(service, from);
        let to_count = self.layout.count(service, to);

        // If the nodes are in different branches, the counts of the first branches that differ decide.
        let mut branches = self.layout.branches_of(service, from).into_iter().zip(self.layout.branches_of(service, to));
        let count = |branch: usize| branch_counts.get(&branch).copied().unwrap_or(0);
        let branches = branches.find(|(from, to)| from != to).map(|(from, to)| (count(from), count(to)));

        let is_strict = self.layout.target.services[service].replicas <= STRICT_SLOTS;
        let compared = branches.or(is_strict.then_some((from_count.actual, to_count.actual)));
        match (reason, compared) {
            (Reason::UnevenService, Some((from_slots, to_slots))) => from_slots > to_slots + 1,
            (Reason::UnevenService, None) => from_count.actual > from_count.target + SURPLUS_MAX,
            (Reason::NodeWantsShare, _) => {
                let has_too_many = self.layout.slots[usize::from(from)].len() > self.target_totals[usize::from(from)];
                has_too_many && compared.is_none_or(|(from_slots, to_slots)| from_slots > to_slots)
            }
        }
    }
}
