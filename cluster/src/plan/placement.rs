//! Placement decides which node runs each slot, as a pure function of the services and the nodes that are up.
//!
//! Every node runs this function on its own, so the result must not depend on the order of the [`Inputs`] or on any
//! earlier placement. Steps 1 to 6 compute the *target* by hashing: each slot has its own pseudo-random order of
//! nodes, called its *walk*, and it ends up on the first node that accepts it. The other steps consider where tasks
//! run.
//!
//! # Steps
//!
//! 1. [`topology`] finds each service's *pool*, the nodes that meet its constraints. Spread preferences divide a pool
//!    into a tree of *branches*, one for each label value.
//! 2. Slots that are [`bound`] to a volume, pinned slots and global services get their resources first. So do
//!    the slots with [`exclusive`] needs.
//! 3. [`homes`] chooses each slot's *home*, the node on which it would run if capacity were unlimited. This step
//!    spreads the replicas of each service evenly, and it handles every service independently.
//! 4. [`limits`] computes how much each node may accept, so that no node gets much more than the average.
//! 5. [`tier`] handles capacity. Slots of similar size form a *tier*, and the tier with the largest slots goes first.
//!    Each slot makes an *offer* to its home, and then to the next nodes of its walk until one of them keeps it.
//! 6. [`leftover`] puts the few slots that no node kept on any node that has room. The remaining slots are pending.
//! 7. [`keep`] leaves each slot where its task is, and gives the other slots the places that are free in the target.
//!    Slots avoid the nodes that are filled by [`stranded`] tasks.
//! 8. [`rebalance`] moves a few slots at a time towards the target, if that improves the balance.
//! 9. [`runners`] of a job that are still pending take the places of its finished runners.
//!
//! For speed, nodes, services and slots are referred to by their index in sorted vectors. The exact rules, and the
//! proof that they have a unique result, are in `docs/internals/placement.md#the-target`.

mod assignments;
mod bound;
mod exclusive;
mod follow;
mod homes;
mod input;
mod keep;
mod layout;
mod leftover;
mod limits;
mod load;
mod number;
mod rebalance;
mod ring;
mod runners;
mod stranded;
#[cfg(test)]
mod tests;
mod tier;
mod topology;
mod why;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::Range;

pub use self::assignments::Assignments;
pub use self::bound::{Binding, VolumeObstacle};
pub use self::exclusive::Exclusive;
use self::exclusive::Ledger;
pub use self::follow::Placed;
use self::homes::SlotCounts;
pub use self::input::{Amounts, Inputs, Job, Location, NodeInput, Phase, ServiceInput};
use self::keep::Adjusted;
use self::limits::Limits;
pub use self::load::Load;
use self::number::mix;
use self::tier::Tier;
use self::topology::Topology;
pub use self::why::{Obstacles, Why};
use crate::hash;
use crate::id::{NodeId, ServiceId};
use crate::limits::{NODES_MAX, SERVICES_MAX, SLOTS_MAX, TASKS_PER_NODE_MAX};
use crate::mutation::{self, Mutation};

/// Services with up to this many slots are spread exactly: the slot counts of any two eligible nodes differ by at most
/// one, as long as both nodes have room.
pub const STRICT_SLOTS: u32 = 32;

/// The node index that stands for no node.
const NOWHERE: u16 = u16::MAX;

const _: () = assert!(NODES_MAX < NOWHERE as usize && SERVICES_MAX < u16::MAX as usize, "indices must fit in a u16");
const _: () = assert!(SLOTS_MAX < u32::MAX as usize, "slot indices must fit in a u32");

/// Resources and a number of tasks. Used both for the free capacity of a node and for its usage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Room {
    amounts: Amounts,
    tasks: u32,
}

impl Room {
    /// Adds one task that reserves these resources.
    pub(crate) fn with(self, reserved: Amounts) -> Self {
        Self { amounts: self.amounts.plus(reserved), tasks: self.tasks + 1 }
    }

    pub(crate) fn fits(&self, room: &Self) -> bool {
        (self.amounts.fits(&room.amounts) || mutation::on(Mutation::RoomIgnored)) && self.tasks <= room.tasks
    }

    pub(crate) fn minus(self, used: Self) -> Self {
        Self { amounts: self.amounts.minus(used.amounts), tasks: self.tasks.saturating_sub(used.tasks) }
    }
}

/// A service, with the values that placement derives from its [`ServiceInput`].
#[derive(Clone, Debug)]
struct Service {
    id: ServiceId,
    seed: u64,
    /// The index of the service's first slot in [`Slots`].
    first: u32,
    /// The number of slots to place. It is capped at the number of tasks that all nodes together can run.
    replicas: u32,
    global: bool,
    reserved: Amounts,
    /// The bit length of a slot's size. A node prefers the offers of smaller slots.
    size_bits: u8,
    /// The maximum number of slots per node, or 0 for no limit.
    per_node_max: u32,
    /// A node rejects a slot whose home is elsewhere if it already has this many slots of the service.
    displaced_max: u32,
    /// The index of the root of the service's branches.
    branch: usize,
    tier: usize,
}

impl Service {
    fn slot_seed(&self, number: u32) -> u64 {
        mix(self.seed.wrapping_add(u64::from(number)))
    }

    /// Caps a number of slots per node at the service's own limit.
    fn cap_per_node(&self, quota: u32) -> u32 {
        if self.per_node_max == 0 { quota } else { quota.min(self.per_node_max) }
    }

    /// Returns the indices of the service's slots.
    fn range(&self) -> Range<usize> {
        self.first as usize..self.first as usize + self.replicas as usize
    }

    fn owns(&self, slot: u32) -> bool {
        (self.first..self.first + self.replicas).contains(&slot)
    }
}

/// The state of all slots of all services. Each vector is indexed by slot index.
#[derive(Clone, Debug, Default)]
struct Slots {
    service: Vec<u16>,
    home: Vec<u16>,
    /// The pool of the branch in which the slot has its home.
    leaf: Vec<u32>,
    /// The position that the slot has reached in its walk: 0 at home, [`tier::POSITIONS`] if rejected, or [`PINNED`].
    position: Vec<u8>,
    /// The slot's node in the target, or [`NOWHERE`].
    node: Vec<u16>,
    /// The slots that are pinned to an active node. All other pinned slots are on paused nodes, or are pending.
    pinned_active: BTreeSet<u32>,
}

/// The position of a pinned slot, and of a bound slot even if it is pending.
const PINNED: u8 = u8::MAX;

impl Slots {
    fn new(count: usize) -> Self {
        Self {
            service: Vec::with_capacity(count),
            home: alloc::vec![NOWHERE; count],
            leaf: alloc::vec![0; count],
            position: alloc::vec![0; count],
            node: alloc::vec![NOWHERE; count],
            pinned_active: BTreeSet::new(),
        }
    }

    fn is_pinned(&self, index: usize) -> bool {
        self.position[index] == PINNED
    }

    fn is_pinned_active(&self, index: usize) -> bool {
        self.pinned_active.contains(&(index as u32))
    }
}

/// The node of each slot, plus the intermediate state that is needed to explain it and to follow the tasks.
#[derive(Clone, Debug, Default)]
pub struct Placement {
    inputs: Arc<Inputs>,
    topology: Topology,
    services: Vec<Service>,
    slots: Slots,
    /// The tiers, starting with the largest slots.
    tiers: Vec<Tier>,
    limits: Limits,
    /// The free capacity of each node after global services and pinned slots.
    rooms: Vec<Room>,
    /// The free capacity of each node after all slots. It is computed only if there are leftovers.
    remaining: Vec<Room>,
    /// The nodes that run each global service, by service index.
    globals: BTreeMap<u16, Vec<u16>>,
    ledger: Ledger,
    /// The result of the last three steps, or `None` if every task is on its node in the target.
    adjusted: Option<Adjusted>,
}

impl Placement {
    /// Places every slot. Only the first [`NODES_MAX`] nodes and [`SERVICES_MAX`] services in order of id are used.
    pub fn of(inputs: Inputs) -> Self {
        Self::default().recompute(inputs)
    }

    /// Switches to new inputs. The result equals [`Placement::of`].
    pub fn follow(&mut self, inputs: Inputs) {
        *self = self.recompute(inputs);
    }

    /// Returns the placement of the same inputs without one node.
    pub fn without(&self, id: &NodeId) -> Self {
        let mut inputs = Inputs::clone(&self.inputs);
        inputs.nodes.retain(|node| node.id != *id);
        self.recompute(inputs)
    }

    /// Like [`Placement::of`], but reuses the hashes and the ring of this placement.
    fn recompute(&self, mut inputs: Inputs) -> Self {
        inputs.sort();
        inputs.nodes.truncate(NODES_MAX);
        if inputs.services.len() > SERVICES_MAX {
            Arc::make_mut(&mut inputs.services).truncate(SERVICES_MAX);
        }

        let (topology, branches) = Topology::new(&inputs.nodes, &inputs.services, &self.topology);
        let mut placement = Self { inputs: Arc::new(inputs), topology, ..Self::default() };
        placement.index_services(&branches, self);
        placement.rooms = placement.topology.nodes.iter().map(|node| placement.inputs.room(node.capacity)).collect();
        placement.hold_bound();
        placement.hold_pinned();
        placement.hold_exclusive_pins();
        placement.place_globals();
        placement.place_exclusive();

        let mut taken = SlotCounts::new(&placement.topology);
        for service in placement.services.iter().filter(|service| !service.global) {
            homes::settle(&placement.topology, service, &mut placement.slots, &mut taken);
        }

        placement.set_limits();
        placement.settle_tiers();
        placement.place_leftovers();
        placement.adjust();

        placement
    }

    /// Returns the inputs, with services and nodes sorted by id.
    pub fn inputs(&self) -> &Arc<Inputs> {
        &self.inputs
    }

    /// Returns the node that runs each slot, by slot index.
    fn slot_nodes(&self) -> &[u16] {
        self.adjusted.as_ref().map_or(&self.slots.node, |adjusted| &adjusted.nodes)
    }

    /// Gives each service its range of slot indices and its tier. `branches` holds the root branch of each service.
    fn index_services(&mut self, branches: &[usize], before: &Self) {
        self.limits.small = limits::small(&self.topology);
        let class_of = |service: &ServiceInput| limits::class(service.reserved.size(), self.limits.small);
        let service_classes: Vec<u8> = self.inputs.services.iter().map(class_of).collect();

        // Each size class that occurs gets a tier, in descending order.
        let mut tier_classes = service_classes.clone();
        tier_classes.sort_unstable_by(|one, other| other.cmp(one));
        tier_classes.dedup();

        let mut slot_count = 0;
        for ((input, branch), class) in self.inputs.services.iter().zip(branches).zip(service_classes) {
            let pool = &self.topology.pools[self.topology.branches[*branch].pool];
            let slots_max = (self.inputs.nodes.len() * TASKS_PER_NODE_MAX).min(SLOTS_MAX - slot_count);
            let replicas = if input.global { 0 } else { (input.replicas as usize).min(slots_max) as u32 };

            let known_seed = before.service_index(&input.id).map(|index| before.services[index].seed);
            let mut service = Service {
                id: input.id,
                seed: known_seed.unwrap_or_else(|| hash::rank64("placement-service", &[&input.id.0])),
                first: slot_count as u32,
                replicas,
                global: input.global,
                reserved: input.reserved,
                size_bits: limits::bit_length(input.reserved.size()),
                per_node_max: input.replicas_per_node_max,
                displaced_max: 0,
                branch: *branch,
                tier: tier_classes.iter().position(|other| *other == class).expect("every class has a tier"),
            };
            service.displaced_max = service.cap_per_node(number::quota(replicas, pool.count()));
            slot_count += replicas as usize;
            self.services.push(service);
        }

        self.slots = Slots::new(slot_count);
        for (index, service) in self.services.iter().enumerate() {
            self.slots.service.extend(core::iter::repeat_n(index as u16, service.replicas as usize));
        }

        let nodes = alloc::vec![tier::NodeOffers::default(); self.topology.nodes.len()];
        let tier = |class| Tier { nodes: nodes.clone(), is_small: class == limits::SMALL };
        self.tiers = tier_classes.into_iter().map(tier).collect();
    }

    /// Puts pinned slots on their nodes. A paused node keeps its slots unconditionally. An active node keeps a slot
    /// only if the node is still eligible and has room for it.
    fn hold_pinned(&mut self) {
        let inputs = Arc::clone(&self.inputs);
        for ((id, number), node) in &inputs.pinned {
            let Some(service_index) = self.service_index(id) else { continue };
            let Some(node) = self.node_index(node) else { continue };
            let service = &self.services[service_index];
            let is_exclusive = !inputs.services[service_index].exclusive.is_empty();
            if service.global || is_exclusive || !(1..=service.replicas).contains(number) {
                continue;
            }

            let index = service.first as usize + *number as usize - 1;
            let is_bound = self.slots.is_pinned(index);
            // The limit on the number of tasks is ignored, because a running task already has its address.
            let fits = Room { amounts: service.reserved, tasks: 0 }.fits(&self.rooms[node]);
            if !is_bound && (!self.topology.nodes[node].open || (fits && self.can_hold(service_index, node))) {
                self.hold(service_index, index, node);
            }
        }
    }

    /// Returns `true` if an active node is eligible for a service, is below the service's limit per node, and can meet
    /// its exclusive needs.
    fn can_hold(&self, service_index: usize, node: usize) -> bool {
        let service = &self.services[service_index];
        let is_eligible = self.topology.pools[self.topology.branches[service.branch].pool].holds(node as u16);
        let held = || self.tiers[service.tier].nodes[node].pinned_count(service_index as u16);
        let is_free = self.ledger.fits(&self.inputs.services[service_index].exclusive, &self.inputs.nodes[node]);
        is_eligible && is_free && (service.per_node_max == 0 || held() < service.per_node_max as usize)
    }

    /// Puts the slot with this index on a node without an offer.
    fn hold(&mut self, service_index: usize, index: usize, node: usize) {
        let service = &self.services[service_index];
        if self.topology.nodes[node].open {
            self.tiers[service.tier].nodes[node].pinned.push(service_index as u16);
            self.slots.pinned_active.insert(index as u32);
        }

        self.ledger.take(&self.inputs.services[service_index].exclusive, self.topology.nodes[node].id);
        self.slots.position[index] = PINNED;
        self.slots.node[index] = node as u16;
        self.rooms[node] = self.rooms[node].minus(Room::default().with(service.reserved));
    }

    /// Puts one task of each global service on every eligible node that has room. A global job reserves nothing on the
    /// nodes where it has completed.
    fn place_globals(&mut self) {
        let has_completions =
            |input: &ServiceInput| input.global && input.job.as_ref().is_some_and(|job| job.done.count() > 0);
        let numbers = if self.inputs.services.iter().any(has_completions) {
            assignments::node_numbers(self.topology.nodes.iter().map(|node| node.id))
        } else {
            BTreeMap::new()
        };

        for index in self.by_priority(|service| service.global) {
            let service = &self.services[index];
            let exclusive = &self.inputs.services[index].exclusive;
            let pinned = self.inputs.pinned.iter().filter(|((id, _), _)| *id == service.id);
            let pinned: Vec<usize> = pinned.filter_map(|(_, node)| self.node_index(node)).collect();

            let pool = &self.topology.pools[self.topology.branches[service.branch].pool];
            let mut nodes: Vec<u16> =
                pool.nodes.iter().copied().chain(pinned.iter().map(|node| *node as u16)).collect();
            nodes.sort_unstable();
            nodes.dedup();
            if let Some(job) = self.inputs.services[index].job.as_ref().filter(|job| job.done.count() > 0) {
                nodes.retain(|node| !job.done.contains(numbers[&self.topology.nodes[usize::from(*node)].id]));
            }

            let one_task = Room::default().with(service.reserved);
            nodes.retain(|node| pinned.contains(&usize::from(*node)) || one_task.fits(&self.rooms[usize::from(*node)]));
            nodes.retain(|node| self.ledger.fits(exclusive, &self.inputs.nodes[usize::from(*node)]));
            for node in &nodes {
                self.ledger.take(exclusive, self.topology.nodes[usize::from(*node)].id);
                self.rooms[usize::from(*node)] = self.rooms[usize::from(*node)].minus(one_task);
            }
            self.globals.insert(index as u16, nodes);
        }
    }

    /// Runs the offers of each tier, starting with the largest slots.
    fn settle_tiers(&mut self) {
        let mut tier_slots: Vec<Vec<u32>> = alloc::vec![Vec::new(); self.tiers.len()];
        for service in &self.services {
            let slots =
                service.range().filter(|index| self.slots.home[*index] != NOWHERE && !self.slots.is_pinned(*index));
            tier_slots[service.tier].extend(slots.map(|index| index as u32));
        }

        for (tier, own) in tier_slots.iter().enumerate() {
            let rooms: Vec<Room> = (0..self.topology.nodes.len()).map(|node| self.room(tier, node)).collect();
            self.tiers[tier].settle(&self.topology, &self.services, &mut self.slots, own, &rooms);
        }
    }

    /// Returns a node's capacity that the earlier tiers have left. For the small tier it is also capped by the level.
    fn room(&self, tier: usize, node: usize) -> Room {
        let minus_earlier_tiers =
            |room: Room| self.tiers[..tier].iter().fold(room, |room, earlier| room.minus(earlier.nodes[node].used));

        let mut room = minus_earlier_tiers(self.rooms[node]);
        if self.tiers[tier].is_small {
            let level = Room { amounts: self.limits.levels[node], tasks: 0 };
            room.amounts = room.amounts.least(minus_earlier_tiers(level).amounts);
        }
        room
    }

    fn service_index(&self, id: &ServiceId) -> Option<usize> {
        self.services.binary_search_by_key(id, |service| service.id).ok()
    }

    fn node_index(&self, id: &NodeId) -> Option<usize> {
        self.topology.nodes.binary_search_by_key(id, |node| node.id).ok()
    }
}
