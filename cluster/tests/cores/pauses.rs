//! Tests that a node which is silent for a few seconds keeps its tasks.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_cluster::intent::model::service::container::{Mount, MountSource};
use shoal_cluster::intent::model::service::{PARTITION_LABEL, REBALANCE_LABEL, ServiceSpec};
use shoal_cluster::reports::waits::Wait;
use shoal_cluster::{Command, TaskId};

use crate::support::{World, node_id, spec};

const SECOND: Duration = Duration::from_secs(1);

fn tasks(world: &World) -> BTreeSet<TaskId> {
    world.nodes.iter().flat_map(|node| node.containers.keys().copied()).collect()
}

fn deployed(nodes: usize, specs: impl IntoIterator<Item = ServiceSpec>) -> World {
    deployed_in(World::settled(nodes), specs)
}

fn deployed_in(mut world: World, specs: impl IntoIterator<Item = ServiceSpec>) -> World {
    for spec in specs {
        world.apply(0, Command::CreateService(spec)).unwrap();
    }
    world.run(SECOND * 40);
    world
}

/// Returns stateless services, of which every third has pinned slots.
fn stateless() -> impl Iterator<Item = ServiceSpec> {
    (0..9).map(|number| {
        let mut spec = spec(&format!("s{number}"), number / 3 + 1);
        if number % 3 == 0 {
            spec.labels.insert(REBALANCE_LABEL.to_owned(), "off".to_owned());
        }
        spec
    })
}

#[test]
fn stateless_tasks_are_replaced_at_once_but_stay_after_a_short_partition() {
    for nodes in [2, 3] {
        let mut world = deployed(nodes, stateless());
        let before = tasks(&world);

        for seconds in [14, 10] {
            world.side = BTreeSet::from([1]);
            world.run(SECOND * seconds);
            assert!(tasks(&world).len() > before.len(), "no task was replaced within {seconds} s");

            world.heal();
            world.run(SECOND * 3);
            assert_eq!(tasks(&world), before, "{nodes} nodes, {seconds} s");
        }
        world.run(SECOND * 60);
        assert_eq!(tasks(&world), before);
    }
}

#[test]
fn tasks_stay_after_a_slow_restart_of_their_daemon() {
    let mut world = deployed(3, stateless());
    let before = tasks(&world);

    world.crash(2);
    world.run(SECOND * 6);
    assert_eq!(tasks(&world).len(), before.len() + world.nodes[2].containers.len());

    world.start(2);
    world.run(SECOND * 90);
    assert_eq!(tasks(&world), before);
}

#[test]
fn replacement_stays_after_a_long_absence() {
    let mut world = deployed(3, [spec("web", 1)]);
    let node = world.nodes.iter().position(|node| !node.containers.is_empty()).unwrap();
    let original = tasks(&world);

    world.crash(node);
    world.run(SECOND * 25);
    let replacement = &tasks(&world) - &original;

    world.start(node);
    world.run(SECOND * 10);
    assert_eq!((tasks(&world), replacement.len()), (replacement.clone(), 1));
}

#[test]
fn writable_mount_of_a_system_file_does_not_delay_the_failover() {
    let mut web = spec("web", 1);
    let source = MountSource::Bind("/etc/localtime".to_owned());
    web.task.container.mounts.push(Mount { target: "/etc/localtime".to_owned(), read_only: false, source });
    let mut world = deployed(3, [web]);
    let node = world.nodes.iter().position(|node| !node.containers.is_empty()).unwrap();

    world.crash(node);
    world.run(SECOND * 14);
    assert_eq!(tasks(&world).len(), 2);
}

#[test]
fn previous_format_replaces_a_task_with_data_after_15_seconds() {
    for has_bind_mount in [false, true] {
        let mut db = spec("db", 1);
        if has_bind_mount {
            let source = MountSource::Bind("/srv/db".to_owned());
            db.task.container.mounts.push(Mount { target: "/data".to_owned(), read_only: false, source });
        }
        let mut world = deployed_in(World::in_previous_format(3), [db]);
        let node = world.nodes.iter().position(|node| !node.containers.is_empty()).unwrap();
        let service = world.views(0).services[0].id;
        if !has_bind_mount {
            world.write_to_image_volumes(|_| true);
            world.run(SECOND);
        }

        world.crash(node);
        world.run(SECOND * 14);
        assert_eq!(tasks(&world).len(), 1);
        for other in (0..3).filter(|other| *other != node) {
            assert_eq!(world.views(other).waits, [((service, 1), Wait::Takeover)].into());
        }

        world.run(SECOND * 8);
        assert_eq!(tasks(&world).len(), 2);
        assert!(world.views((node + 1) % 3).waits.is_empty());
    }
}

#[test]
fn task_with_a_bind_mount_stays_when_its_daemon_is_the_last_to_restart() {
    let mut db = spec("db", 1);
    let source = MountSource::Bind("/srv/db".to_owned());
    db.task.container.mounts.push(Mount { target: "/data".to_owned(), read_only: false, source });
    let mut world = deployed(3, [db]);
    let last = world.nodes.iter().position(|node| !node.containers.is_empty()).unwrap();
    let before = tasks(&world);

    for node in 0..3 {
        world.crash(node);
    }
    for node in (0..3).filter(|node| *node != last) {
        world.start(node);
    }
    world.run(SECOND * 14);
    assert_eq!(tasks(&world), before);

    world.start(last);
    world.run(SECOND * 30);
    assert_eq!(tasks(&world), before);
}

#[test]
fn stateless_tasks_stay_when_their_daemon_is_the_last_to_restart() {
    for last in 0..3 {
        let mut world = deployed(3, stateless());
        let before = tasks(&world);

        for node in 0..3 {
            world.crash(node);
        }
        for node in (0..3).filter(|node| *node != last) {
            world.start(node);
        }
        world.run(SECOND * 12);
        assert!(tasks(&world).len() > before.len(), "no task of node {last} was replaced");

        world.start(last);
        world.run(SECOND * 90);
        assert_eq!(tasks(&world), before, "node {last} was the last");
    }
}

#[test]
fn tasks_of_a_node_that_keeps_returning_are_replaced_after_15_seconds() {
    let mut world = deployed(3, stateless());
    let before = tasks(&world);
    let is_replaced_within = |world: &mut World, seconds| {
        world.side = BTreeSet::from([1]);
        world.run(SECOND * seconds);
        let is_replaced = tasks(world) != before;
        world.heal();
        world.run(SECOND * 40);
        is_replaced
    };
    let witnesses = |world: &mut World| {
        world.views(0).failovers.values().filter(|failover| failover.flapping.contains(&node_id(1))).count()
    };

    for number in 1..=5 {
        assert_eq!(is_replaced_within(&mut world, 14), number < 3, "failure {number}");
        assert_eq!(witnesses(&mut world), if number < 3 { 0 } else { 2 });
    }

    world.run(SECOND * 300);
    assert_eq!(witnesses(&mut world), 0);
    for _ in 0..2 {
        assert!(is_replaced_within(&mut world, 14), "the series has ended");
    }
    assert!(is_replaced_within(&mut world, 30), "the delay must end");
}

#[test]
fn lossy_link_of_one_node_stops_no_fenced_task_on_the_others() {
    for nodes in [3, 4, 5] {
        let mut fenced = spec("fenced", nodes as u32);
        fenced.labels.insert(PARTITION_LABEL.to_owned(), "fenced".to_owned());
        fenced.placement.replicas_per_node_max = 1;
        let mut world = deployed(nodes, [fenced]);
        let on_others = |world: &World| -> Vec<TaskId> {
            world.nodes[1..].iter().flat_map(|node| node.containers.keys().copied()).collect()
        };
        let before = on_others(&world);
        assert_eq!(before.len(), nodes - 1);

        world.lossy_node = Some(0);
        for loss_permille in [350, 500, 700] {
            world.loss_permille = loss_permille;
            world.run(SECOND * 1_200);
            assert_eq!(on_others(&world), before, "{nodes} nodes, {loss_permille} permille");
        }
    }
}

#[test]
fn single_node_keeps_its_majority_after_many_pauses() {
    let mut fenced = spec("fenced", 1);
    fenced.labels.insert(PARTITION_LABEL.to_owned(), "fenced".to_owned());
    let mut world = deployed(1, [fenced]);
    let before = tasks(&world);
    assert_eq!(before.len(), 1);

    for _ in 0..12 {
        world.pause(SECOND * 8);
        world.run(SECOND * 30);
    }
    assert!(world.core(0).membership().has_majority());
    assert_eq!(tasks(&world), before);
}
