//! Tests of placement in situations that are typical for small clusters.

use super::*;

fn nodes(count: u16) -> Vec<NodeInput> {
    (0..count).map(|number| node(number, 4, &[])).collect()
}

fn placed(services: &[ServiceInput], nodes: &[NodeInput]) -> Placement {
    Placement::of(Inputs::new(services.to_vec(), nodes.to_vec()))
}

fn loads(placement: &Placement, service: &ServiceInput, nodes: &[NodeInput]) -> Vec<usize> {
    let assignments = placement.assignments();
    let load = |node: &NodeInput| assignments.of(&node.id).filter(|(of, _)| *of == service.id).count();
    nodes.iter().map(load).collect()
}

#[test]
fn up_to_32_replicas_spread_exactly() {
    for count in 1..12 {
        let nodes = nodes(count);
        for replicas in 0..=STRICT_SLOTS {
            for number in 0..4 {
                let service = service(number, replicas);
                let loads = loads(&placed(core::slice::from_ref(&service), &nodes), &service, &nodes);
                assert_eq!(loads.iter().sum::<usize>(), replicas as usize);
                let spread = loads.iter().max().unwrap() - loads.iter().min().unwrap();
                assert!(spread <= 1, "{replicas} on {count}: {loads:?}");
            }
        }
    }
}

#[test]
fn many_replicas_spread_within_the_slack() {
    let nodes = nodes(3);
    for number in 0..20 {
        let service = service(number, 300);
        let loads = loads(&placed(core::slice::from_ref(&service), &nodes), &service, &nodes);
        assert_eq!(loads.iter().sum::<usize>(), 300);
        assert!(*loads.iter().max().unwrap() <= 111, "{loads:?}");
    }
}

#[test]
fn scaling_moves_no_existing_slot() {
    for count in [1, 2, 3, 5, 9, 40] {
        for number in 0..2 {
            let all = placed(&[service(number, 90)], &nodes(count)).assignments();
            for replicas in (0..90).step_by(7) {
                let few = placed(&[service(number, replicas)], &nodes(count)).assignments();
                assert!(few.iter().all(|(slot, node)| all.get(&slot) == Some(&node)), "{replicas} on {count}");
            }
        }
    }
}

#[test]
fn scaling_small_reservations_moves_no_slot() {
    for count in [1, 2, 3, 5, 9, 40] {
        let service = |replicas| ServiceInput {
            reserved: Amounts { nano_cpus: 30_000_000, memory_bytes: GIB / 64 },
            ..service(count, replicas)
        };
        let all = placed(&[service(90)], &nodes(count)).assignments();
        for replicas in (0..90).step_by(7) {
            let few = placed(&[service(replicas)], &nodes(count)).assignments();
            assert!(few.iter().all(|(slot, node)| all.get(&slot) == Some(&node)), "{replicas} on {count}");
        }
    }
}

/// Places slots of four sizes on 60 nodes. No node gets much more than the mean load, few slots are displaced, and
/// only the larger slots are displaced.
#[test]
fn level_displaces_the_larger_small_slots() {
    let nodes: Vec<NodeInput> = (0..60).map(|number| node(number, 16, &[])).collect();
    let milli = [10, 20, 40, 80];
    let services: Vec<ServiceInput> = (0..100)
        .map(|number| ServiceInput {
            reserved: Amounts { nano_cpus: milli[usize::from(number % 4)] * 1_000_000, memory_bytes: 0 },
            ..service(number, 60 + u32::from(number))
        })
        .collect();

    let placement = placed(&services, &nodes);
    let used = used(placement.inputs(), &placement.assignments());
    let cpus = || used.values().map(|used| used.nano_cpus);
    let highest = cpus().max().unwrap();
    let mean = cpus().sum::<u64>() / 60;
    assert!(highest * 100 <= mean * 115, "the highest load is {highest} and the mean is {mean}");

    let away: Vec<usize> = (0..placement.slots.node.len()).filter(|slot| placement.slots.position[*slot] > 0).collect();
    assert!(!away.is_empty() && away.len() * 50 < placement.slots.node.len(), "{} slots are displaced", away.len());
    let service = |slot: &usize| &placement.services[usize::from(placement.slots.service[*slot])];
    assert!(away.iter().all(|slot| service(slot).reserved.nano_cpus >= 40_000_000));
}

/// With three nodes and up to 12 replicas, a loss moves at most 1.8 times as many slots as the lost node had.
#[test]
fn losing_one_of_three_nodes_moves_little_else() {
    for replicas in [3, 6, 12] {
        let mut moved = 0;
        let mut needed = 0;
        for number in 0..200 {
            let three = nodes(3);
            let before = placed(&[service(number, replicas)], &three).assignments();
            let gone = three[usize::from(number % 3)].id;
            let two: Vec<NodeInput> = three.into_iter().filter(|node| node.id != gone).collect();
            let after = placed(&[service(number, replicas)], &two).assignments();
            moved += before.iter().filter(|(slot, node)| after.get(slot) != Some(node)).count();
            needed += before.iter().filter(|(_, node)| *node == gone).count();
        }
        assert!(moved * 10 <= needed * 18, "{replicas} replicas: {moved} slots moved, but only {needed} had to");
    }
}

#[test]
fn zones_of_unequal_size_get_equal_shares() {
    let zones = ["a", "a", "a", "a", "b", "c"];
    let nodes: Vec<NodeInput> =
        zones.iter().zip(0..).map(|(zone, number)| node(number, 16, &[("zone", zone)])).collect();
    let spread = Spread::parse("spread=node.labels.zone").unwrap();
    let service = ServiceInput { spread: vec![spread], ..service(1, 9) };

    let loads = loads(&placed(core::slice::from_ref(&service), &nodes), &service, &nodes);
    assert_eq!([loads[..4].iter().sum::<usize>(), loads[4], loads[5]], [3, 3, 3]);
    assert!(loads[..4].iter().all(|load| *load <= 1), "{loads:?}");
}

#[test]
fn unplaceable_service_moves_no_other_slot() {
    let nodes = nodes(3);
    let sized = |number, replicas, milli: u64| ServiceInput {
        reserved: Amounts { nano_cpus: milli * 1_000_000, memory_bytes: 0 },
        ..service(number, replicas)
    };
    let small = [sized(1, 6, 200), sized(2, 3, 500), service(3, 9)];
    let before = placed(&small, &nodes).assignments();

    let with = placed(&[small.to_vec(), vec![sized(4, 5, 3_900)]].concat(), &nodes);
    assert!(
        before
            .iter()
            .filter(|((service, _), _)| *service == small[2].id)
            .all(|(slot, node)| { with.assignments().get(&slot) == Some(&node) })
    );

    let huge = placed(&[small.to_vec(), vec![sized(5, 2, 9_000)]].concat(), &nodes);
    assert_eq!(before, huge.assignments());
    let Some(Why::Pending(obstacles)) = huge.why(&sized(5, 2, 9_000).id, 1) else {
        panic!("the slot should be pending")
    };
    assert_eq!(obstacles.too_small, 3);
    assert_eq!(obstacles.to_string(), "no suitable node (more reserved than the node has on 3 nodes)");
}

#[test]
fn slots_beyond_capacity_are_pending() {
    let nodes = nodes(3);
    let reserved = Amounts { nano_cpus: 1_500_000_000, memory_bytes: 0 };
    let service = ServiceInput { reserved, ..service(1, 8) };

    let placement = placed(core::slice::from_ref(&service), &nodes);
    assert_eq!(loads(&placement, &service, &nodes), [2, 2, 2]);
    assert_eq!(placement.pending(), 2);

    let pending = (1..=8).filter_map(|slot| placement.why(&service.id, slot));
    let pending: Vec<String> =
        pending.filter(|why| matches!(why, Why::Pending(_))).map(|why| why.to_string()).collect();
    assert_eq!(pending, vec!["no suitable node (insufficient resources on 3 nodes)"; 2]);
}

#[test]
fn global_service_runs_on_eligible_nodes() {
    let mut nodes = nodes(5);
    nodes[1].active = false;
    nodes[2].labels.insert("gpu".into(), "none".into());
    let constraints = vec![Constraint::parse("node.labels.gpu!=none").unwrap()];
    let service = ServiceInput { global: true, constraints, ..service(1, 0) };

    let placement = placed(core::slice::from_ref(&service), &nodes);
    assert_eq!(loads(&placement, &service, &nodes), [1, 0, 0, 1, 1]);

    let before = placement.assignments();
    let after = placed(core::slice::from_ref(&service), &nodes[..4]).assignments();
    assert!(after.iter().all(|(slot, node)| before.get(&slot) == Some(&node)));
}

#[test]
fn completed_global_job_frees_its_resources() {
    let nodes = nodes(2);
    let whole = Amounts { nano_cpus: 4_000_000_000, memory_bytes: 0 };
    let mut job = ServiceInput { global: true, reserved: whole, job: Some(Job::default()), ..service(1, 0) };
    let other = ServiceInput { reserved: whole, ..service(2, 2) };
    let mut followed = Placed::default();
    let inputs = |job: &ServiceInput| Inputs::new(vec![job.clone(), other.clone()], nodes.clone());

    followed.follow(inputs(&job));
    assert_eq!(followed.assignments().len(), 2, "the job runs and the other service waits");

    let slot = followed.assignments().of(&nodes[0].id).next().unwrap().1;
    job.job.as_mut().unwrap().done.insert(slot);
    followed.follow(inputs(&job));
    assert_eq!(followed.assignments().of(&nodes[0].id).map(|(of, _)| of).collect::<Vec<_>>(), [other.id]);
    assert_eq!(followed.placement().why(&job.id, slot), Some(Why::Done));
    assert_eq!(*followed.assignments(), Placement::of(inputs(&job)).assignments());
}

#[test]
fn paused_node_keeps_slots_and_gets_none() {
    let mut nodes = nodes(3);
    let service = service(1, 6);
    let before = placed(core::slice::from_ref(&service), &nodes).assignments();

    nodes[0].active = false;
    let held: BTreeMap<(ServiceId, u32), NodeId> = before.iter().filter(|(_, node)| *node == nodes[0].id).collect();
    let inputs = Inputs { pinned: held.clone(), ..Inputs::new(vec![ServiceInput { replicas: 9, ..service }], nodes) };
    let after = Placement::of(inputs.clone());

    let at_paused: BTreeMap<_, _> =
        after.assignments().iter().filter(|(_, node)| *node == inputs.nodes[0].id).collect();
    assert_eq!(at_paused, held);
    assert!(held.keys().all(|(service, slot)| after.why(service, *slot) == Some(Why::Paused)));
    assert_eq!(after.pending(), 0);
}

/// Computes the placement of a service on `nodes`, with the slots in `held` pinned.
fn placed_with_pins(service: &ServiceInput, held: &[(u32, NodeId)], nodes: &[NodeInput]) -> Placement {
    let pinned = held.iter().map(|(slot, node)| ((service.id, *slot), *node)).collect();
    Placement::of(Inputs { pinned, ..Inputs::new(vec![service.clone()], nodes.to_vec()) })
}

#[test]
fn new_nodes_get_only_unpinned_slots() {
    let nodes = nodes(5);
    for number in 0..10 {
        let service = ServiceInput { pinned: true, ..service(number, 6) };
        let before = placed(core::slice::from_ref(&service), &nodes[..3]).assignments();
        let held: Vec<(u32, NodeId)> = before.iter().map(|((_, slot), node)| (slot, node)).collect();

        let after = placed_with_pins(&service, &held, &nodes);
        assert_eq!(after.assignments(), before);
        assert!((1..=6).all(|slot| after.why(&service.id, slot) == Some(Why::Pinned)));

        let scaled = placed_with_pins(&ServiceInput { replicas: 10, ..service.clone() }, &held, &nodes);
        assert_eq!(loads(&scaled, &service, &nodes), [2; 5]);
    }
}

#[test]
fn lost_slots_balance_around_pinned_slots() {
    let nodes = nodes(2);
    for number in 0..10 {
        // A lost third node ran slots 1 and 3. The remaining slots are pinned unevenly.
        let service = ServiceInput { pinned: true, ..service(number, 6) };
        let held = [(2, nodes[1].id), (4, nodes[0].id), (5, nodes[0].id), (6, nodes[0].id)];
        assert_eq!(loads(&placed_with_pins(&service, &held, &nodes), &service, &nodes), [3, 3]);
    }
}

#[test]
fn pins_yield_to_capacity_and_constraints() {
    let mut nodes = nodes(3);
    nodes[0].labels.insert("disk".into(), "hdd".into());
    let ids: Vec<NodeId> = nodes.iter().map(|node| node.id).collect();
    let held = [(1, ids[0]), (2, ids[0]), (3, ids[0])];

    let plain = ServiceInput { pinned: true, ..service(1, 3) };
    assert_eq!(loads(&placed_with_pins(&plain, &held, &nodes), &plain, &nodes), [3, 0, 0]);

    // Only two of the three slots fit on the node.
    let large = ServiceInput { reserved: Amounts { nano_cpus: 2_000_000_000, memory_bytes: 0 }, ..plain.clone() };
    let placement = placed_with_pins(&large, &held, &nodes);
    assert_eq!(loads(&placement, &large, &nodes)[0], 2);
    assert_eq!(placement.assignments().of(&ids[0]).collect::<Vec<_>>(), [(plain.id, 1), (plain.id, 2)]);

    let few = ServiceInput { replicas_per_node_max: 1, ..plain.clone() };
    assert_eq!(loads(&placed_with_pins(&few, &held, &nodes), &few, &nodes), [1, 1, 1]);

    let elsewhere = vec![Constraint::parse("node.labels.disk!=hdd").unwrap()];
    let elsewhere = ServiceInput { constraints: elsewhere, ..plain.clone() };
    assert_eq!(loads(&placed_with_pins(&elsewhere, &held, &nodes), &elsewhere, &nodes)[0], 0);
}

#[test]
fn huge_replica_counts_are_capped() {
    let nodes = nodes(2);
    let placement = placed(&[service(1, u32::MAX), service(2, u32::MAX)], &nodes);
    assert_eq!(placement.assignments().len(), 2 * TASKS_PER_NODE_MAX);
}

#[test]
fn constraints_compare_like_docker() {
    let mut node = node(2, 1, &[("Disk", "SSD")]);
    node.engine_labels.insert("rack".into(), "r1".into());
    for (text, meets) in [
        ("node.labels.Disk==ssd", true),
        ("node.labels.disk==ssd", false),
        ("node.labels.disk!=ssd", true),
        ("node.hostname==N2", true),
        ("node.role==manager", true),
        ("node.platform.arch==aarch64", true),
        ("node.platform.os!=linux", false),
        ("engine.labels.rack==r1", true),
    ] {
        assert_eq!(node.meets(&Constraint::parse(text).unwrap()), meets, "{text}");
    }
}

#[test]
fn slots_are_pending_without_nodes() {
    let service = service(1, 2);
    let placement = placed(core::slice::from_ref(&service), &[]);
    assert_eq!(placement.pending(), 2);
    let why = placement.why(&service.id, 2).map(|why| why.to_string());
    assert_eq!(why.as_deref(), Some("no suitable node (no node is up)"));
    assert_eq!(placement.why(&service.id, 3), None);
}

#[test]
fn completed_global_job_can_run_again() {
    use crate::plan::placement::{Job, Placed, assignments};

    let nodes = nodes(3);
    let inputs =
        |job| Inputs::new([ServiceInput { global: true, job: Some(job), ..service(1, 0) }].into(), nodes.clone());
    let mut completed = Job::default();
    for number in assignments::node_numbers(nodes.iter().map(|node| node.id)).into_values() {
        completed.done.insert(number);
    }

    let mut placed = Placed::default();
    placed.follow(inputs(completed));
    assert_eq!(placed.assignments().iter().count(), 0);

    placed.follow(inputs(Job::default()));
    assert_eq!(placed.assignments().iter().count(), 3);
}
