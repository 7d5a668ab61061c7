//! Property tests of the steps that keep slots where their tasks are, and that rebalance them.

mod accuracy;

use super::*;
use crate::plan::forecast::{Change, Forecast};
use crate::reports::stability::Stability;

type Slot = (ServiceId, u32);

/// Lets all replicated services keep their slots, and makes all nodes stable.
fn with_kept_slots(mut inputs: Inputs) -> Inputs {
    for service in Arc::make_mut(&mut inputs.services).iter_mut().filter(|service| !service.global) {
        service.pinned = false;
        service.moves_max = Some(1);
    }
    inputs.stability = inputs.nodes.iter().map(|node| (node.id, Stability::Stable)).collect();
    inputs
}

/// Returns inputs in which tasks run on these nodes.
fn running(inputs: &Inputs, tasks: impl IntoIterator<Item = (Slot, NodeId)>) -> Inputs {
    let is_kept = |id: ServiceId| inputs.services.iter().any(|service| service.id == id && !service.global);
    let tasks: BTreeMap<Slot, NodeId> = tasks.into_iter().filter(|(slot, _)| is_kept(slot.0)).collect();
    let locations = tasks.into_iter().map(|(slot, node)| Location { slot, node, phase: Phase::Running });
    Inputs { locations: Arc::new(locations.collect()), ..inputs.clone() }
}

/// Carries out one round of moves after another. Returns the assignments of each round, starting with the first.
fn rounds(inputs: &Inputs) -> Vec<Assignments> {
    let mut rounds = vec![Placement::of(inputs.clone()).assignments()];
    loop {
        let last = rounds.last().unwrap();
        let next = Placement::of(running(inputs, last.iter())).assignments();
        if next == *last {
            return rounds;
        }
        rounds.push(next);
        assert!(rounds.len() < 500, "rebalancing never ends");
    }
}

fn settled(inputs: &Inputs) -> Inputs {
    running(inputs, rounds(inputs).pop().unwrap().iter())
}

fn without(inputs: &Inputs, index: usize) -> Inputs {
    let mut rest = inputs.clone();
    let lost = rest.nodes.remove(index % inputs.nodes.len()).id;
    rest.pinned.retain(|_, node| *node != lost);
    rest
}

/// Pauses a node, so that no recovery follows its loss, and the order of starts can change the result.
fn pause(inputs: &mut Inputs, index: usize) {
    let index = index % inputs.nodes.len();
    let node = Arc::make_mut(&mut inputs.nodes[index]);
    node.active = false;

    let own = inputs.locations.iter().filter(|task| task.node == node.id);
    inputs.pinned.extend(own.map(|task| (task.slot, task.node)));
}

/// Returns the assignments without the slots that wait for the room of a stranded task on their node.
fn without_waiting_slots(inputs: &Inputs, assignments: &Assignments) -> Assignments {
    let has_slot =
        |(id, slot): Slot| inputs.services.iter().any(|service| service.id == id && slot <= service.replicas);
    let stranded = inputs.locations.iter().filter(|task| has_slot(task.slot) && assignments.get(&task.slot).is_none());
    let crowded: BTreeSet<NodeId> = stranded.map(|task| task.node).collect();

    let runs = |slot: Slot, node: NodeId| inputs.locations.iter().any(|task| task.slot == slot && task.node == node);
    assignments.iter().filter(|(slot, node)| !crowded.contains(node) || runs(*slot, *node)).collect()
}

/// Generates clusters of identical nodes and small services that have no requirements.
fn any_plain() -> impl Strategy<Value = Inputs> {
    let nodes = prop::collection::btree_set(0..500_u16, 3..10);
    let services = prop::collection::btree_map(0..500_u16, 1..12_u32, 1..15);
    (nodes, services).prop_map(|(nodes, services)| {
        let services = services.into_iter().map(|(number, replicas)| service(number, replicas)).collect();
        with_kept_slots(Inputs::new(services, nodes.into_iter().map(|number| node(number, 4, &[])).collect()))
    })
}

/// Generates inputs with tasks on random nodes, which may be overloaded or ineligible.
fn any_scattered() -> impl Strategy<Value = Inputs> {
    let tasks = prop::collection::vec((any::<usize>(), 1..40_u32, any::<usize>()), 0..60);
    let inputs = any_inputs(10).prop_filter("empty", |inputs| !inputs.nodes.is_empty() && !inputs.services.is_empty());
    (inputs, tasks).prop_map(|(inputs, tasks)| {
        let inputs = with_kept_slots(inputs);
        let tasks = tasks.into_iter().map(|(service, slot, node)| {
            ((inputs.services[service % inputs.services.len()].id, slot), inputs.nodes[node % inputs.nodes.len()].id)
        });
        running(&inputs, tasks)
    })
}

/// Returns `true` if placement has moved a task that could have stayed as far as constraints are concerned.
fn displaces_a_task(inputs: &Inputs, assignments: &Assignments) -> bool {
    inputs.locations.iter().any(|task| assignments.get(&task.slot).is_some_and(|node| *node != task.node))
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn failures_move_no_other_tasks(inputs in any_plain(), losses in any::<[usize; 2]>()) {
        let mut inputs = settled(&inputs);
        for lost in losses {
            let rest = without(&inputs, lost);
            let after = rounds(&rest).pop().unwrap();
            for task in rest.locations.iter().filter(|task| rest.nodes.iter().any(|node| node.id == task.node)) {
                prop_assert_eq!(after.get(&task.slot), Some(&task.node));
            }
            prop_assert_eq!(after.len(), inputs.locations.len());
            inputs = running(&rest, after.iter());
        }
    }

    #[test]
    fn new_node_gets_its_share_one_slot_at_a_time(all in any_plain(), index in any::<usize>()) {
        let new = all.nodes[index % all.nodes.len()].id;
        let mut inputs = Inputs { nodes: all.nodes.clone(), ..settled(&without(&all, index)) };
        inputs.stability.remove(&new);
        let mut before = Placement::of(inputs.clone()).assignments();
        prop_assert_eq!(before.of(&new).count(), 0, "slots have moved to a node that is not stable");

        inputs.stability.insert(new, Stability::WantsShare);
        for after in rounds(&inputs) {
            for service in all.services.iter() {
                let moved = after.slots(&service.id).filter(|(slot, node)| before.get(&(service.id, *slot)) != Some(node));
                let destinations: Vec<NodeId> = moved.map(|(_, node)| node).collect();
                prop_assert!(destinations.is_empty() || destinations == [new], "{destinations:?}");
            }
            before = after;
        }

        let share = Placement::of(all).assignments().of(&new).count();
        prop_assert!(2 * before.of(&new).count() + 1 >= share, "{} of {share}", before.of(&new).count());
        prop_assert_eq!(Forecast::of(inputs, &[]).after.assignments(), before);
    }

    #[test]
    fn started_tasks_change_no_assignment(inputs in any_scattered(), started in any::<u64>()) {
        // Only the slots of eligible nodes remain after this step, and nothing is rebalanced.
        let inputs = Inputs { stability: BTreeMap::new(), ..inputs };
        let first = Placement::of(inputs.clone()).assignments();
        let inputs = running(&inputs, inputs.locations.iter().map(|task| (task.slot, task.node)).filter(|(slot, node)| {
            first.get(slot) == Some(node)
        }));
        let before = Placement::of(inputs.clone()).assignments();
        prop_assume!(!displaces_a_task(&inputs, &before) && !Placement::of(inputs.clone()).makes_room());

        let some = before.iter().enumerate().filter(|(index, _)| started >> (index % 64) & 1 == 1);
        let tasks = inputs.locations.iter().map(|task| (task.slot, task.node)).chain(some.map(|(_, task)| task));
        prop_assert_eq!(Placement::of(running(&inputs, tasks)).assignments(), before);
    }

    #[test]
    fn limits_hold_wherever_tasks_run(inputs in any_scattered()) {
        let target = Placement::of(running(&inputs, []));
        for (round, assignments) in rounds(&inputs).into_iter().enumerate() {
            // Later rounds have no stranded tasks.
            let startable = if round == 0 { without_waiting_slots(&inputs, &assignments) } else { assignments.clone() };
            for (node, used) in used(&inputs, &startable) {
                let input = inputs.nodes.iter().find(|input| input.id == node).unwrap();
                prop_assert!(used.fits(&input.capacity));
            }

            for service in inputs.services.iter().filter(|service| !service.global) {
                let placed = assignments.slots(&service.id).filter(|(slot, _)| !inputs.pinned.contains_key(&(service.id, *slot)));
                for (_, node) in placed {
                    prop_assert!(inputs.nodes.iter().any(|input| input.id == node && service.may_be_placed_on(input)));
                    let siblings = assignments.slots(&service.id).filter(|(_, other)| *other == node).count() as u32;
                    prop_assert!(service.replicas_per_node_max == 0 || siblings <= service.replicas_per_node_max);
                }
            }

            // Tasks make room if all slots can fit.
            prop_assert!(target.pending() > 0 || assignments.len() == target.assignments().len());
        }
    }

    #[test]
    fn updated_placement_equals_a_new_one(inputs in any_scattered(), lost in any::<usize>()) {
        let mut followed = Placed::default();
        for next in [running(&inputs, []), inputs.clone(), without(&inputs, lost)] {
            followed.follow(next.clone());
            prop_assert_eq!(followed.assignments(), &Placement::of(next).assignments());
        }
    }

    #[test]
    fn forecast_of_a_failure_is_exact(inputs in any_scattered(), lost in any::<usize>()) {
        let inputs = settled(&inputs);
        let forecast = Forecast::of(inputs.clone(), &[Change::Fail(inputs.nodes[lost % inputs.nodes.len()].id)]);
        prop_assert_eq!(forecast.after.assignments(), rounds(&without(&inputs, lost)).pop().unwrap());
    }

    #[test]
    fn forecast_holds_in_any_start_order(inputs in any_scattered(), lost in any::<usize>(), order in any::<u64>()) {
        let mut inputs = settled(&inputs);
        inputs.stability.values_mut().for_each(|stability| *stability = Stability::Settled);
        pause(&mut inputs, lost);
        let forecast = Forecast::of(inputs.clone(), &[Change::Fail(inputs.nodes[lost % inputs.nodes.len()].id)]);
        prop_assume!(!forecast.is_approximate());
        let inputs = Inputs { has_down_members: true, ..without(&inputs, lost) };

        let expected = forecast.after.assignments();
        let mut tasks: BTreeMap<Slot, NodeId> = inputs.locations.iter().map(|task| (task.slot, task.node)).collect();
        let mut moving: Vec<_> = expected.iter().filter(|(slot, node)| tasks.get(slot) != Some(node)).collect();
        moving.sort_by_key(|(slot, _)| mix(order ^ u64::from(slot.0.0[1]) << 32 ^ u64::from(slot.1)));
        for (slot, node) in moving {
            tasks.insert(slot, node);
            prop_assert_eq!(&Placement::of(running(&inputs, tasks.clone())).assignments(), &expected);
        }
    }

    #[test]
    fn failures_move_no_tasks_between_settled_nodes(inputs in any_scattered(), lost in any::<usize>()) {
        let mut inputs = settled(&inputs);
        inputs.stability.values_mut().for_each(|stability| *stability = Stability::Settled);
        for service in Arc::make_mut(&mut inputs.services) {
            service.reserved = Amounts::default();
            service.replicas_per_node_max = 0;
        }
        inputs.tasks_per_node_max = 0;

        let rest = without(&inputs, lost);
        let after = rounds(&rest).pop().unwrap();
        for task in rest.locations.iter().filter(|task| rest.nodes.iter().any(|node| node.id == task.node)) {
            prop_assert_eq!(after.get(&task.slot), Some(&task.node));
        }
    }
}

#[test]
fn making_room_marks_a_forecast_as_approximate() {
    let reserving = |number, replicas, cpus: u64| ServiceInput {
        reserved: Amounts { nano_cpus: cpus * 1_000_000_000, memory_bytes: 0 },
        ..service(number, replicas)
    };

    for (large_cpus, is_approximate) in [(3, false), (4, true)] {
        let services = vec![reserving(1, 2, 1), reserving(2, 1, large_cpus)];
        let inputs = with_kept_slots(Inputs::new(services, (1..=3).map(|number| node(number, 4, &[])).collect()));
        let slots = [(0, 1), (0, 2), (1, 1)].map(|(service, slot)| (inputs.services[service].id, slot));
        let inputs = running(&inputs, slots.into_iter().zip(inputs.nodes.iter().map(|node| node.id)));

        let forecast = Forecast::of(inputs.clone(), &[Change::Fail(inputs.nodes[2].id)]);
        assert_eq!((forecast.after.pending(), forecast.is_approximate()), (0, is_approximate));
    }
}

/// The large slot of the lost node fits only on the second node, where the small slots would take its room.
#[test]
fn large_slot_gets_room_before_small_slots() {
    for first in (0..60).step_by(3) {
        let services =
            [(3, 900), (4, 150), (2, 50)].into_iter().zip(first..).map(|((replicas, cpu), number)| ServiceInput {
                reserved: Amounts { nano_cpus: cpu * 1_000_000, memory_bytes: 0 },
                ..service(number, replicas)
            });
        let nodes = (1..=3).map(|number| node(number, 2, &[]));
        let mut inputs = with_kept_slots(Inputs::new(services.collect(), nodes.collect()));
        inputs.stability.values_mut().for_each(|stability| *stability = Stability::Settled);

        let slots = inputs.services.iter().flat_map(|one| (1..=one.replicas).map(|slot| (one.id, slot)));
        let nodes = [0, 1, 2, 0, 1, 2, 0, 2, 0].map(|index| inputs.nodes[index].id);
        let rest = without(&running(&inputs, slots.zip(nodes)), 2);

        let assignments = Placement::of(rest.clone()).assignments();
        assert_eq!(assignments.len(), 9);
        for task in rest.locations.iter().filter(|task| task.node != inputs.nodes[2].id) {
            assert_eq!(assignments.get(&task.slot), Some(&task.node), "a task was evicted");
        }
    }
}

#[test]
fn restarts_do_not_cancel_a_move() {
    let inputs = with_kept_slots(Inputs::new(vec![service(1, 3)], vec![node(1, 4, &[]), node(2, 4, &[])]));
    let id = inputs.services[0].id;
    let old = inputs.nodes[0].id;
    let new = inputs.nodes[1].id;
    let inputs = running(&inputs, (1..=3).map(|slot| ((id, slot), old)));
    let moving = Placement::of(inputs.clone()).assignments().of(&new).next().unwrap();

    for phase in [Phase::Starting, Phase::Exited] {
        let mut locations = Vec::clone(&inputs.locations);
        locations.iter_mut().find(|location| location.slot != moving).unwrap().phase = Phase::Starting;
        locations.push(Location { slot: moving, node: new, phase });
        locations.sort_by_key(|location| location.slot);

        let inputs = Inputs { locations: Arc::new(locations), ..inputs.clone() };
        assert_eq!(Placement::of(inputs).assignments().get(&moving), Some(&new), "{phase:?}");
    }
}
