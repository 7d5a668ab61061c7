//! Tests what happens to slots and rollouts when tasks fail before their process starts.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::support::{World, node_id, spec};
use shoal_cluster::intent::model::constraint::Constraint;
use shoal_cluster::intent::model::service::{Mode, RestartCondition, Service, ServiceSpec};
use shoal_cluster::intent::model::update::{FailureAction, UpdateOrder, Verdict};
use shoal_cluster::{Command, Input, Receipt, ServiceId, TaskOrder};

const NEW: &str = "NEW=1";

/// The placements in which a rollout has to find the fault: one slot, slots that can move, slots that cannot move
/// because each node has one, and a global service.
const LAYOUTS: [fn(&mut ServiceSpec); 4] = [
    |spec| spec.replicas = 1,
    |spec| spec.replicas = 6,
    |spec| spec.placement.replicas_per_node_max = 1,
    |spec| spec.mode = Mode::Global,
];

fn is_new(order: &TaskOrder) -> bool {
    order.spec.env.iter().any(|variable| variable == NEW)
}

fn create(world: &mut World, spec: ServiceSpec) -> ServiceId {
    let Ok(Receipt::Service { id, .. }) = world.apply(0, Command::CreateService(spec)) else { panic!("refused") };
    id
}

/// Returns a cluster of three nodes that runs a service, and the node of the service's first slot.
fn running(edit: impl FnOnce(&mut ServiceSpec)) -> (World, ServiceId, usize) {
    let mut world = World::settled(3);
    let mut web = spec("web", 3);
    web.update.monitor_ms = 500;
    edit(&mut web);
    let web = create(&mut world, web);
    world.run(Duration::from_secs(5));

    let (_, first) = world.views(0).assignments.slots(&web).next().unwrap();
    (world, web, (0..3).find(|number| node_id(*number) == first).unwrap())
}

fn update(world: &mut World, id: ServiceId) {
    let Service { index: version, mut spec, .. } = world.core(0).intent().service(&id).unwrap().clone();
    spec.task.env.push(NEW.to_owned());
    world.apply(0, Command::UpdateService { id, version, spec }).unwrap();
}

fn tasks(world: &World) -> impl Iterator<Item = &TaskOrder> {
    world.nodes.iter().flat_map(|node| node.containers.values())
}

fn nodes_with_conditions(world: &mut World) -> Vec<usize> {
    (0..world.nodes.len()).filter(|number| world.views(0).conditions.contains_key(&node_id(*number))).collect()
}

#[test]
fn tasks_leave_a_broken_host() {
    let mut world = World::settled(3);
    world.nodes[1].refuses = |_| true;
    for number in 0..9 {
        create(&mut world, spec(&format!("web{number}"), 1));
    }

    let took = world.run_until("all run", |world| tasks(world).count() == 9 && world.agreed());
    assert!(took < Duration::from_secs(15), "{took:?}");
    assert_eq!(nodes_with_conditions(&mut world), [1]);
    let conditions = &world.views(0).conditions[&node_id(1)];
    assert_eq!((conditions.len(), conditions[0].text.as_str()), (1, "cannot create container TASK"));

    world.nodes[1].refuses = |_| false;
    world.run_until("the node is tried again", |world| nodes_with_conditions(world).is_empty());
}

#[test]
fn tasks_leave_a_broken_host_whose_daemon_keeps_restarting() {
    let mut world = World::settled(2);
    world.nodes[1].refuses = |_| true;
    create(&mut world, spec("web", 2));

    for failures in 1..=2 {
        world.run_until("a task fails", |world| world.nodes[1].refused == failures);
        world.crash(1);
        world.start(1);
    }
    world.run_until("a third task fails", |world| world.nodes[1].refused == 3);

    let took = world.run_until("the other node runs both slots", |world| tasks(world).count() == 2);
    assert!(took < Duration::from_secs(1), "the slot must skip its restart delay, but took {took:?}");
}

#[test]
fn task_finds_the_only_working_host() {
    for working in 0..4 {
        let mut world = World::settled(4);
        for number in (0..4).filter(|number| *number != working) {
            world.nodes[number].refuses = |_| true;
        }

        create(&mut world, spec("web", 1));
        world.run_until("the task runs", |world| world.nodes[working].containers.len() == 1);
    }
}

#[test]
fn broken_host_does_not_use_the_last_attempt() {
    for broken in 0..2 {
        let mut world = World::settled(2);
        world.nodes[broken].refuses = |_| true;
        let mut once = spec("once", 1);
        once.task.restart.condition = RestartCondition::None;

        create(&mut world, once);
        world.run_until("the task runs", |world| tasks(world).count() == 1);
    }
}

#[test]
fn bad_revision_gives_up_on_the_second_node() {
    let mut world = World::settled(4);
    for node in &mut world.nodes {
        node.refuses = |_| true;
    }
    let mut once = spec("once", 1);
    once.task.restart.condition = RestartCondition::None;

    create(&mut world, once);
    world.run(Duration::from_mins(2));
    assert_eq!(world.nodes.iter().map(|node| node.refused).sum::<usize>(), 2);
    assert!(nodes_with_conditions(&mut world).is_empty());
}

#[test]
fn broken_host_does_not_stop_an_update() {
    let faults: [fn(&TaskOrder) -> bool; 2] = [|_| true, is_new];
    for (number, layout) in LAYOUTS.into_iter().enumerate() {
        for order in [UpdateOrder::StopFirst, UpdateOrder::StartFirst] {
            for fault in faults {
                let (mut world, web, first) = running(|spec| {
                    layout(spec);
                    spec.update.order = order;
                    spec.update.failure_action = FailureAction::Rollback;
                });
                world.nodes[first].refuses = fault;

                update(&mut world, web);
                world.run_until("the update ends", |world| !world.views(0).outcome(&web).is_moving());
                // With one replica per node, the update waits for the broken host.
                let verdict = if number == 2 { Verdict::Progressing } else { Verdict::Completed };
                assert_eq!(world.views(0).verdict(&web), verdict, "layout {number}, {order:?}");
                world.run_until("the node has a condition", |world| nodes_with_conditions(world) == [first]);
                world.run_until("the other nodes run what they can", |world| {
                    tasks(world).filter(|task| is_new(task)).count() == [1, 6, 2, 2][number]
                });

                world.nodes[first].refuses = |_| false;
                world.run_until("all slots are updated", |world| {
                    tasks(world).all(is_new) && tasks(world).count() == [1, 6, 3, 3][number]
                });
                world.run_until("the update completes", |world| world.views(0).outcome(&web).is_final());
            }
        }
    }
}

#[test]
fn bad_revision_pauses_with_one_slot_down() {
    for (number, layout) in LAYOUTS.into_iter().enumerate() {
        let (mut world, web, _) = running(layout);
        let before: BTreeSet<_> = tasks(&world).map(|task| task.id).collect();
        for node in &mut world.nodes {
            node.refuses = is_new;
        }

        update(&mut world, web);
        let took = world.run_until("the update pauses", |world| {
            assert!(tasks(world).count() + 1 >= before.len(), "layout {number}: two slots are down");
            world.views(0).verdict(&web) == Verdict::Paused
        });
        assert!(took < Duration::from_secs(5), "layout {number}: {took:?}");

        world.run(Duration::from_mins(2));
        let untouched = tasks(&world).filter(|task| before.contains(&task.id)).count();
        assert!(untouched + 2 >= before.len() && tasks(&world).count() + 1 >= before.len(), "layout {number}");
        assert!(nodes_with_conditions(&mut world).is_empty(), "layout {number}");
    }
}

/// The first node learns that the revision is at fault just as its own failure is about to pause the update.
#[test]
fn restored_slot_survives_the_verdict() {
    let mut world = World::settled(2);
    let mut web = spec("web", 1);
    web.mode = Mode::Global;
    web.update.failure_ratio_max_ppm = 500_000;
    let web = create(&mut world, web);
    world.run(Duration::from_secs(5));
    for node in &mut world.nodes {
        node.refuses = is_new;
    }

    update(&mut world, web);
    world.run_until("the update pauses", |world| world.views(0).verdict(&web) == Verdict::Paused);
    world.run(Duration::from_secs(10));
    assert_eq!(tasks(&world).count(), 1);
}

/// No other node can try the revision, because the other nodes are full.
#[test]
fn bad_revision_pauses_if_its_slot_cannot_move() {
    let (mut world, web, first) = running(|spec| {
        spec.replicas = 1;
        spec.reserved.nano_cpus = 1_500_000_000;
    });
    for other in (0..3).filter(|other| *other != first) {
        let mut filler = spec(&format!("filler{other}"), 1);
        filler.mode = Mode::Global;
        filler.reserved.nano_cpus = 1_500_000_000;
        filler.placement.constraints = vec![Constraint::node(&node_id(other))];
        create(&mut world, filler);
    }
    world.nodes[first].refuses = is_new;

    update(&mut world, web);
    world.run_until("the update pauses", |world| world.views(0).verdict(&web) == Verdict::Paused);
}

#[test]
fn bad_revision_pauses_without_a_monitor_time() {
    let (mut world, web, _) = running(|spec| spec.update.monitor_ms = 0);
    for node in &mut world.nodes {
        node.refuses = is_new;
    }

    update(&mut world, web);
    world.run_until("the update pauses", |world| world.views(0).verdict(&web) == Verdict::Paused);
}

#[test]
fn new_image_ends_the_restart_delay() {
    let mut world = World::settled(1);
    world.input(0, Input::Images(BTreeSet::new()));
    world.nodes[0].refuses = |_| true;
    create(&mut world, spec("web", 1));
    world.run_until("the delay is long", |world| world.nodes[0].refused == 6);
    world.run(Duration::from_secs(1));

    world.nodes[0].refuses = |_| false;
    world.input(0, Input::Images(BTreeSet::from(["web:latest@sha256:00".to_owned()])));
    let took = world.run_until("the task runs", |world| tasks(world).count() == 1);
    assert!(took < Duration::from_secs(3), "{took:?}");
}

#[test]
fn bad_update_stops_one_task_if_neither_revision_starts() {
    for replicas in [2, 3, 6] {
        let (mut world, web, _) = running(|spec| spec.replicas = replicas);
        for node in &mut world.nodes {
            node.refuses = |_| true;
        }

        update(&mut world, web);
        world.run(Duration::from_mins(2));

        assert_eq!(world.views(0).rollouts[&web].verdict, Verdict::Paused);
        assert_eq!(tasks(&world).count(), replicas as usize - 1);
    }
}

/// Old tasks that still run make the other hosts look faulty, so the rollback may pass over them.
#[test]
fn failed_rollback_pauses_or_shows_conditions() {
    for (layout, edit) in LAYOUTS.into_iter().enumerate() {
        let (mut world, web, _) = running(|spec| {
            edit(spec);
            spec.update.failure_action = FailureAction::Rollback;
        });
        for node in &mut world.nodes {
            node.refuses = |_| true;
        }

        update(&mut world, web);
        world.run(Duration::from_mins(2));

        let verdict = world.views(0).rollouts[&web].verdict;
        if verdict != Verdict::RollbackPaused {
            let empty: Vec<usize> = (0..3).filter(|node| world.nodes[*node].containers.is_empty()).collect();
            // With one replica per node, the rollback waits for these hosts.
            let expected = if layout == 2 { Verdict::RolledBack } else { Verdict::RollbackCompleted };
            assert_eq!((verdict, nodes_with_conditions(&mut world)), (expected, empty), "{layout}");
        }
    }
}

#[test]
fn host_is_not_blamed_unless_the_task_starts_elsewhere() {
    for nodes in [1, 3] {
        let mut world = World::settled(nodes);
        for node in &mut world.nodes {
            node.refuses = |_| true;
        }

        create(&mut world, spec("web", 1));
        for _ in 0..240 {
            world.run(Duration::from_millis(500));
            assert_eq!(nodes_with_conditions(&mut world), [0; 0], "{nodes} nodes");
        }
    }
}
