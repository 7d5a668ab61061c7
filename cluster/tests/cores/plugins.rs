//! Tests the placement of services that mount the volumes of plugins.

use std::time::Duration;

use crate::support::{World, node_id, spec};
use shoal_cluster::intent::model::service::container::{Mount, VolumeName};
use shoal_cluster::intent::model::service::driver::VolumeDriver;
use shoal_cluster::intent::model::service::volume_template::VolumeTemplate;
use shoal_cluster::intent::model::service::{Mode, ServiceSpec};
use shoal_cluster::reports::plugins::{PluginState, Scope};
use shoal_cluster::{Command, Input};

fn driver() -> VolumeDriver {
    VolumeDriver { name: "store:latest".to_owned(), ..VolumeDriver::default() }
}

fn mounting(volume: &str, replicas: u32) -> ServiceSpec {
    let mut spec = spec("db", replicas);
    let mount = Mount::volume(VolumeName::new(volume).unwrap());
    spec.task.container.volume_drivers.insert(mount.target.clone(), driver());
    spec.task.container.mounts = vec![mount];
    spec
}

fn per_slot(replicas: u32) -> ServiceSpec {
    let template = VolumeTemplate::per_slot("data-");
    let name = template.stand_in().unwrap();
    let mut spec = mounting(name.as_str(), replicas);
    spec.task.container.volume_templates.insert(name, template);
    spec
}

fn report(world: &mut World, node: usize, state: PluginState) {
    world.input(node, Input::Plugins([("store".to_owned(), state)].into()));
}

/// Checks that the nodes reach these numbers of tasks, and keep them.
fn runs(world: &mut World, wanted: [usize; 3]) {
    let counts = |world: &World| [0, 1, 2].map(|node| world.nodes[node].containers.len());
    world.run_until(&format!("{wanted:?} run"), |world| counts(world) == wanted && world.agreed());
    world.run(Duration::from_secs(10));
    assert_eq!(counts(world), wanted);
}

#[test]
fn global_volume_follows_its_tasks() {
    for service in [mounting("data", 2), per_slot(2)] {
        let mut world = World::settled(3);
        assert!(service.has_lease(&service.task, world.core(0).intent().claims()));
        world.apply(0, Command::CreateService(service)).unwrap();
        runs(&mut world, [0, 0, 0]);

        report(&mut world, 1, PluginState::Ready(Scope::Global));
        runs(&mut world, [0, 2, 0]);

        report(&mut world, 1, PluginState::Failing("hangs".to_owned()));
        runs(&mut world, [0, 2, 0]);

        report(&mut world, 2, PluginState::Ready(Scope::Global));
        runs(&mut world, [0, 0, 2]);
        assert!(world.views(0).volumes.is_empty());
    }
}

#[test]
fn local_volume_stays_on_its_node() {
    for service in [mounting("data", 2), per_slot(2)] {
        let mut world = World::settled(3);
        report(&mut world, 1, PluginState::Ready(Scope::Local));
        world.apply(0, Command::CreateService(service)).unwrap();
        runs(&mut world, [0, 2, 0]);
        assert_eq!(world.views(0).volumes.values().next(), Some(&node_id(1)));

        report(&mut world, 2, PluginState::Ready(Scope::Local));
        world.input(1, Input::Plugins([].into()));
        runs(&mut world, [0, 2, 0]);
        assert_eq!(world.views(0).assignments.of(&node_id(1)).count(), 0, "no new task starts without the plugin");
    }
}

#[test]
fn local_scope_wins_if_nodes_disagree() {
    let mut world = World::settled(3);
    report(&mut world, 0, PluginState::Ready(Scope::Local));
    report(&mut world, 1, PluginState::Ready(Scope::Global));
    runs(&mut world, [0, 0, 0]);

    world.apply(0, Command::CreateService(mounting("data", 2))).unwrap();
    world.run_until("one node runs both tasks", |world| world.nodes.iter().any(|node| node.containers.len() == 2));
    assert_eq!(world.views(0).volumes.len(), 1);
}

#[test]
fn global_service_runs_where_the_plugin_answers() {
    let mut world = World::settled(3);
    world.apply(0, Command::CreateService(ServiceSpec { mode: Mode::Global, ..mounting("data", 1) })).unwrap();
    report(&mut world, 0, PluginState::Ready(Scope::Local));
    report(&mut world, 2, PluginState::Ready(Scope::Local));
    runs(&mut world, [1, 0, 1]);
}
