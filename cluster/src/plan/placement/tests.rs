//! Property tests of placement. They compare it with a slow reference implementation and check its invariants.

extern crate std;

mod kept;
mod oracle;
mod runners;
mod situations;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::{String, ToString};
use alloc::vec;
use alloc::vec::Vec;

use proptest::prelude::*;

use super::*;
use crate::intent::model::constraint::{Constraint, Spread};

pub(super) const GIB: u64 = 1 << 30;

pub(super) fn node(number: u16, cpus: u64, labels: &[(&str, &str)]) -> NodeInput {
    let mut id = [7; 32];
    id[..2].copy_from_slice(&number.to_be_bytes());
    NodeInput {
        id: NodeId(id),
        hostname: std::format!("n{number}"),
        manager: number.is_multiple_of(2),
        os: "linux".into(),
        architecture: if number % 3 == 2 { "arm64" } else { "amd64" }.into(),
        labels: labels.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect(),
        engine_labels: BTreeMap::new(),
        capacity: Amounts { nano_cpus: cpus * 1_000_000_000, memory_bytes: cpus * 2 * GIB },
        active: true,
    }
}

pub(super) fn service(number: u16, replicas: u32) -> ServiceInput {
    let mut id = [3; 16];
    id[..2].copy_from_slice(&number.to_be_bytes());
    ServiceInput::plain(ServiceId(id), replicas)
}

/// Generates a node with a random size, zone and disk label.
fn any_node() -> impl Strategy<Value = NodeInput> {
    (0..500_u16, 1..5_u64, 0..4_u8, any::<bool>(), 0..12_u8).prop_map(|(number, cpus, zone, ssd, paused)| {
        let zone = zone.to_string();
        let mut labels = vec![("disk", if ssd { "ssd" } else { "hdd" })];
        if zone != "3" {
            labels.push(("zone", zone.as_str()));
        }
        NodeInput { active: paused > 0, ..node(number, cpus, &labels) }
    })
}

fn any_service() -> impl Strategy<Value = ServiceInput> {
    let constraint = prop::sample::select(vec![
        vec![],
        vec![],
        vec!["node.labels.disk==ssd"],
        vec!["node.labels.disk!=ssd", "node.labels.zone!=1"],
        vec!["node.role==manager"],
    ]);
    let spread = prop::sample::select(vec![
        vec![],
        vec![],
        vec!["node.labels.zone"],
        vec!["node.labels.zone", "node.labels.disk"],
    ]);
    // The units give large slots, small slots, and mixtures of both.
    let unit = prop::sample::select(vec![(200, GIB / 2), (10, GIB / 64), (10, GIB / 2), (40, 0)]);
    let size = (0..6_u64, 0..4_u64, unit);
    (0..500_u16, 0..40_u32, constraint, spread, size, 0..4_u32, 0..8_u8).prop_map(
        |(number, replicas, constraints, spread, (cpu, memory, unit), limit, kind)| ServiceInput {
            global: kind == 0,
            reserved: Amounts { nano_cpus: cpu * unit.0 * 1_000_000, memory_bytes: memory * unit.1 },
            constraints: constraints.into_iter().map(|text| Constraint::parse(text).unwrap()).collect(),
            platforms: if kind == 1 { vec![("linux".into(), "amd64".into())] } else { vec![] },
            spread: spread.into_iter().map(|text| Spread::parse(text).unwrap()).collect(),
            replicas_per_node_max: if limit == 3 { 2 } else { 0 },
            pinned: kind > 5,
            ..service(number, replicas)
        },
    )
}

fn any_inputs(nodes: usize) -> impl Strategy<Value = Inputs> {
    let nodes = prop::collection::vec(any_node(), 0..nodes);
    let services = prop::collection::vec(any_service(), 0..7);
    let tasks_per_node_max = prop::sample::select(vec![0, 0, 5, 20]);

    (nodes, services, tasks_per_node_max).prop_map(|(nodes, services, tasks_per_node_max)| {
        let nodes: BTreeMap<NodeId, NodeInput> = nodes.into_iter().map(|node| (node.id, node)).collect();
        let services: BTreeMap<ServiceId, ServiceInput> = services.into_iter().map(|one| (one.id, one)).collect();
        let nodes: Vec<NodeInput> = nodes.into_values().collect();
        let services: Vec<ServiceInput> = services.into_values().collect();

        // Pin slot 1 of the first suitable service to a paused node.
        let paused = nodes.iter().find(|node| !node.active);
        let has_one = |service: &&ServiceInput| !service.global && service.replicas > 0;
        let held = services.iter().filter(has_one).find(|service| service.reserved == Amounts::default());
        let pinned = paused.zip(held).map(|(node, service)| ((service.id, 1), node.id)).into_iter().collect();
        Inputs { pinned, tasks_per_node_max, ..Inputs::new(services, nodes) }
    })
}

/// Generates inputs that also pin slots to random active nodes, which may be overloaded or ineligible.
fn any_with_pins(nodes: usize) -> impl Strategy<Value = Inputs> {
    let pins = prop::collection::vec((any::<u16>(), 1..40_u32, any::<u16>()), 0..30);
    (any_inputs(nodes), pins).prop_map(|(mut inputs, pins)| {
        let services = inputs.services.len();
        let nodes = inputs.nodes.len();
        if services == 0 || nodes == 0 {
            return inputs;
        }

        for (service, slot, node) in pins {
            // Use at most three services, so that some services get several pinned slots.
            let service = &inputs.services[usize::from(service) % services.min(3)];
            let node = &inputs.nodes[usize::from(node) % nodes];
            if node.active && !service.global {
                inputs.pinned.entry((service.id, slot)).or_insert(node.id);
            }
        }
        inputs
    })
}

/// Returns the total reservations of the slots on each node.
fn used(inputs: &Inputs, assignments: &Assignments) -> BTreeMap<NodeId, Amounts> {
    let services: BTreeMap<ServiceId, &ServiceInput> =
        inputs.services.iter().map(|service| (service.id, service)).collect();
    let mut used: BTreeMap<NodeId, Amounts> = BTreeMap::new();
    for ((service, _), node) in assignments.iter() {
        let sum = used.entry(node).or_default();
        *sum = sum.plus(services[&service].reserved);
    }
    used
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn matches_the_reference_implementation(inputs in any_with_pins(14)) {
        let placed: BTreeMap<_, _> = Placement::of(inputs.clone()).assignments().iter().collect();
        let slow = oracle::place(&inputs);
        prop_assert_eq!(placed, slow);
    }

    #[test]
    fn order_of_offers_does_not_matter(inputs in any_with_pins(10), seed in any::<u64>()) {
        let placement = Placement::of(inputs);
        prop_assert_eq!(oracle::offered_in_any_order(&placement, seed), placement.slots.node);
    }

    #[test]
    fn order_of_inputs_does_not_matter(inputs in any_with_pins(14)) {
        let mut backwards = inputs.clone();
        backwards.nodes.reverse();
        Arc::make_mut(&mut backwards.services).reverse();
        prop_assert_eq!(Placement::of(inputs).assignments(), Placement::of(backwards).assignments());
    }

    #[test]
    fn capacity_and_constraints_hold(inputs in any_with_pins(14)) {
        let placement = Placement::of(inputs.clone());
        let assignments = placement.assignments();

        for node in &inputs.nodes {
            let used = used(&inputs, &assignments).remove(&node.id).unwrap_or_default();
            prop_assert!(used.fits(&node.capacity), "{used:?} of {:?}", node.capacity);
            // Pinned tasks already have their addresses, so they may exceed the task limit.
            let pinned = inputs.pinned.values().filter(|at| **at == node.id).count();
            let most = inputs.room(node.capacity).tasks as usize;
            prop_assert!(assignments.of(&node.id).count() <= most.max(pinned));
        }

        let nodes: BTreeMap<NodeId, &NodeInput> = inputs.nodes.iter().map(|node| (node.id, node.as_ref())).collect();
        for service in inputs.services.iter() {
            let mut loads: BTreeMap<NodeId, u32> = BTreeMap::new();
            for ((_, slot), id) in assignments.iter().filter(|((of, _), _)| *of == service.id) {
                let node = nodes[&id];
                let pinned = !node.active && inputs.pinned.get(&(service.id, slot)) == Some(&id);
                let right = node.active && service.constraints.iter().all(|constraint| node.meets(constraint));
                prop_assert!(pinned || right && node.runs(&service.platforms));
                *loads.entry(id).or_default() += u32::from(!pinned);
            }

            let most = loads.values().max().copied().unwrap_or(0);
            prop_assert!(service.replicas_per_node_max == 0 || most <= service.replicas_per_node_max);
            prop_assert!(!service.global || most <= 1);
        }
    }

    #[test]
    fn pending_slots_fit_on_no_node(inputs in any_with_pins(14)) {
        let placement = Placement::of(inputs.clone());
        let assignments = placement.assignments();
        let used = used(&inputs, &assignments);

        for service in inputs.services.iter().filter(|service| !service.global) {
            for slot in (1..=service.replicas).filter(|slot| assignments.get(&(service.id, *slot)).is_none()) {
                prop_assert!(matches!(placement.why(&service.id, slot), Some(Why::Pending(_))));
                for node in inputs.nodes.iter().filter(|node| node.active) {
                    let siblings = assignments.of(&node.id).filter(|(of, _)| *of == service.id).count() as u32;
                    let free = node.capacity.minus(used.get(&node.id).copied().unwrap_or_default());
                    let most = inputs.room(node.capacity).tasks as usize;
                    let fits = service.reserved.fits(&free)
                        && assignments.of(&node.id).count() < most
                        && service.may_run_on(node)
                        && (service.replicas_per_node_max == 0 || siblings < service.replicas_per_node_max);
                    prop_assert!(!fits, "slot {slot} fits on {}", node.hostname);
                }
            }
        }
    }

    /// Pinning slots to their assigned nodes moves no other slot, unless some slot is displaced from its home.
    #[test]
    fn pinning_in_place_changes_nothing(inputs in any_inputs(14), pick in any::<u64>()) {
        let before = Placement::of(inputs.clone());
        let assignments = before.assignments();
        let stays = |slot: &(ServiceId, u32)| !mix(pick ^ (u64::from(slot.0.0[0]) << 40) ^ u64::from(slot.1)).is_multiple_of(3);
        let single = |id: &ServiceId| inputs.services.iter().any(|service| service.id == *id && !service.global);
        let held = assignments.iter().filter(|(slot, _)| single(&slot.0) && stays(slot));
        let mut pinned = inputs.pinned.clone();
        pinned.extend(held);

        let after = Placement::of(Inputs { pinned: pinned.clone(), ..inputs.clone() }).assignments();
        for (slot, node) in &pinned {
            prop_assert_eq!(after.get(slot), Some(node));
        }

        let is_any_displaced = before.slots.position.iter().any(|position| (1..PINNED).contains(position));
        if !is_any_displaced {
            prop_assert_eq!(after, assignments);
        }
    }
}
