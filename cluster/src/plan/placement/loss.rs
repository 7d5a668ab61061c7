//! Updates a placement after the loss of a node, without recomputing everything.
//!
//! Only the decisions that the loss affects are made again. First, the slots that had their home on the node choose
//! new homes, which can displace other slots. Then every node that gained or lost an offer evaluates its offers again,
//! in order of walk position. A decision depends only on decisions at lower positions, so each decision is final when
//! it is made. The rules have a unique result, so it equals the result of a full computation.
//!
//! If the rounded size of a pool changes, all services in that pool choose their homes again. If that affects many
//! slots, or if a rule depends on the exact number of nodes, the whole placement is recomputed instead.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;

use super::homes::{Moved, SlotCounts};
use super::number::share;
use super::tier::{Offer, POSITIONS, walk};
use super::topology::Closed;
use super::{Inputs, NOWHERE, Placement, Room, homes, limits};
use crate::id::NodeId;
use crate::limits::TASKS_PER_NODE_MAX;

/// The most lost nodes that are handled incrementally. With more, the whole placement is recomputed.
const LOSSES_MAX: usize = 8;

/// The work that is left in an incremental update.
#[derive(Debug, Default)]
struct Dirty {
    /// The nodes that must evaluate their offers of the current tier again. Each entry is the walk position at which
    /// something changed and the node, so the lowest positions come first.
    nodes: BTreeSet<(u8, u16)>,
    /// The nodes whose kept slots may have changed in this tier or in an earlier tier.
    touched: BTreeSet<u16>,
}

impl Placement {
    /// Removes a node. The result equals [`Placement::of`] the inputs without that node.
    pub fn without(&mut self, id: &NodeId) {
        let mut inputs = Inputs::clone(&self.inputs);
        inputs.nodes.retain(|node| node.id != *id);
        self.follow(inputs);
    }

    /// Switches to new inputs. This equals [`Placement::of`], but is much faster if only a few nodes are gone.
    pub fn follow(&mut self, mut inputs: Inputs) {
        // The inputs are usually sorted already, and checking that would take longer than comparing them.
        let lost = losses(&self.inputs, &inputs).or_else(|| {
            inputs.sort();
            losses(&self.inputs, &inputs)
        });
        self.inputs = Arc::new(inputs);

        let is_updated = lost.is_some_and(|lost| lost.iter().all(|node| self.lose(node)));
        if is_updated {
            self.adjust();
        } else {
            let inputs = Arc::unwrap_or_clone(core::mem::take(&mut self.inputs));
            *self = self.recompute(inputs);
        }
    }

    /// Returns `true` if the loss of a node can be handled incrementally. That requires that no slot is pinned or
    /// bound, and that no decision depends on the exact number of nodes.
    fn can_update_incrementally(&self, node: usize) -> bool {
        let slots_max = self.inputs.nodes.len() * TASKS_PER_NODE_MAX;
        let depends_on_node_count = |index: &u16| {
            let service = &self.services[usize::from(*index)];
            self.topology.pools[self.topology.branches[service.branch].pool].holds(node as u16)
                && self.may_fill(service.branch, service.replicas, service.per_node_max)
        };

        let is_uncapped = self.replicas_max.is_some_and(|replicas| replicas as usize <= slots_max);
        let is_free = self.inputs.pinned.is_empty()
            && self.inputs.services.iter().all(|one| one.bindings.is_empty() && one.exclusive.is_empty());
        is_free && is_uncapped && !self.limited_services.iter().any(depends_on_node_count)
    }

    /// Returns `true` if losing a node could make a sub-branch full, so that slots spill into other sub-branches. A
    /// sub-branch is full when an even share of `slots` exceeds what its nodes may run.
    fn may_fill(&self, branch: usize, slots: u32, per_node_max: u32) -> bool {
        let parts = &self.topology.branches[branch].parts;
        let even = slots.div_ceil((parts.len() as u32).max(1));
        let fills = |part: usize| {
            let nodes = self.topology.pools[self.topology.branches[part].pool].nodes.len().saturating_sub(1) as u64;
            u64::from(even) > nodes * u64::from(per_node_max)
        };
        parts.iter().any(|(_, part)| fills(*part) || self.may_fill(*part, even, per_node_max))
    }

    /// Removes a node that is already missing from `self.inputs`. Returns `false` if the incremental update is not
    /// possible. The placement may then be inconsistent and must be recomputed.
    pub(super) fn lose(&mut self, id: &NodeId) -> bool {
        let open = self.node_index(id).filter(|node| self.topology.nodes[*node].open);
        let Some(node) = open.filter(|node| self.can_update_incrementally(*node)) else { return false };

        let closed = self.topology.close(node as u16);
        if limits::small(&self.topology) != self.limits.small {
            return false;
        }

        let Some(mut moved) = self.rehome(&closed) else { return false };
        let in_recounted = |branch: usize| closed.recounted.contains(&self.topology.branches[branch].pool);
        let recounted = self.topology.services(in_recounted);
        let limits = self.limits_after(&closed);
        for nodes in self.globals.values_mut() {
            nodes.retain(|other| usize::from(*other) != node);
        }

        let mut dirty = Dirty::default();
        let mut leftovers: Vec<u32> = core::mem::take(&mut self.leftovers);
        for tier in 0..self.tiers.len() {
            // Find the nodes that are affected by changes in earlier tiers, in their limits or in shares.
            let affected = dirty.touched.iter().filter(|node| self.is_affected_by_room(tier, **node));
            dirty.nodes = affected.map(|node| (0, *node)).collect();
            self.update_limits(tier, &limits, &mut dirty.nodes);
            self.update_displaced_max(tier, &recounted, &mut dirty);

            // Move the offers of the lost node, and of the slots that have a new home.
            if !self.vacate(tier, node, &closed, &mut dirty) {
                return false;
            }
            for (slot, from) in moved.remove(&tier).unwrap_or_default() {
                self.go_home(tier, slot, (usize::from(from) != node).then_some(from), &mut dirty);
            }

            // Propagate the changes. Each evaluation can cause changes only at higher positions.
            while let Some((position, dirty_node)) = dirty.nodes.pop_first() {
                dirty.touched.insert(dirty_node);
                self.reevaluate(tier, position, dirty_node, &mut dirty, &mut leftovers);
            }
        }

        leftovers.retain(|slot| self.slots.position[*slot as usize] == POSITIONS);
        leftovers.sort_by_key(|slot| (core::cmp::Reverse(self.service_of(*slot).reserved.size()), *slot));
        leftovers.dedup();
        self.leftovers = leftovers;
        self.replace_leftovers();

        true
    }

    /// Chooses new homes for all services that use a pool whose rounded size has changed.
    ///
    /// Returns the moved slots of each tier, each with its old home. Returns `None` if a full computation is needed or
    /// would be about as fast.
    fn rehome(&mut self, closed: &Closed) -> Option<BTreeMap<usize, Vec<(u32, u16)>>> {
        if closed.is_emptied {
            return None;
        }
        let mut moved: BTreeMap<usize, Vec<(u32, u16)>> = BTreeMap::new();
        if closed.recounted.is_empty() {
            return Some(moved);
        }

        let affected = self.topology.services(|branch| self.topology.has_leaf(branch, &closed.recounted));
        let affected = || affected.iter().map(|index| &self.services[*index]);
        if affected().map(|service| service.replicas as usize).sum::<usize>() > self.slots.node.len() / 4 {
            return None;
        }

        let mut taken = SlotCounts::new(&self.topology);
        for service in affected().filter(|service| !service.global) {
            let before: Vec<u16> = self.slots.home[service.range()].to_vec();
            self.slots.home[service.range()].fill(NOWHERE);
            homes::settle(&self.topology, service, &mut self.slots, &mut taken);

            for (index, from) in service.range().zip(before) {
                let to = self.slots.home[index];
                if to != from {
                    moved.entry(service.tier).or_default().push((index as u32, from));
                    if to == NOWHERE || from == NOWHERE {
                        return None;
                    }
                }
            }
        }

        Some(moved)
    }

    /// Updates [`Service::displaced_max`](super::Service::displaced_max) of the `concerned` services, whose pool has
    /// a new rounded size. Every node that got an offer from a displaced slot of theirs becomes dirty.
    fn update_displaced_max(&mut self, tier: usize, concerned: &[usize], dirty: &mut Dirty) {
        for index in concerned.iter().copied() {
            let service = &self.services[index];
            if service.tier != tier || service.global {
                continue;
            }

            let pool = self.topology.branches[service.branch].pool;
            let limit = service.cap_per_node(share(service.replicas, self.topology.pools[pool].count()));
            if service.displaced_max == limit {
                continue;
            }

            for slot in service.range().filter(|slot| !self.slots.is_pinned(*slot)) {
                for position in 1..=self.slots.position[slot].min(POSITIONS - 1) {
                    dirty.nodes.insert((position, walk(&self.topology, service, &self.slots, slot as u32, position)));
                }
            }

            self.services[index].displaced_max = limit;
        }
    }

    /// Moves a slot's first offer to its new home. `from` is the old home, unless that is the lost node.
    fn go_home(&mut self, tier: usize, slot: u32, from: Option<u16>, dirty: &mut Dirty) {
        if let Some(from) = from {
            self.withdraw(tier, slot, 0, from, dirty);
        }

        let was_at_home = self.slots.position[slot as usize] == 0;
        self.offer(tier, slot, 0, was_at_home, dirty);
    }

    /// Returns `true` if a node's room has changed so that its kept slots no longer fit, or a rejected slot now fits.
    pub(super) fn is_affected_by_room(&self, tier: usize, node: u16) -> bool {
        let node_offers = &self.tiers[tier].nodes[usize::from(node)];
        let room = self.room(tier, usize::from(node));
        !node_offers.used.fits(&room)
            || node_offers.unfit.is_some_and(|reserved| node_offers.used.with(reserved).fits(&room))
    }

    /// Redirects the offers of a closed node to other nodes. Returns `false` if a full computation is needed.
    fn vacate(&mut self, tier: usize, node: usize, closed: &Closed, dirty: &mut Dirty) -> bool {
        let offers = core::mem::take(&mut self.tiers[tier].nodes[node].offers);
        self.tiers[tier].nodes[node].used = Room::default();

        let mut homeless: BTreeMap<u16, Vec<u32>> = BTreeMap::new();
        for offer in &offers {
            if offer.position() == 0 {
                homeless.entry(offer.service).or_default().push(offer.slot);
            } else {
                self.offer(tier, offer.slot, offer.position(), offer.is_kept, dirty);
            }
        }

        for slot in self.slots.skipped.by(node as u16) {
            if let Some(lost) = homeless.get_mut(&self.slots.service[slot as usize]) {
                lost.push(slot);
            }
        }

        for (service, lost) in homeless {
            let service = &self.services[usize::from(service)];
            if !closed.recounted.is_empty() && self.topology.has_leaf(service.branch, &closed.recounted) {
                // `rehome` has already chosen all homes of this service again.
                continue;
            }

            let moved = homes::resettle(&self.topology, service, &mut self.slots, lost);
            for Moved { slot, from, to } in moved {
                if to == NOWHERE || from == NOWHERE {
                    return false;
                }
                self.go_home(tier, slot, (usize::from(from) != node).then_some(from), dirty);
            }
        }

        true
    }

    /// Evaluates the offers to one node again and applies the changed decisions at `position`. Changes at higher
    /// positions are only added to `dirty`, because further offers may arrive before then.
    fn reevaluate(&mut self, tier: usize, position: u8, node: u16, dirty: &mut Dirty, leftovers: &mut Vec<u32>) {
        let room = self.room(tier, usize::from(node));
        let (kept, evaluation) = self.tiers[tier].evaluate(usize::from(node), &room, &self.services);
        let node_offers = &mut self.tiers[tier].nodes[usize::from(node)];
        node_offers.store_result(&evaluation);

        let mut changed: Vec<(u32, bool)> = Vec::new();
        for (offer, keeps) in node_offers.offers.iter_mut().zip(kept).filter(|(offer, _)| offer.position() >= position)
        {
            if keeps == offer.is_kept {
                continue;
            }
            if offer.position() == position {
                offer.is_kept = keeps;
                changed.push((offer.slot, keeps));
            } else {
                dirty.nodes.insert((offer.position(), node));
            }
        }

        for (slot, keeps) in changed {
            if keeps {
                self.take_back(tier, slot, position, node, dirty);
            } else if position + 1 < POSITIONS {
                self.offer(tier, slot, position + 1, true, dirty);
            } else {
                self.slots.position[slot as usize] = POSITIONS;
                self.slots.node[slot as usize] = NOWHERE;
                leftovers.push(slot);
            }
        }
    }

    /// Puts a slot back on `node`, which now keeps its offer at `position`, and withdraws the slot's later offers.
    fn take_back(&mut self, tier: usize, slot: u32, position: u8, node: u16, dirty: &mut Dirty) {
        let service = &self.services[usize::from(self.slots.service[slot as usize])];
        let last = self.slots.position[slot as usize].min(POSITIONS - 1);
        let further: Vec<(u8, u16)> = (position + 1..=last)
            .map(|further| (further, walk(&self.topology, service, &self.slots, slot, further)))
            .collect();

        for (further, at) in further {
            self.withdraw(tier, slot, further, at, dirty);
        }

        self.slots.position[slot as usize] = position;
        self.slots.node[slot as usize] = node;
    }

    /// Makes a slot's offer at one position of its walk. If `assume_kept` is set, the slot is recorded on that node
    /// until an evaluation rejects the offer.
    fn offer(&mut self, tier: usize, slot: u32, position: u8, assume_kept: bool, dirty: &mut Dirty) {
        let service = &self.services[usize::from(self.slots.service[slot as usize])];
        let node = walk(&self.topology, service, &self.slots, slot, position);
        let mut offer = Offer::of(&self.slots, service, slot, position);
        offer.is_kept = assume_kept;

        let room = self.room(tier, usize::from(node));
        let node_offers = &mut self.tiers[tier].nodes[usize::from(node)];
        if assume_kept {
            self.slots.position[slot as usize] = position;
            self.slots.node[slot as usize] = node;
        }

        if assume_kept && node_offers.certainly_keeps(&offer, service, &room) {
            node_offers.used = node_offers.used.with(service.reserved);
            dirty.touched.insert(node);
        } else {
            node_offers.is_stale = true;
            dirty.nodes.insert((position, node));
        }

        node_offers.put(offer);
    }

    /// Removes a slot's offer at one position from a node.
    fn withdraw(&mut self, tier: usize, slot: u32, position: u8, node: u16, dirty: &mut Dirty) {
        let service = &self.services[usize::from(self.slots.service[slot as usize])];
        let node_offers = &mut self.tiers[tier].nodes[usize::from(node)];
        node_offers.offers.retain(|offer| (offer.slot, offer.position()) != (slot, position));

        if node_offers.has_refused || node_offers.is_stale {
            node_offers.is_stale = true;
            dirty.nodes.insert((position, node));
        } else {
            // The node had rejected nothing, so it still keeps all remaining offers.
            node_offers.used = node_offers.used.minus(Room::default().with(service.reserved));
            dirty.touched.insert(node);
        }
    }
}

/// Returns the lost nodes, if nothing else has changed and there are at most [`LOSSES_MAX`] of them.
fn losses(before: &Inputs, now: &Inputs) -> Option<Vec<NodeId>> {
    let fewer = before.nodes.len().checked_sub(now.nodes.len()).filter(|lost| (1..=LOSSES_MAX).contains(lost))?;
    let same = before.tasks_per_node_max == now.tasks_per_node_max && before.pinned == now.pinned;
    if !same || before.services != now.services {
        return None;
    }

    let mut lost = Vec::with_capacity(fewer);
    let mut stayed = now.nodes.iter().peekable();
    for node in &before.nodes {
        if stayed.next_if(|other| *other == node).is_none() {
            lost.push(node.id);
        }
    }

    (stayed.peek().is_none() && lost.len() == fewer).then_some(lost)
}
