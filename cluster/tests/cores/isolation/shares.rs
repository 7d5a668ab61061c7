//! Tests that a share never has two writers in a partition, and keeps its writer where that is safe.

use std::time::Duration;

use shoal_cluster::intent::model::constraint::Constraint;
use shoal_cluster::intent::model::service::container::{Mount, MountSource, VolumeName, VolumeOptions};
use shoal_cluster::intent::model::service::{PARTITION_LABEL, ServiceSpec};
use shoal_cluster::intent::model::update::UpdateOrder;
use shoal_cluster::plan::forecast::Change;
use shoal_cluster::reports::host_paths::PathState;
use shoal_cluster::{Command, TaskId, TrustCommand};

use super::shut_down;
use crate::support::{World, node_id, spec};

const SECOND: Duration = Duration::from_secs(1);

fn database() -> ServiceSpec {
    let name = VolumeName::new("share").unwrap();
    let options = VolumeOptions { kind: "nfs".to_owned(), device: ":/data".to_owned(), options: String::new() };
    let mut spec = spec("db", 1);
    spec.task.container.volume_options.insert(name.clone(), options);
    spec.task.container.mounts.push(Mount::volume(name));
    spec
}

fn only_on(node: usize) -> Vec<Constraint> {
    vec![Constraint::parse(&format!("node.hostname==node-{node}")).unwrap()]
}

/// Returns a cluster that runs the service, the node with its task, and the other nodes.
fn cluster(count: usize, spec: ServiceSpec) -> (World, usize, Vec<usize>) {
    let mut world = World::settled(count);
    world.apply(0, Command::CreateService(spec)).unwrap();
    let (writer, _) = writer_after(&mut world, 20).unwrap();
    (world, writer, (0..count).filter(|node| *node != writer).collect())
}

/// Returns the node and the task that write after some seconds. Fails if two tasks write at any time in between.
fn writer_after(world: &mut World, seconds: u32) -> Option<(usize, TaskId)> {
    let mut writers = Vec::new();
    for _ in 0..seconds * 4 {
        world.run(SECOND / 4);
        let nodes = world.nodes.iter().enumerate();
        writers = nodes.flat_map(|(number, node)| node.containers.keys().map(move |id| (number, *id))).collect();
        assert!(writers.len() <= 1, "{writers:?}");
    }
    writers.pop()
}

fn node_after(world: &mut World, seconds: u32) -> Option<usize> {
    writer_after(world, seconds).map(|(node, _)| node)
}

fn demote(world: &mut World, manager: usize, node: usize) {
    world.apply(manager, Command::Trust(TrustCommand::Demote(node_id(node)))).unwrap();
    writer_after(world, 10);
}

fn power_off(world: &mut World, node: usize) {
    world.crash(node);
    world.nodes[node].containers.clear();
}

#[test]
fn cut_off_node_stops_before_the_majority_starts() {
    for (count, is_worker) in [(3, false), (3, true), (7, false)] {
        let (mut world, writer, others) = cluster(count, database());
        if is_worker {
            demote(&mut world, others[0], writer);
        }

        world.side.insert(writer);
        assert_eq!(writer_after(&mut world, 25), None);
        let views = world.views(writer);
        assert!(views.tasks.iter().any(|task| task.report.error.contains("could not reach most of the cluster")));
        assert_eq!(views.failovers[&node_id(writer)].waiting.len(), 1);

        let successor = writer_after(&mut world, 45);
        assert!(successor.is_some_and(|(node, _)| node != writer));
        world.side.clear();
        assert_eq!(writer_after(&mut world, 60), successor);
    }
}

#[test]
fn host_path_on_a_network_file_system_is_a_share() {
    let mut db = spec("db", 1);
    let source = MountSource::Bind("/var/data".to_owned());
    db.task.container.mounts.push(Mount { target: "/data".to_owned(), read_only: false, source });

    let mut world = World::settled(3);
    world.set_path_everywhere("/var/data", PathState::Shared);
    world.apply(0, Command::CreateService(db)).unwrap();
    let first = node_after(&mut world, 20).unwrap();
    assert!(world.all_containers().all(|order| order.fenced), "the first task has a lease");

    world.side.insert(first);
    assert_eq!(writer_after(&mut world, 25), None);
    let second = node_after(&mut world, 45).unwrap();
    world.side.clear();
    assert!(second != first && node_after(&mut world, 60) == Some(second));

    power_off(&mut world, second);
    assert!(node_after(&mut world, 60).is_some());
}

#[test]
fn link_may_return_at_any_moment() {
    for count in [2, 3] {
        let (mut world, mut writer, _) = cluster(count, database());
        for outage in (4..64).step_by(4) {
            // The link first returns too briefly for the nodes to catch up.
            for respite in [SECOND / 100, SECOND * outage / 16] {
                world.side.insert(writer);
                writer_after(&mut world, outage);
                world.side.clear();
                world.run(respite);
            }
            writer = node_after(&mut world, 60).unwrap();
        }
    }
}

#[test]
fn dead_writer_is_replaced() {
    let (mut world, writer, _) = cluster(3, database());
    power_off(&mut world, writer);
    assert!(writer_after(&mut world, 60).is_some());
}

#[test]
fn writer_from_before_format_17_is_replaced_only_on_request() {
    const WRITER: usize = 1;
    let mut world = World::recorded(include_str!("../../recorded/format-16-share.txt"));

    // The writer's daemon stays off after a full stop. Its container has no lease, so it keeps writing.
    world.start(0);
    world.start(2);
    assert_eq!(node_after(&mut world, 180), Some(WRITER));

    power_off(&mut world, WRITER);
    world.apply(0, Command::TakeOver).unwrap();
    assert!(writer_after(&mut world, 60).is_some());
}

#[test]
fn writer_survives_the_loss_of_half_of_the_nodes() {
    for (count, worker) in [(2, None), (2, Some(0)), (2, Some(1)), (4, None)] {
        let (mut world, writer, others) = cluster(count, database());
        if let Some(worker) = worker {
            demote(&mut world, 1 - worker, worker);
        }

        let before = writer_after(&mut world, 1);
        assert_eq!(before.map(|(node, _)| node), Some(writer));
        world.side.extend(&others[..count / 2]);
        assert_eq!(writer_after(&mut world, 180), before, "{count} nodes");
    }
}

#[test]
fn last_of_three_nodes_writes_again_on_request() {
    let (mut world, writer, others) = cluster(3, database());
    for node in others {
        power_off(&mut world, node);
    }
    assert_eq!(writer_after(&mut world, 120), None);

    world.apply(writer, Command::TakeOver).unwrap();
    let restarted = writer_after(&mut world, 5);
    assert!(restarted.is_some());
    assert_eq!(writer_after(&mut world, 120), restarted);
}

#[test]
fn delay_begins_when_the_majority_changes_sides() {
    let (mut world, writer, others) = cluster(3, database());
    world.side.insert(others[0]);
    assert_eq!(node_after(&mut world, 120), Some(writer));

    world.side.insert(others[1]);
    assert!(node_after(&mut world, 90).is_some_and(|node| node != writer));
}

#[test]
fn stopped_writer_does_not_return_in_a_tie() {
    let (mut world, writer, others) = cluster(4, database());
    world.side.insert(writer);
    let successor = writer_after(&mut world, 90).unwrap();

    world.side.extend(others.into_iter().find(|node| *node != successor.0));
    assert_eq!(writer_after(&mut world, 120), Some(successor));
}

#[test]
fn changed_constraint_starts_no_second_writer() {
    for (count, expected) in [(2, 1), (3, 0)] {
        let mut spec = database();
        spec.placement.constraints = only_on(1);
        let (mut world, writer, _) = cluster(count, spec);

        world.side.insert(writer);
        writer_after(&mut world, 20);
        world.update(0, |spec| spec.placement.constraints = only_on(0));
        assert_eq!(node_after(&mut world, 120), Some(expected), "{count} nodes");
    }
}

#[test]
fn changed_constraint_starts_no_second_writer_without_the_old_report() {
    let pinned_to = |node| {
        let mut spec = database();
        spec.placement.constraints = only_on(node);
        spec
    };

    for is_recreated in [false, true] {
        let (mut world, writer, _) = cluster(2, pinned_to(1));
        world.side.insert(writer);
        let before = writer_after(&mut world, 20);

        if is_recreated {
            let id = world.core(0).intent().services().next().unwrap().id;
            world.apply(0, Command::RemoveService(id)).unwrap();
            world.apply(0, Command::CreateService(pinned_to(0))).unwrap();
        } else {
            world.update(0, |spec| spec.placement.constraints = only_on(0));
            writer_after(&mut world, 5);
            world.crash(0);
            world.start(0);
        }
        assert_eq!(writer_after(&mut world, 400), before);
    }
}

#[test]
fn pinned_writer_returns_after_a_reboot_in_a_tie() {
    let mut spec = database();
    spec.placement.constraints = only_on(0);
    let (mut world, writer, others) = cluster(2, spec);
    power_off(&mut world, others[0]);
    writer_after(&mut world, 60);

    shut_down(&mut world, writer);
    world.start(writer);
    assert_eq!(node_after(&mut world, 120), Some(writer));
}

#[test]
fn pinned_writer_that_moved_after_a_shutdown_does_not_return() {
    let mut spec = database();
    spec.placement.constraints = only_on(1);
    let (mut world, writer, _) = cluster(2, spec);
    shut_down(&mut world, writer);

    world.update(0, |spec| spec.placement.constraints = only_on(0));
    let successor = writer_after(&mut world, 60);
    assert_eq!(successor.map(|(node, _)| node), Some(0));

    world.side.insert(writer);
    world.start(writer);
    assert_eq!(writer_after(&mut world, 400), successor);
}

#[test]
fn writer_that_nobody_can_replace_keeps_running() {
    let mut with_volume = database();
    let local = Mount { target: "/local".to_owned(), ..Mount::volume(VolumeName::new("local").unwrap()) };
    with_volume.task.container.mounts.push(local);
    let mut on_only_manager = database();
    on_only_manager.placement.constraints = only_on(0);

    for spec in [with_volume, on_only_manager] {
        let (mut world, writer, others) = cluster(3, spec.clone());
        if !spec.placement.constraints.is_empty() {
            for node in others {
                demote(&mut world, writer, node);
            }
        }

        let before = writer_after(&mut world, 1);
        world.side.insert(writer);
        assert_eq!(writer_after(&mut world, 120), before);
    }
}

#[test]
fn available_writer_keeps_running() {
    let mut spec = database();
    spec.labels.insert(PARTITION_LABEL.to_owned(), "available".to_owned());
    let (mut world, writer, _) = cluster(3, spec);

    world.side.insert(writer);
    world.run(60 * SECOND);
    assert_eq!(world.all_containers().count(), 2);
}

#[test]
fn start_first_writer_is_replaced_in_a_tie() {
    let mut spec = database();
    spec.update.order = UpdateOrder::StartFirst;
    let (mut world, writer, others) = cluster(2, spec);

    power_off(&mut world, writer);
    assert_eq!(node_after(&mut world, 60), Some(others[0]));
}

fn fenced() -> ServiceSpec {
    let mut spec = spec("db", 1);
    spec.labels.insert(PARTITION_LABEL.to_owned(), "fenced".to_owned());
    spec
}

#[test]
fn nodes_that_have_shut_down_may_return_behind_a_partition() {
    for spec in [database(), fenced()] {
        let (mut world, writer, others) = cluster(3, spec);
        for node in &others {
            shut_down(&mut world, *node);
        }
        assert_eq!(writer_after(&mut world, 20), None, "the last of three nodes has no majority");

        world.side.insert(writer);
        for node in &others {
            world.start(*node);
        }
        assert!(node_after(&mut world, 120).is_some_and(|node| node != writer));
    }
}

#[test]
fn one_of_two_nodes_has_the_majority_after_a_shutdown() {
    for spec in [database(), fenced()] {
        let (mut world, writer, others) = cluster(2, spec);
        shut_down(&mut world, writer);
        let successor = writer_after(&mut world, 20);
        assert_eq!(successor.map(|(node, _)| node), Some(others[0]));

        world.side.insert(writer);
        world.start(writer);
        assert_eq!(writer_after(&mut world, 400), successor);
    }
}

#[test]
fn nodes_that_shut_down_together_get_no_majority_apart() {
    let (mut world, ..) = cluster(2, fenced());
    for node in 0..2 {
        world.apply(node, Command::Leave).unwrap();
    }
    world.run(SECOND);

    world.side.insert(0);
    for node in 0..2 {
        power_off(&mut world, node);
        world.start(node);
    }
    assert_eq!(writer_after(&mut world, 400), None);
}

#[test]
fn replicas_on_one_share_stay_on_the_last_node() {
    let mut world = World::settled(3);
    world.apply(0, Command::CreateService(ServiceSpec { replicas: 3, ..database() })).unwrap();
    world.run(20 * SECOND);
    let own = *world.nodes[0].containers.keys().next().unwrap();

    power_off(&mut world, 1);
    power_off(&mut world, 2);
    world.run(120 * SECOND);
    assert!(world.nodes[0].containers.contains_key(&own));
    assert_eq!(world.nodes[0].containers.len(), 3);
}

#[test]
fn replicas_with_a_directory_each_stop_when_cut_off() {
    let mut spec = ServiceSpec { replicas: 3, ..database() };
    for options in spec.task.container.volume_options.values_mut() {
        options.device = ":/data/{{.Task.Slot}}".to_owned();
    }
    let mut world = World::settled(3);
    world.apply(0, Command::CreateService(spec)).unwrap();
    world.run(20 * SECOND);
    assert_eq!(world.nodes[0].containers.len(), 1);

    world.side.insert(0);
    world.run(30 * SECOND);
    assert!(world.nodes[0].containers.is_empty());
}

#[test]
fn daemon_restart_keeps_a_confirmed_writer() {
    let (mut world, writer, others) = cluster(3, database());
    for node in others {
        power_off(&mut world, node);
    }
    writer_after(&mut world, 60);
    world.apply(writer, Command::TakeOver).unwrap();
    let before = writer_after(&mut world, 10);
    assert!(before.is_some());

    world.crash(writer);
    world.start(writer);
    assert!(!world.core(writer).may_take_lease());
    assert_eq!(writer_after(&mut world, 8), before);
    assert!(world.core(writer).may_take_lease());
    assert_eq!(writer_after(&mut world, 60), before);
}

#[test]
fn restarting_daemon_takes_no_lease_while_it_is_cut_off() {
    for spec in [database(), fenced()] {
        let (mut world, writer, _) = cluster(3, spec);
        world.side.insert(writer);
        world.crash(writer);
        world.start(writer);

        while !world.nodes[writer].containers.is_empty() {
            assert!(!world.core(writer).may_take_lease());
            world.run(SECOND);
        }
        world.run(2 * SECOND);
        assert!(world.core(writer).may_take_lease(), "later tasks need the lease");
    }
}

#[test]
fn forecast_names_what_a_lost_majority_stops() {
    // The numbers are the nodes and the dead nodes. The results are for a failure and a shutdown of one more node.
    for (spec, count, dead, expected) in [
        (database(), 3, 0, [false, false]),
        (database(), 3, 1, [true, true]),
        (database(), 4, 1, [false, false]),
        (fenced(), 4, 1, [true, true]),
        (fenced(), 2, 0, [true, false]),
    ] {
        for (is_orderly, stops) in [false, true].into_iter().zip(expected) {
            let (mut world, writer, others) = cluster(count, spec.clone());
            for node in &others[1..][..dead] {
                power_off(&mut world, *node);
            }
            let before = writer_after(&mut world, 30);

            let lost = node_id(others[0]);
            let views = world.views(writer);
            let predicted = if is_orderly {
                views.stopped_by_shutdown(&views.assignments, lost)
            } else {
                views.stopped_by_failures(&views.assignments, &[Change::Fail(lost)])
            };
            assert_eq!(!predicted.is_empty(), stops, "{count} nodes, {dead} dead");

            if is_orderly {
                shut_down(&mut world, others[0]);
            } else {
                power_off(&mut world, others[0]);
            }
            assert_eq!(writer_after(&mut world, 60) != before, stops, "{count} nodes, {dead} dead");
        }
    }
}
