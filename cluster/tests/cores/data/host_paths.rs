//! Tests how slots get the homes of their host paths, and how they keep and lose them.

use std::assert_matches;
use std::collections::BTreeSet;

use shoal_cluster::intent::model::constraint::Constraint;
use shoal_cluster::intent::model::node::Availability;
use shoal_cluster::intent::model::service::container::{Mount, MountSource, VolumeName};
use shoal_cluster::intent::model::service::{Mode, RestartCondition};
use shoal_cluster::intent::model::update::UpdateOrder;
use shoal_cluster::plan::host_paths::PathObstacle;
use shoal_cluster::reports::host_paths::PathState;
use shoal_cluster::reports::waits::Wait;
use shoal_cluster::{Command, CommandError, Input, TaskEvent};

use super::{
    NOWHERE, allow_many_writers, allow_moves, deploy, homes, nodes_of, power_off, power_on, reader, remove, run,
    service, starts, try_update, update, with_path, writer,
};
use crate::rebalancing::set_availability;
use crate::support::releases::MINUTE;
use crate::support::{World, node_id};

const PATH: &str = "/srv/db";
const HOME: &str = "db.1.host.srv.db";

/// Returns a cluster of three nodes, of which one has files at [`PATH`].
fn with_files_on(node: usize) -> World {
    let mut world = World::settled(3);
    world.set_path(node, PATH, PathState::Filled);
    world
}

/// Returns a cluster in which `db` has its home on node 2. The disks now point to node 1, so only the home can keep
/// it.
fn with_home() -> World {
    let mut world = with_files_on(2);
    deploy(&mut world, writer("db", 1, PATH));
    world.set_path(2, PATH, PathState::Empty);
    world.set_path(1, PATH, PathState::Filled);
    world
}

/// Returns a cluster whose node 2 is down, and has the homes of `db` and of two services that depend on its files.
fn with_lost_dependents() -> World {
    let mut world = with_files_on(2);
    for spec in [writer("db", 1, PATH), writer("wal", 1, "/srv/db/wal"), reader("web", 1, PATH)] {
        deploy(&mut world, spec);
    }
    power_off(&mut world, 2);
    assert_eq!(homes(&world), [(HOME, 2), ("wal.1.host.srv.db.wal", 2), ("web.1.reads.srv.db", 2)].into());
    assert_eq!(world.all_containers().count(), 0);
    world
}

fn obstacle(world: &mut World, slot: u32) -> Option<PathObstacle> {
    let id = service(world, "db").id;
    world.views(0).home_choices.waits.get(&(id, slot)).map(|wait| wait.reason)
}

#[test]
fn first_deployment_finds_the_node_with_the_files() {
    for node in 0..3 {
        let mut world = with_files_on(node);
        deploy(&mut world, writer("db", 1, PATH));

        assert_eq!((nodes_of(&world, "db"), starts(&world).iter().sum::<usize>()), (vec![node], 1));
        assert_eq!(homes(&world), [(HOME, node)].into());
        let views = world.views(0);
        assert_eq!(views.homes.values().next().unwrap().1.file_system, Some(node as u64));
        assert!(views.volumes.is_empty() && views.home_choices.checks.is_empty() && views.conflicts.is_empty());
    }
}

#[test]
fn settled_home_causes_no_further_writes() {
    let mut world = with_home();
    let before = world.views(0).agreement.intent;
    world.restart(2);
    world.run(MINUTE * 2);
    assert_eq!((world.views(0).agreement.intent, starts(&world)), (before, vec![0, 0, 1]));
}

#[test]
fn slot_waits_for_a_node_that_has_lost_power() {
    let mut world = with_home();
    power_off(&mut world, 2);
    world.run(MINUTE * 5);
    assert_eq!(nodes_of(&world, "db"), NOWHERE);

    power_on(&mut world, 2);
    assert_eq!((nodes_of(&world, "db"), starts(&world)), (vec![2], vec![0, 0, 2]));
}

#[test]
fn slot_waits_for_a_drained_node() {
    let mut world = with_home();
    set_availability(&mut world, 2, Availability::Drain);
    world.run(MINUTE);
    assert_eq!(nodes_of(&world, "db"), NOWHERE);

    set_availability(&mut world, 2, Availability::Active);
    world.run(MINUTE);
    assert_eq!((nodes_of(&world, "db"), starts(&world)), (vec![2], vec![0, 0, 2]));
}

#[test]
fn partition_neither_stops_nor_replaces_the_task() {
    let mut world = with_home();
    world.side.insert(2);
    world.run(MINUTE * 2);
    world.heal();
    world.run(MINUTE);
    assert_eq!((nodes_of(&world, "db"), starts(&world)), (vec![2], vec![0, 0, 1]));
}

#[test]
fn home_outlives_forced_updates_scaling_and_the_service() {
    let mut world = with_home();
    update(&mut world, "db", |spec| spec.task.force_update += 1);
    update(&mut world, "db", |spec| spec.replicas = 0);
    update(&mut world, "db", |spec| spec.replicas = 1);
    assert_eq!(starts(&world), [0, 0, 3]);

    remove(&mut world, "db");
    power_off(&mut world, 2);
    deploy(&mut world, writer("db", 1, PATH));
    power_on(&mut world, 2);
    assert_eq!((nodes_of(&world, "db"), starts(&world)), (vec![2], vec![0, 0, 4]));
}

#[test]
fn services_that_two_managers_create_at_once_share_a_node() {
    for first in 0..3 {
        let mut world = World::settled(3);
        world.apply(first, Command::CreateService(writer("app", 1, "/srv/app"))).unwrap();
        world.apply((first + 1) % 3, Command::CreateService(writer("worker", 1, "/srv/app/uploads"))).unwrap();
        world.run(MINUTE);

        let node = nodes_of(&world, "app")[0];
        assert_eq!(homes(&world), [("app.1.host.srv.app", node), ("worker.1.host.srv.app.uploads", node)].into());
        assert_eq!((nodes_of(&world, "worker"), starts(&world).iter().sum::<usize>()), (vec![node], 2));
        assert_eq!(world.core(0).conflicts(), []);
    }
}

#[test]
fn readers_and_jobs_follow_the_writer() {
    for node in 0..3 {
        let mut world = with_files_on(node);
        let mut backup = reader("backup", 1, "/srv");
        backup.mode = Mode::ReplicatedJob { concurrent: 1 };
        backup.task.restart.condition = RestartCondition::None;
        for spec in [writer("db", 1, PATH), backup, reader("web", 2, "/srv/db/public")] {
            deploy(&mut world, spec);
        }

        assert_eq!((nodes_of(&world, "backup"), nodes_of(&world, "web")), (vec![node], vec![node; 2]));
        assert_eq!(starts(&world).iter().sum::<usize>(), 4, "no task has started on another node first");
        assert_eq!(homes(&world).get("backup.all.reads.srv"), Some(&node));
    }
}

#[test]
fn home_has_the_last_file_system_that_its_node_has_found_since_it_was_placed() {
    let mut world = with_home();
    let home = VolumeName::new(HOME).unwrap();
    let recorded = |world: &mut World| world.views(0).homes[&home].1.file_system;
    assert_eq!(recorded(&mut world), Some(2));

    for (node, id, expected) in [(2, 7, Some(7)), (1, 8, Some(7))] {
        world.input(node, Input::Task(TaskEvent::FoundFileSystem { home: home.clone(), id }));
        world.run(MINUTE);
        assert_eq!(recorded(&mut world), expected, "node {node}");
    }

    run(&mut world, Command::PlaceVolume { name: home.clone(), node: node_id(2) });
    assert_eq!(recorded(&mut world), None);
}

#[test]
fn job_finds_the_files_without_a_writer() {
    for node in 0..3 {
        let mut world = with_files_on(node);
        let mut backup = reader("backup", 1, PATH);
        backup.mode = Mode::ReplicatedJob { concurrent: 1 };
        backup.task.restart.condition = RestartCondition::None;
        deploy(&mut world, backup);
        assert_eq!((nodes_of(&world, "backup"), starts(&world).iter().sum::<usize>()), (vec![node], 1));
    }
}

#[test]
fn reader_is_free_until_a_new_writer_pulls_it() {
    let mut world = with_files_on(2);
    deploy(&mut world, reader("web", 3, PATH));
    assert_eq!(nodes_of(&world, "web"), [0, 1, 2]);
    assert!(homes(&world).is_empty());

    deploy(&mut world, writer("db", 1, PATH));
    assert_eq!((nodes_of(&world, "db"), nodes_of(&world, "web")), (vec![2], vec![2; 3]));
}

#[test]
fn constraints_give_services_their_own_homes_for_one_path() {
    let mut world = with_files_on(0);
    for node in 0..3 {
        let mut mongo = writer(&format!("mongo{node}"), 1, PATH);
        mongo.placement.constraints = vec![Constraint::parse(&format!("node.hostname==node-{node}")).unwrap()];
        deploy(&mut world, mongo);
    }

    assert_eq!(homes(&world).into_values().collect::<Vec<_>>(), [0, 1, 2]);
    assert_eq!(starts(&world), [1, 1, 1]);
}

#[test]
fn second_slot_waits_until_the_service_allows_many_writers() {
    let mut world = with_files_on(2);
    deploy(&mut world, writer("db", 2, PATH));
    let id = service(&world, "db").id;
    assert_eq!((starts(&world), obstacle(&mut world, 2)), (vec![0, 0, 1], Some(PathObstacle::SecondWriter)));
    assert_eq!(world.views(0).waits, [((id, 2), Wait::SecondWriter)].into());

    update(&mut world, "db", allow_many_writers);
    assert_eq!((nodes_of(&world, "db"), starts(&world)), (vec![2, 2], vec![0, 0, 2]));
    assert!(world.views(0).waits.is_empty());
}

#[test]
fn template_gives_each_slot_its_own_home() {
    let mut world = World::settled(3);
    world.set_path(2, "/srv/db-1", PathState::Filled);
    world.set_path(0, "/srv/db-2", PathState::Filled);
    deploy(&mut world, writer("db", 2, "/srv/db-{{.Task.Slot}}"));

    assert_eq!(homes(&world).into_values().collect::<Vec<_>>(), [2, 0]);
    assert_eq!(starts(&world), [1, 0, 1]);
}

#[test]
fn one_replica_per_node_gives_each_slot_its_own_home() {
    for node in 0..3 {
        let mut world = with_files_on(node);
        let mut db = writer("db", 2, PATH);
        db.placement.replicas_per_node_max = 1;
        // With this order, no delay keeps a slot from starting before its home is chosen.
        db.update.order = UpdateOrder::StartFirst;
        deploy(&mut world, db);

        let homes = homes(&world);
        let nodes: BTreeSet<usize> = homes.values().copied().collect();
        assert_eq!((homes[HOME], nodes.len()), (node, 2));
        assert_eq!(nodes_of(&world, "db"), Vec::from_iter(nodes));
    }
}

#[test]
fn shares_and_objects_tie_no_slot() {
    for (state, expected) in [(PathState::Shared, &["db.all.share.srv.db"][..]), (PathState::Object, &[])] {
        let mut world = World::settled(3);
        world.set_path_everywhere(PATH, state);
        deploy(&mut world, writer("db", 3, PATH));
        assert_eq!(nodes_of(&world, "db"), [0, 1, 2], "{state:?}");
        assert_eq!(homes(&world).into_keys().collect::<Vec<_>>(), expected);

        // This node may be the one that has claimed the share.
        power_off(&mut world, 0);
        assert_eq!(nodes_of(&world, "db").len(), 3, "{state:?}");
    }
}

#[test]
fn missing_path_gets_no_home_until_it_exists() {
    let mut world = World::settled(3);
    world.set_path_everywhere(PATH, PathState::Missing);
    deploy(&mut world, writer("db", 1, PATH));
    assert!(world.nodes.iter().any(|node| node.refused > 0), "the failed start names the path");
    assert!(homes(&world).is_empty());

    world.set_path(2, PATH, PathState::Filled);
    world.run(MINUTE * 10);
    assert_eq!((nodes_of(&world, "db"), homes(&world)), (vec![2], [(HOME, 2)].into()));
}

#[test]
fn slot_waits_while_its_paths_have_their_files_on_two_nodes() {
    let mut world = with_files_on(2);
    world.set_path(1, "/srv/wal", PathState::Filled);
    deploy(&mut world, with_path(writer("db", 1, PATH), "/srv/wal", false));
    let id = service(&world, "db").id;
    assert_matches!(obstacle(&mut world, 1), Some(PathObstacle::Apart(_)));
    assert_eq!(world.views(0).waits, [((id, 1), Wait::Home)].into());
    assert!(homes(&world).is_empty());

    world.set_path(2, "/srv/wal", PathState::Filled);
    world.run(MINUTE);
    assert_eq!(homes(&world), [(HOME, 2), ("db.1.host.srv.wal", 2)].into());
    assert_eq!(starts(&world), [0, 0, 1]);
}

#[test]
fn new_service_waits_for_the_lost_home_of_its_path() {
    let mut world = with_home();
    world.set_path(1, PATH, PathState::Empty);
    power_off(&mut world, 2);
    deploy(&mut world, writer("worker", 1, PATH));
    assert_eq!(nodes_of(&world, "worker"), NOWHERE);

    power_on(&mut world, 2);
    assert_eq!((nodes_of(&world, "worker"), starts(&world)), (vec![2], vec![0, 0, 3]));
}

#[test]
fn placing_a_home_takes_its_dependents_along() {
    let mut world = with_lost_dependents();
    run(&mut world, Command::PlaceVolume { name: VolumeName::new(HOME).unwrap(), node: node_id(1) });
    assert_eq!(homes(&world).into_values().collect::<Vec<_>>(), [1; 3]);

    power_on(&mut world, 2);
    assert_eq!(["db", "wal", "web"].map(|name| nodes_of(&world, name)), [[1]; 3]);
    assert_eq!(starts(&world), [0, 3, 3]);
}

#[test]
fn releasing_a_home_lets_its_dependents_start_together_elsewhere() {
    let mut world = with_lost_dependents();
    run(&mut world, Command::ReleaseVolume(VolumeName::new(HOME).unwrap()));
    let node = nodes_of(&world, "db")[0];
    assert_eq!(homes(&world).into_values().collect::<Vec<_>>(), [node; 3]);

    power_on(&mut world, 2);
    assert_eq!(["db", "wal", "web"].map(|name| nodes_of(&world, name)), [[node]; 3]);
    assert_eq!(starts(&world)[2], 3, "the old files attract no task");
}

#[test]
fn running_task_claims_a_released_home_again() {
    let mut world = with_home();
    run(&mut world, Command::ReleaseVolume(VolumeName::new(HOME).unwrap()));
    assert_eq!((homes(&world), starts(&world)), ([(HOME, 2)].into(), vec![0, 0, 1]));
}

#[test]
fn rebalance_label_frees_a_slot_whose_node_is_down() {
    let mut world = with_home();
    power_off(&mut world, 2);
    update(&mut world, "db", allow_moves);
    assert_eq!(nodes_of(&world, "db").len(), 1);
    assert!(homes(&world).is_empty());
}

#[test]
fn rebalance_label_of_the_writer_also_frees_its_readers() {
    let mut world = with_home();
    deploy(&mut world, reader("web", 1, PATH));
    power_off(&mut world, 2);
    update(&mut world, "db", allow_moves);
    assert_eq!(nodes_of(&world, "web").len(), 1);
}

#[test]
fn placing_a_home_moves_a_running_reader() {
    let mut world = with_home();
    deploy(&mut world, reader("web", 1, PATH));
    run(&mut world, Command::PlaceVolume { name: VolumeName::new(HOME).unwrap(), node: node_id(0) });
    assert_eq!(["db", "web"].map(|name| nodes_of(&world, name)), [[0]; 2]);
}

#[test]
fn files_win_over_the_home_of_a_parent_directory() {
    let mut world = with_files_on(2);
    world.set_path(0, "/srv", PathState::Filled);
    deploy(&mut world, writer("browser", 1, "/srv"));
    deploy(&mut world, writer("db", 1, PATH));
    assert_eq!(starts(&world), [1, 0, 1]);
}

#[test]
fn missing_second_path_does_not_release_the_slot_from_its_files() {
    for node in 0..3 {
        let mut world = with_files_on(node);
        world.set_path_everywhere("/srv/export", PathState::Missing);
        deploy(&mut world, with_path(writer("db", 1, PATH), "/srv/export", false));

        assert_eq!(homes(&world), [(HOME, node)].into());
        let tried: Vec<usize> = (0..3).filter(|number| world.nodes[*number].refused > 0).collect();
        assert_eq!(tried, [node]);
    }
}

#[test]
fn waiting_second_slot_never_starts_on_the_path_of_the_previous_revision() {
    let mut world = with_files_on(2);
    deploy(&mut world, writer("db", 2, PATH));
    update(&mut world, "db", |spec| {
        spec.task.container.mounts[0].source = MountSource::Bind("/srv/db-{{.Task.Slot}}".to_owned());
        spec.update.delay_ms = 10_000;
    });

    let revision = service(&world, "db").revision;
    assert_eq!(world.all_containers().map(|order| order.revision).collect::<Vec<_>>(), [revision; 2]);
    assert_eq!(starts(&world).iter().sum::<usize>(), 3, "slot 1 has started twice, and slot 2 once");
}

#[test]
fn slot_follows_its_own_home_to_a_subdirectory() {
    let mut world = with_home();
    power_off(&mut world, 2);
    update(&mut world, "db", |spec| spec.task.container.mounts[0].source = MountSource::Bind("/srv/db/17".to_owned()));

    power_on(&mut world, 2);
    assert_eq!(nodes_of(&world, "db"), [2]);
    assert_eq!(starts(&world)[..2], [0, 0]);
}

#[test]
fn volume_on_another_node_than_the_home_is_rejected() {
    let mut world = with_home();
    let name = VolumeName::new("logs").unwrap();
    run(&mut world, Command::ClaimVolume(name.clone()));

    let refused = try_update(&mut world, "db", |spec| spec.task.container.mounts.push(Mount::volume(name)));
    assert_matches!(refused, Err(CommandError::VolumesApart { .. }));
}
