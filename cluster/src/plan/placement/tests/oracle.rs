//! A slow reference implementation of the rules in `docs/internals/placement.md#the-target`.
//!
//! It uses no rings, indices or cached state, so it shares few mistakes with the real implementation.

use super::*;

/// The last walk position within a slot's own branch.
const LAST_IN_PART: u64 = 12;
const LAST_POSITION: u64 = 24;

fn scramble(value: u64) -> u64 {
    let value = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

fn node_hash(node: &NodeInput) -> u64 {
    hash::rank64("placement-node", &[&node.id.0])
}

fn points(node: &NodeInput) -> u64 {
    (node.capacity.nano_cpus / 500_000_000 + node.capacity.memory_bytes / (2 * GIB)).clamp(8, 256)
}

/// Returns the node whose point follows one of eight positions most closely. Ties go to the lower id.
fn owner<'a>(nodes: &[&'a NodeInput], seed: u64) -> Option<&'a NodeInput> {
    let scrambled = [0, 1, 2, 3].map(|probe| scramble(seed.wrapping_add(probe)));
    let places = scrambled.iter().flat_map(|places| [(places >> 32) as u32, *places as u32]);
    let places: Vec<u32> = places.collect();

    let closest = |node: &NodeInput| {
        let keys = (0..points(node)).map(|point| (scramble(node_hash(node).wrapping_add(point)) >> 32) as u32);
        keys.flat_map(|key| places.iter().map(move |place| key.wrapping_sub(*place))).min()
    };
    nodes.iter().copied().min_by_key(|node| (closest(node), node.id))
}

fn seed(service: &ServiceInput, slot: u32) -> u64 {
    scramble(hash::rank64("placement-service", &[&service.id.0]).wrapping_add(u64::from(slot)))
}

fn eligible_nodes<'a>(inputs: &'a Inputs, service: &ServiceInput) -> Vec<&'a NodeInput> {
    let is_eligible = |node: &&NodeInput| {
        node.active
            && node.runs(&service.platforms)
            && service.reserved.fits(&node.capacity)
            && service.constraints.iter().all(|constraint| node.meets(constraint))
    };

    let mut nodes: Vec<&NodeInput> = inputs.nodes.iter().map(AsRef::as_ref).filter(is_eligible).collect();
    nodes.sort_by_key(|node| node.id);
    nodes
}

fn rounded(nodes: usize) -> u32 {
    let mut nodes = nodes as u32;
    let mut unit = 1;
    if nodes > 32 {
        while nodes / unit >= 8 {
            unit *= 2;
        }
    }
    nodes -= nodes % unit;
    nodes
}

fn quota(number: u32, nodes: usize) -> u32 {
    let even = number.div_ceil(rounded(nodes).max(1));
    even + if number > 32 { even.isqrt() + 1 } else { 0 }
}

/// A slot that has a home.
struct Slot<'a> {
    service: &'a ServiceInput,
    number: u32,
    /// The nodes of the slot's leaf branch.
    part: Vec<&'a NodeInput>,
    /// All eligible nodes of the service.
    pool: Vec<&'a NodeInput>,
    home: &'a NodeInput,
    /// The slot's reservation, if it is too large for some node.
    large: Option<Amounts>,
    /// Whether the slot is pinned to an active node.
    stays: bool,
}

/// The slots that are pinned to active nodes.
type ActivePins = BTreeMap<(ServiceId, u32), NodeId>;

/// Identifies a branch by the label values that lead to it.
type Path = Vec<String>;

fn path_of(service: &ServiceInput, node: &NodeInput) -> Path {
    service.spread.iter().map(|label| node.attribute(label.attribute()).into_owned()).collect()
}

/// Counts the slots in a branch.
fn within(paths: &[(Path, NodeId)], path: &[String]) -> u32 {
    paths.iter().filter(|(other, _)| other.starts_with(path)).count() as u32
}

/// Counts the slots on a node.
fn at(paths: &[(Path, NodeId)], node: &NodeInput) -> u32 {
    paths.iter().filter(|(_, other)| *other == node.id).count() as u32
}

fn nodes_of<'a>(service: &ServiceInput, pool: &[&'a NodeInput], path: &[String]) -> Vec<&'a NodeInput> {
    pool.iter().copied().filter(|node| path_of(service, node).starts_with(path)).collect()
}

fn replicas_limit(service: &ServiceInput) -> u32 {
    if service.replicas_per_node_max == 0 { u32::MAX } else { service.replicas_per_node_max }
}

/// Chooses the branch and the home of one more slot, given the slots in `taken`. The home is `None` if no node of the
/// branch has room.
fn pick<'a>(
    service: &ServiceInput,
    pool: &[&'a NodeInput],
    number: u32,
    taken: &[(Path, NodeId)],
) -> Option<(Path, Option<&'a NodeInput>)> {
    let per_node_max = replicas_limit(service);

    let mut path = Vec::new();
    for label in &service.spread {
        let part = nodes_of(service, pool, &path);
        let values: BTreeSet<String> = part.iter().map(|node| node.attribute(label.attribute()).into_owned()).collect();
        let candidates = values.into_iter().map(|value| {
            let deeper: Path = path.iter().cloned().chain([value.clone()]).collect();
            let order = scramble(seed(service, number) ^ hash::rank64("placement-part", &[value.as_bytes()]));
            (within(taken, &deeper), order, deeper)
        });
        let open = candidates.filter(|(before, _, deeper)| {
            u64::from(*before) < nodes_of(service, pool, deeper).len() as u64 * u64::from(per_node_max)
        });
        path = open.min()?.2;
    }

    let part = nodes_of(service, pool, &path);
    let quota = quota(within(taken, &path) + 1, part.len()).min(per_node_max);
    let has_room = |node: &NodeInput| at(taken, node) < quota;
    let walk =
        (0..16).filter_map(|step| owner(&part, scramble(seed(service, number).wrapping_add(0x5e1f_0000 + step))));
    let first = walk.into_iter().find(|node| has_room(node));
    let last = || {
        let open = part.iter().copied().filter(|node| has_room(node));
        open.max_by_key(|node| (scramble(seed(service, number) ^ node_hash(node)), node.id))
    };

    Some((path, first.or_else(last)))
}

/// Returns the homes of a service's slots.
fn homes<'a>(inputs: &'a Inputs, service: &'a ServiceInput, stays: &ActivePins) -> Vec<Slot<'a>> {
    let nowhere = NodeId([0; 32]);
    let pool = eligible_nodes(inputs, service);
    let stay = |number: u32| stays.get(&(service.id, number)).copied();
    let held = |number: &u32| stay(*number).is_none() && inputs.pinned.contains_key(&(service.id, *number));
    let closed = |node: &NodeId| inputs.nodes.iter().any(|other| other.id == *node && !other.active);
    let pinned = |number: &u32| held(number) && closed(&inputs.pinned[&(service.id, *number)]);

    // Choose the homes as if no slot were pinned to an active node.
    let mut natural: Vec<(Path, NodeId)> = Vec::new();
    let mut homes: BTreeMap<u32, (Path, &NodeInput)> = BTreeMap::new();
    for number in (1..=service.replicas).filter(|number| !pinned(number)) {
        let Some((path, home)) = pick(service, &pool, number, &natural) else { break };
        natural.push((path.clone(), home.map_or(nowhere, |home| home.id)));
        if let Some(home) = home {
            homes.insert(number, (path, home));
        }
    }

    // Move the pinned slots to their nodes, and let the slots that no longer fit choose again.
    let staying: Vec<u32> = (1..=service.replicas).filter(|number| stay(*number).is_some()).collect();
    if !staying.is_empty() {
        let mut taken: Vec<(Path, NodeId)> = Vec::new();
        let others: Vec<u32> = homes.keys().copied().filter(|number| stay(*number).is_none()).collect();
        for number in staying {
            let node = pool.iter().copied().find(|node| Some(node.id) == stay(number)).unwrap();
            taken.push((path_of(service, node), node.id));
            homes.insert(number, (path_of(service, node), node));
        }

        let mut rest = Vec::new();
        for number in others {
            let (path, node) = homes[&number].clone();
            let parts = (1..=path.len()).all(|deep| within(&taken, &path[..deep]) < within(&natural, &path[..deep]));
            let nodes = nodes_of(service, &pool, &path).len();
            if parts && at(&taken, node) < quota(within(&natural, &path), nodes).min(replicas_limit(service)) {
                taken.push((path, node.id));
            } else {
                rest.push(number);
            }
        }

        for number in &rest {
            homes.remove(number);
        }
        for number in rest {
            let Some((path, home)) = pick(service, &pool, number, &taken) else { break };
            taken.push((path.clone(), home.map_or(nowhere, |home| home.id)));
            if let Some(home) = home {
                homes.insert(number, (path, home));
            }
        }
    }

    let fits = inputs.nodes.iter().filter(|node| node.active).all(|node| service.reserved.fits(&node.capacity));
    let large = (!fits).then_some(service.reserved);
    let slot = |(number, (path, home)): (u32, (Path, &'a NodeInput))| {
        let part = nodes_of(service, &pool, &path);
        Slot { service, number, part, pool: pool.clone(), home, large, stays: stay(number).is_some() }
    };
    homes.into_iter().map(slot).collect()
}

fn size(service: &ServiceInput) -> u64 {
    service.reserved.nano_cpus / 1_000_000 + service.reserved.memory_bytes.div_ceil(4 << 20)
}

fn bit_length(value: u64) -> u32 {
    (0..64).find(|bits| value >> bits == 0).unwrap()
}

/// Returns the size class: 0 for no reservation, 1 for a small slot, and otherwise the bit length of the size. A slot
/// is small if it is less than a sixteenth of the mean node size, where the mean is rounded down to a power of two.
fn class(inputs: &Inputs, service: &ServiceInput) -> u32 {
    let sizes: Vec<u64> = inputs.nodes.iter().filter(|node| node.active).map(|node| node.capacity.size()).collect();
    let mean = sizes.iter().sum::<u64>() / (sizes.len() as u64).max(1);
    let sixteenth = (0..60).map(|bits| 1 << bits).rfind(|power: &u64| *power <= mean).unwrap_or(0) / 16;
    match size(service) {
        0 => 0,
        size if size < sixteenth => 1,
        size => bit_length(size).max(2),
    }
}

fn keep_bits(count: u32, value: u64, up: bool) -> u64 {
    let mut unit = 1;
    while value / unit >= 1 << count {
        unit *= 2;
    }
    if up { value.div_ceil(unit) * unit } else { value / unit * unit }
}

/// The totals of the slots in one branch: CPU, memory, sizes and squared sizes.
type Sums = [u128; 4];

/// Returns the level up to which a node accepts small slots. `homes` holds all slots that have a home.
fn level(inputs: &Inputs, node: &NodeInput, homes: &[Slot<'_>]) -> Amounts {
    let mut parts: BTreeMap<PartKey, (Sums, u64)> = BTreeMap::new();
    let mut all = [0; 4];
    let mut largest = 0;
    for slot in homes {
        let reserved = slot.service.reserved;
        let size = u128::from(size(slot.service));
        let sums = [u128::from(reserved.nano_cpus), u128::from(reserved.memory_bytes), size, size * size];
        let weight = slot.part.iter().map(|node| points(node)).sum();
        let here = &mut parts.entry(part_key(slot)).or_insert(([0; 4], weight)).0;
        for (index, sum) in sums.into_iter().enumerate() {
            here[index] += sum;
            all[index] += sum;
        }
        if class(inputs, slot.service) == 1 && slot.part.iter().any(|other| other.id == node.id) {
            largest = largest.max(size);
        }
    }

    let mut own = [0; 4];
    for ((_, _, _, members), (sums, weight)) in &parts {
        if members.contains(&node.id) {
            let weight = u128::from(keep_bits(7, *weight, false).max(1));
            for (own, sum) in own.iter_mut().zip(sums) {
                *own += sum / weight * u128::from(points(node));
            }
        }
    }

    let one = 1_u128 << 20;
    let fraction = |sums: &Sums, cpus: u64, memory: u64| {
        (sums[0] * one / u128::from(cpus.max(1))).max(sums[1] * one / u128::from(memory.max(1)))
    };
    let active = || inputs.nodes.iter().filter(|node| node.active).map(|node| node.capacity);
    let cpus = active().map(|capacity| capacity.nano_cpus).sum();
    let memory = active().map(|capacity| capacity.memory_bytes).sum();
    let mean = fraction(&all, cpus, memory) as u64;
    let below = keep_bits(8, mean, false);
    let above = keep_bits(8, mean, true);
    let mean = u128::from(if mean - below < above - mean { below } else { above });

    let own_part = fraction(&own, node.capacity.nano_cpus, node.capacity.memory_bytes);
    let base = if own_part > mean + mean / 16 { own_part } else { mean };
    let variation = own_part * (own[3].isqrt() + largest) / own[2].max(1);
    let level = (base + variation.max(base / 64 * 9)).min(one);

    let scale = |amount: u64| (u128::from(amount) * level / one) as u64;
    Amounts { nano_cpus: scale(node.capacity.nano_cpus), memory_bytes: scale(node.capacity.memory_bytes) }
}

/// Returns how many of these slots a node may keep.
fn limit(node: &NodeInput, slots: &[&Slot<'_>]) -> u64 {
    let mut parts: BTreeMap<PartKey, u64> = BTreeMap::new();
    for slot in slots.iter().filter(|slot| slot.part.iter().any(|other| other.id == node.id)) {
        *parts.entry(part_key(slot)).or_default() += 1;
    }
    let expected: u64 = parts
        .iter()
        .map(|(key, count)| {
            let weight: u64 =
                slots.iter().find(|slot| part_key(slot) == *key).unwrap().part.iter().map(|node| points(node)).sum();
            (keep_bits(5, *count, true) << 20) / keep_bits(7, weight, false).max(1) * points(node)
        })
        .sum();

    let mean = expected.div_ceil(1 << 20);
    mean + (mean.isqrt() + 1).max(mean / 8)
}

/// Slots with equal keys are in the same branch and are counted together.
type PartKey = (Vec<Constraint>, Vec<(String, String)>, Option<Amounts>, Vec<NodeId>);

fn part_key(slot: &Slot<'_>) -> PartKey {
    let mut constraints = slot.service.constraints.clone();
    constraints.sort();
    let spread = slot.service.spread.iter().map(|label| label.attribute().to_string()).collect::<Vec<_>>().join(",");
    let platforms = [(spread, String::new())].into_iter().chain(slot.service.platforms.clone()).collect();
    (constraints, platforms, slot.large, slot.part.iter().map(|node| node.id).collect())
}

/// Returns how many more tasks a node may get.
fn free_tasks(inputs: &Inputs, node: &NodeId, placed: &BTreeMap<(ServiceId, u32), NodeId>) -> u64 {
    let most = if inputs.tasks_per_node_max == 0 { 2_000 } else { u64::from(inputs.tasks_per_node_max) };
    most.saturating_sub(placed.values().filter(|at| *at == node).count() as u64)
}

/// Places all slots: pinned slots, global services, each size class from the largest down, and then the leftovers.
pub(super) fn place(inputs: &Inputs) -> BTreeMap<(ServiceId, u32), NodeId> {
    let mut placed: BTreeMap<(ServiceId, u32), NodeId> = BTreeMap::new();
    let mut free: BTreeMap<NodeId, Amounts> = inputs.nodes.iter().map(|node| (node.id, node.capacity)).collect();
    let mut services: Vec<&ServiceInput> = inputs.services.iter().collect();
    services.sort_by_key(|service| service.id);

    let mut stays = ActivePins::new();
    for ((id, number), node) in &inputs.pinned {
        let service = services.iter().find(|service| service.id == *id).filter(|service| *number <= service.replicas);
        if let Some(service) = service {
            if inputs.nodes.iter().any(|other| other.id == *node && other.active) {
                let siblings = stays.iter().filter(|((of, _), at)| *of == *id && *at == node).count() as u32;
                let is_eligible = eligible_nodes(inputs, service).iter().any(|other| other.id == *node);
                if !is_eligible || !service.reserved.fits(&free[node]) || siblings >= replicas_limit(service) {
                    continue;
                }
                stays.insert((*id, *number), *node);
            }
            placed.insert((*id, *number), *node);
            free.insert(*node, free[node].minus(service.reserved));
        }
    }

    for service in services.iter().filter(|service| service.global) {
        place_global(inputs, service, &mut placed, &mut free);
    }

    let homes: Vec<Slot<'_>> =
        services.iter().filter(|service| !service.global).flat_map(|service| homes(inputs, service, &stays)).collect();
    let mut leftovers: Vec<&Slot<'_>> = Vec::new();
    let mut levels: BTreeMap<NodeId, Amounts> =
        inputs.nodes.iter().map(|node| (node.id, level(inputs, node, &homes))).collect();
    for slot in homes.iter().filter(|slot| slot.stays) {
        levels.insert(slot.home.id, levels[&slot.home.id].minus(slot.service.reserved));
    }

    for size_class in (0..=64).rev() {
        let is_small = size_class == 1;
        let slots: Vec<&Slot<'_>> = homes.iter().filter(|slot| class(inputs, slot.service) == size_class).collect();
        let limits: Limits = inputs
            .nodes
            .iter()
            .map(|node| {
                let free = if is_small { free[&node.id].least(levels[&node.id]) } else { free[&node.id] };
                let stay = slots.iter().filter(|slot| slot.stays && slot.home.id == node.id).count() as u64;
                let most = if is_small { u64::MAX } else { limit(node, &slots).saturating_sub(stay) };
                (node.id, (most.min(free_tasks(inputs, &node.id, &placed)), free))
            })
            .collect();

        let (kept, waiting) = decide(&slots, &limits);
        leftovers.extend(waiting);
        for (slot, node) in kept {
            placed.insert((slot.service.id, slot.number), node);
            for amounts in [&mut free, &mut levels] {
                amounts.insert(node, amounts[&node].minus(slot.service.reserved));
            }
        }
    }

    leftovers.sort_by_key(|slot| (core::cmp::Reverse(size(slot.service)), slot.service.id, slot.number));
    for slot in leftovers {
        let siblings = |node: &NodeInput, placed: &BTreeMap<(ServiceId, u32), NodeId>| {
            placed.iter().filter(|((of, _), at)| *of == slot.service.id && **at == node.id).count()
        };
        let most = slot.service.replicas_per_node_max as usize;
        let open = slot.pool.iter().filter(|node| {
            let fits = slot.service.reserved.fits(&free[&node.id]) && free_tasks(inputs, &node.id, &placed) > 0;
            fits && (most == 0 || siblings(node, &placed) < most)
        });
        let order = |node: &NodeInput| core::cmp::Reverse(scramble(seed(slot.service, slot.number) ^ node_hash(node)));
        if let Some(node) = open.min_by_key(|node| (siblings(node, &placed), order(node), node.id)) {
            placed.insert((slot.service.id, slot.number), node.id);
            free.insert(node.id, free[&node.id].minus(slot.service.reserved));
        }
    }

    placed
}

/// Places a global service on each eligible node that has room.
fn place_global(
    inputs: &Inputs,
    service: &ServiceInput,
    placed: &mut BTreeMap<(ServiceId, u32), NodeId>,
    free: &mut BTreeMap<NodeId, Amounts>,
) {
    let numbers = assignments::node_numbers(inputs.nodes.iter().map(|node| node.id));
    for node in eligible_nodes(inputs, service) {
        if service.reserved.fits(&free[&node.id]) && free_tasks(inputs, &node.id, placed) > 0 {
            placed.insert((service.id, numbers[&node.id]), node.id);
            free.insert(node.id, free[&node.id].minus(service.reserved));
        }
    }
}

/// The number of slots that each node may keep, and their maximum total reservation.
type Limits = BTreeMap<NodeId, (u64, Amounts)>;

/// Decides the offers of one size class in order of rank. Returns the kept slots with their nodes, and the slots that
/// no node kept.
fn decide<'a>(slots: &[&'a Slot<'a>], limits: &Limits) -> (Vec<(&'a Slot<'a>, NodeId)>, Vec<&'a Slot<'a>>) {
    let mut decided: Vec<(&Slot<'_>, NodeId)> = Vec::new();
    let mut kept: BTreeMap<NodeId, (Vec<ServiceId>, Amounts)> = BTreeMap::new();
    let mut closed: BTreeSet<NodeId> = BTreeSet::new();
    let mut waiting: Vec<&Slot<'_>> = slots.iter().copied().filter(|slot| !slot.stays).collect();
    waiting.sort_by_key(|slot| {
        let hash = scramble(seed(slot.service, slot.number) ^ 0x4a4e_0000) >> 16;
        (bit_length(size(slot.service)), hash, slot.service.id, slot.number)
    });

    for position in 0..=LAST_POSITION {
        waiting.retain(|slot| {
            let key = scramble(seed(slot.service, slot.number).wrapping_add(0x0ff3_0000 + position));
            let node = match position {
                0 => slot.home,
                1..=LAST_IN_PART => owner(&slot.part, key).unwrap(),
                _ => owner(&slot.pool, key).unwrap(),
            };

            let (here, used) = kept.entry(node.id).or_default();
            let (most_kept, room) = limits[&node.id];
            let stay = |other: &&&Slot<'_>| other.stays && other.home.id == node.id;
            let stay = slots.iter().filter(stay).filter(|other| other.service.id == slot.service.id).count();
            let siblings = (stay + here.iter().filter(|of| **of == slot.service.id).count()) as u32;
            let most = slot.service.replicas_per_node_max;
            let bound = quota(slot.service.replicas, slot.pool.len()).min(if most == 0 { u32::MAX } else { most });

            if closed.contains(&node.id) || position > 0 && siblings >= bound {
                return true;
            }
            if here.len() as u64 >= most_kept || !used.plus(slot.service.reserved).fits(&room) {
                closed.insert(node.id);
                return true;
            }

            here.push(slot.service.id);
            *used = used.plus(slot.service.reserved);
            decided.push((slot, node.id));
            false
        });
    }

    (decided, waiting)
}

/// Evaluates all offers to one node. Returns whether each offer is kept, and the final state.
fn evaluate(node_offers: &tier::NodeOffers, room: &Room, services: &[Service]) -> (Vec<bool>, tier::Evaluation) {
    let mut kept = Vec::with_capacity(node_offers.offers.len());
    let mut evaluation = tier::Evaluation::default();

    for offer in &node_offers.offers {
        let service = &services[usize::from(offer.service)];
        let siblings = || {
            let before = node_offers.offers.iter().zip(&kept);
            node_offers.pinned_count(offer.service)
                + before.filter(|(other, kept)| **kept && other.service == offer.service).count()
        };
        let keeps = evaluation.keeps(offer, service, node_offers.limit, room, siblings);
        kept.push(keeps);
    }

    (kept, evaluation)
}

/// Repeats a placement with the offers made one at a time, in a random order drawn from `seed`.
///
/// Each node keeps the best offers that it has received so far, and rejected slots continue their walk. When no slot
/// is waiting, the leftovers are placed. Returns the node of each slot.
pub(super) fn offered_in_any_order(placement: &Placement, seed: u64) -> Vec<u16> {
    let mut other = placement.clone();
    let mut random = seed;
    let mut draw = |count: usize| {
        random = scramble(random);
        (random % count as u64) as usize
    };

    for tier in 0..other.tiers.len() {
        for node_offers in &mut other.tiers[tier].nodes {
            node_offers.offers.clear();
        }
        let mut waiting: Vec<(u32, u8)> = (0..other.slots.node.len() as u32)
            .filter(|slot| other.services[usize::from(other.slots.service[*slot as usize])].tier == tier)
            .filter(|slot| other.slots.home[*slot as usize] != NOWHERE && !other.slots.is_pinned(*slot as usize))
            .map(|slot| (slot, 0))
            .collect();

        while !waiting.is_empty() {
            let (slot, position) = waiting.swap_remove(draw(waiting.len()));
            other.slots.position[slot as usize] = position;
            other.slots.node[slot as usize] = NOWHERE;
            if position == tier::POSITIONS {
                continue;
            }

            let service = &other.services[usize::from(other.slots.service[slot as usize])];
            let node = tier::walk(&other.topology, service, &other.slots, slot, position);
            let offer = tier::Offer::of(&other.slots, service, slot, position);
            let node_offers = &mut other.tiers[tier].nodes[usize::from(node)];
            node_offers.offers.push(offer);
            node_offers.offers.sort_unstable();
            other.slots.node[slot as usize] = node;

            let room = other.room(tier, usize::from(node));
            let (kept, evaluation) = evaluate(&other.tiers[tier].nodes[usize::from(node)], &room, &other.services);
            other.tiers[tier].nodes[usize::from(node)].used = evaluation.used;
            let offers = other.tiers[tier].nodes[usize::from(node)].offers.clone();
            for (offer, _) in offers.iter().zip(kept).filter(|(_, kept)| !kept) {
                if other.slots.position[offer.slot as usize] == offer.position()
                    && !waiting.iter().any(|(slot, _)| *slot == offer.slot)
                {
                    waiting.push((offer.slot, offer.position() + 1));
                }
            }
        }
    }

    other.place_leftovers();
    other.slots.node
}
