//! Tests the upgrade of clusters from before the previous release, whose daemons must all stop first.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_cluster::wire::extension::{FORMAT, FORMAT_OLDEST};
use shoal_cluster::{Command, TaskId};

use crate::support::World;
use crate::support::recorded::WORKER;

const MINUTE: Duration = Duration::from_mins(1);

/// Clusters of four nodes, and the format at which each of them is held.
const HELD: [(&str, u16); 3] = [
    (include_str!("../recorded/format-1-held.txt"), 1),
    (include_str!("../recorded/format-5-held.txt"), 5),
    (include_str!("../recorded/format-16-held.txt"), 16),
];

/// Returns the formats that the running nodes have stored.
fn stored_formats(world: &World) -> BTreeSet<u16> {
    world.nodes.iter().filter_map(|node| node.core.as_ref()).map(|core| core.intent().stored_format()).collect()
}

fn tasks_by_node(world: &World) -> Vec<BTreeSet<TaskId>> {
    world.nodes.iter().map(|node| node.containers.keys().copied().collect()).collect()
}

#[test]
fn held_format_rises_to_the_floor_and_no_further() {
    for (recording, format) in HELD {
        let mut world = World::recorded(recording);
        world.start_all();
        let upgrade = &world.views(0).upgrade;
        assert_eq!((upgrade.stored, upgrade.held, upgrade.in_force), (format, Some(FORMAT_OLDEST), FORMAT_OLDEST));

        world.run(MINUTE);
        assert_eq!(stored_formats(&world), [FORMAT_OLDEST].into(), "from format {format}");
        assert_eq!(world.views(0).upgrade.possible, FORMAT, "only the hold keeps the format");

        world.apply(0, Command::HoldFormat(false)).unwrap();
        world.run_until("the format is raised", |world| stored_formats(world) == [FORMAT].into());
    }
}

#[test]
fn format_rises_to_the_floor_while_a_member_is_down() {
    for (recording, format) in HELD {
        for down in 0..4 {
            let mut world = World::recorded(recording);
            for node in (0..4).filter(|node| *node != down) {
                world.start(node);
            }
            let manager = usize::from(down == 0);
            world.apply(manager, Command::HoldFormat(false)).unwrap();

            world.run(MINUTE);
            assert_eq!(stored_formats(&world), [FORMAT_OLDEST].into(), "from format {format} without node {down}");
            assert_eq!(world.views(manager).upgrade.possible, format);

            world.start(down);
            world.run_until("the format is raised", |world| stored_formats(world) == [FORMAT].into());
        }
    }
}

/// Advances the clock, and fails if one of the `original` tasks stops or if `db` gets a second task.
fn run_keeping(world: &mut World, time: Duration, original: &[BTreeSet<TaskId>], case: &str) {
    for _ in 0..time.as_millis() / 100 {
        world.run(Duration::from_millis(100));
        for (node, tasks) in tasks_by_node(world).iter().enumerate() {
            assert!(tasks.is_superset(&original[node]), "{case}: node {node} has stopped a task");
        }

        let orders = world.nodes.iter().flat_map(|node| node.containers.values());
        assert_eq!(orders.filter(|order| order.service_name.as_str() == "db").count(), 1, "{case}");
    }
}

/// Until a node has started, the other nodes have only its stored record, which shows it as up with its old release.
/// If they declare it down first, they start stand-ins for its stateless tasks, which must then give way.
#[test]
fn full_stop_upgrade_stops_and_moves_no_task() {
    for (recording, format) in HELD {
        for managers in [[0, 1, 2], [2, 1, 0]] {
            for gap in [1, 2, 4].map(Duration::from_secs) {
                let mut world = World::recorded(recording);
                let original = tasks_by_node(&world);
                let case = format!("format {format}, managers {managers:?}, {gap:?} apart");

                world.start(WORKER);
                for manager in managers {
                    run_keeping(&mut world, gap, &original, &case);
                    world.start(manager);
                }
                run_keeping(&mut world, MINUTE / 2, &original, &case);
                assert_eq!(tasks_by_node(&world), original, "{case}");

                world.apply(0, Command::HoldFormat(false)).unwrap();
                run_keeping(&mut world, MINUTE, &original, &case);
                assert_eq!(tasks_by_node(&world), original, "{case}");
                assert_eq!(stored_formats(&world), [FORMAT].into(), "{case}");
                assert!(world.agreed(), "{case}");
            }
        }
    }
}
