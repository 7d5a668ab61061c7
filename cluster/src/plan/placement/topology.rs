//! Groups the nodes into the pools that services may use.
//!
//! Services with the same constraints share a pool. A spread preference divides a pool into one smaller pool for each
//! value of a label, and the next preference divides those pools again. The resulting tree consists of [`Branch`]es.

use alloc::borrow::Cow;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use super::input::{Amounts, NodeInput, ServiceInput};
use super::number::{near_to, node_count};
use super::ring::Ring;
use crate::hash;
use crate::id::NodeId;
use crate::intent::model::constraint::{Constraint, Spread};
use crate::intent::model::service::devices::DeviceName;

/// The minimum and maximum number of points that a node has on the ring.
const POINTS_MIN: u64 = 8;
const POINTS_MAX: u64 = 256;
/// A pool with less than `1 / NARROW` of all nodes gets its own ring. Lookups give the same result but are faster.
const NARROW: usize = 16;

/// A node, with the values that placement derives from its [`NodeInput`].
#[derive(Clone, Debug)]
pub(super) struct Node {
    pub(super) id: NodeId,
    pub(super) hash: u64,
    /// The number of points on the ring, which is proportional to the node's capacity.
    pub(super) points: u32,
    pub(super) capacity: Amounts,
    /// Whether the node accepts new tasks.
    pub(super) open: bool,
    /// The pools that contain the node. Empty unless the node is open.
    pub(super) pools: Vec<u32>,
}

/// The total capacity of all open nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Total {
    pub(super) nano_cpus: u128,
    pub(super) memory_bytes: u128,
    pub(super) size: u64,
    pub(super) nodes: u64,
}

/// A subset of the open nodes.
#[derive(Clone, Debug)]
pub(super) struct Pool {
    /// Whether each node is in the pool, by node index.
    members: Vec<bool>,
    /// The indices of the pool's nodes, in ascending order.
    pub(super) nodes: Vec<u16>,
    /// The pool's own ring, if the pool is [narrow](NARROW).
    ring: Option<Ring>,
    pub(super) points: u64,
}

impl Pool {
    /// Returns the number of nodes, rounded so that it rarely changes.
    pub(super) fn count(&self) -> u32 {
        node_count(self.nodes.len())
    }

    /// Returns the sum of the nodes' points, rounded to seven significant bits. Rounding to the nearest value keeps a
    /// round number of identical machines far from a rounding boundary.
    pub(super) fn weight(&self) -> u64 {
        near_to(7, self.points).max(1)
    }

    pub(super) fn holds(&self, node: u16) -> bool {
        self.members[usize::from(node)]
    }
}

/// A pool and its subdivision by the next spread preference.
#[derive(Clone, Debug)]
pub(super) struct Branch {
    pub(super) pool: usize,
    /// The hash of each label value and the index of its sub-branch, sorted by label value. Empty for a leaf.
    pub(super) parts: Vec<(u64, usize)>,
}

/// Everything that determines a service's pool. Services with equal keys share a pool.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct PoolKey {
    constraints: Vec<Constraint>,
    platforms: Vec<(String, String)>,
    devices: BTreeSet<DeviceName>,
    /// The reservation, but only if it is too large for some node.
    large_reservation: Option<Amounts>,
    avoided: Vec<NodeId>,
}

/// All nodes, and the pools of all services.
#[derive(Clone, Debug, Default)]
pub(super) struct Topology {
    pub(super) nodes: Vec<Node>,
    ring: Arc<Ring>,
    /// The argument of [`Ring::new`] for `ring`.
    on_ring: Vec<(u16, u64, u32)>,
    pub(super) pools: Vec<Pool>,
    pub(super) branches: Vec<Branch>,
    pub(super) total: Total,
}

impl Topology {
    /// Builds the topology and returns it with the root branch of each service. Node hashes and an unchanged
    /// ring are reused from `before`.
    pub(super) fn new(inputs: &[Arc<NodeInput>], services: &[ServiceInput], before: &Self) -> (Self, Vec<usize>) {
        let nodes: Vec<Node> = inputs.iter().map(|node| Node::new(node, &before.nodes)).collect();
        let open = nodes.iter().enumerate().filter(|(_, node)| node.open);
        let on_ring: Vec<_> = open.map(|(index, node)| (index as u16, node.hash, node.points)).collect();
        let ring = if on_ring == before.on_ring {
            Arc::clone(&before.ring)
        } else {
            Arc::new(Ring::new(on_ring.iter().copied()))
        };

        let mut total = Total::default();
        for node in nodes.iter().filter(|node| node.open) {
            total.add(&node.capacity);
        }
        let mut topology = Self { nodes, ring, on_ring, pools: Vec::new(), branches: Vec::new(), total };

        let least = topology.least_capacity();
        let mut pools: BTreeMap<PoolKey, usize> = BTreeMap::new();
        let mut roots: BTreeMap<(PoolKey, Vec<Spread>), usize> = BTreeMap::new();
        let mut branches = Vec::with_capacity(services.len());
        for service in services {
            let key = PoolKey::new(service, &least);
            let branch = *roots.entry((key.clone(), service.spread.clone())).or_insert_with(|| {
                let pool = *pools.entry(key).or_insert_with(|| {
                    let eligible = inputs.iter().enumerate().filter(|(_, node)| service.may_be_placed_on(node));
                    topology.add_pool(eligible.map(|(index, _)| index as u16).collect())
                });
                topology.add_branch(pool, inputs, &service.spread)
            });

            branches.push(branch);
        }

        (topology, branches)
    }

    /// Returns the smallest CPU capacity and the smallest memory capacity of any open node.
    fn least_capacity(&self) -> Amounts {
        let open = || self.nodes.iter().filter(|node| node.open).map(|node| node.capacity);
        Amounts {
            nano_cpus: open().map(|capacity| capacity.nano_cpus).min().unwrap_or(0),
            memory_bytes: open().map(|capacity| capacity.memory_bytes).min().unwrap_or(0),
        }
    }

    fn add_pool(&mut self, nodes: Vec<u16>) -> usize {
        let index = self.pools.len();
        let mut members = alloc::vec![false; self.nodes.len()];
        for node in &nodes {
            members[usize::from(*node)] = true;
            self.nodes[usize::from(*node)].pools.push(index as u32);
        }

        let node_at = |node: &u16| &self.nodes[usize::from(*node)];
        let is_narrow = nodes.len() * NARROW < self.nodes.len();
        let ring =
            is_narrow.then(|| Ring::new(nodes.iter().map(|node| (*node, node_at(node).hash, node_at(node).points))));
        let points = nodes.iter().map(|node| u64::from(node_at(node).points)).sum();

        self.pools.push(Pool { members, nodes, ring, points });
        index
    }

    /// Adds the tree of branches that the `spread` preferences make of a pool, and returns the index of its root.
    fn add_branch(&mut self, pool: usize, inputs: &[Arc<NodeInput>], spread: &[Spread]) -> usize {
        let mut parts = Vec::new();
        if let Some((first, rest)) = spread.split_first() {
            let mut values: BTreeMap<Cow<'_, str>, Vec<u16>> = BTreeMap::new();
            for node in &self.pools[pool].nodes {
                let value = inputs[usize::from(*node)].attribute(first.attribute());
                values.entry(value).or_default().push(*node);
            }

            for (value, nodes) in values {
                let pool = self.add_pool(nodes);
                let branch = self.add_branch(pool, inputs, rest);
                parts.push((hash::rank64("placement-part", &[value.as_bytes()]), branch));
            }
        }

        self.branches.push(Branch { pool, parts });
        self.branches.len() - 1
    }

    /// Returns the branches from `branch` down to the leaf that contains `node`, including both ends.
    pub(super) fn path(&self, branch: usize, node: u16) -> Vec<usize> {
        let mut path = alloc::vec![branch];
        let below = |branch: usize| self.branches[branch].parts.iter().map(|(_, part)| *part);
        let holds = |part: &usize| self.pools[self.branches[*part].pool].holds(node);
        while let Some(part) = path.last().and_then(|branch| below(*branch).find(holds)) {
            path.push(part);
        }
        path
    }

    /// Maps a hash to a node of a pool by consistent hashing. Returns `None` if the pool is empty.
    pub(super) fn owner(&self, pool: usize, hash: u64) -> Option<u16> {
        let pool = &self.pools[pool];
        if pool.nodes.len() <= 1 {
            return pool.nodes.first().copied();
        }

        let ring = pool.ring.as_ref().unwrap_or(&self.ring);
        Some(ring.owner(hash, |node| pool.holds(node)))
    }
}

impl Node {
    fn new(input: &NodeInput, before: &[Self]) -> Self {
        let known = before.binary_search_by_key(&input.id, |node| node.id).ok();
        // One point for each half CPU and one for each 2 GiB.
        let points = (input.capacity.nano_cpus / 500_000_000) + (input.capacity.memory_bytes >> 31);

        Self {
            id: input.id,
            hash: known.map_or_else(|| hash::rank64("placement-node", &[&input.id.0]), |index| before[index].hash),
            points: points.clamp(POINTS_MIN, POINTS_MAX) as u32,
            capacity: input.capacity,
            open: input.active,
            pools: Vec::new(),
        }
    }
}

impl Total {
    fn add(&mut self, capacity: &Amounts) {
        self.nano_cpus += u128::from(capacity.nano_cpus);
        self.memory_bytes += u128::from(capacity.memory_bytes);
        self.size += capacity.size();
        self.nodes += 1;
    }
}

impl PoolKey {
    /// `least` is the result of [`Topology::least_capacity`].
    fn new(service: &ServiceInput, least: &Amounts) -> Self {
        let mut constraints = service.constraints.clone();
        constraints.sort();
        constraints.dedup();

        Self {
            constraints,
            platforms: service.platforms.clone(),
            devices: service.devices.clone(),
            large_reservation: (!service.reserved.fits(least)).then_some(service.reserved),
            avoided: service.avoided.iter().copied().collect(),
        }
    }
}
