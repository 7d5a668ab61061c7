//! Tests that a named volume has one writer, and that connected volumes are created on one node.

use std::assert_matches;

use shoal_cluster::intent::model::node::Availability;
use shoal_cluster::intent::model::service::ServiceSpec;
use shoal_cluster::intent::model::service::container::{Mount, VolumeName};
use shoal_cluster::plan::volumes::VolumeAffinity;
use shoal_cluster::{Command, CommandError};

use super::{allow_many_writers, deploy, nodes_of, service, try_update};
use crate::rebalancing::set_availability;
use crate::support::releases::MINUTE;
use crate::support::{World, spec};

fn volume(name: &str) -> VolumeName {
    VolumeName::new(name).unwrap()
}

fn mounting(name: &str, replicas: u32, volumes: &[&str]) -> ServiceSpec {
    let mut spec = spec(name, replicas);
    spec.task.container.mounts = volumes.iter().map(|name| Mount::volume(volume(name))).collect();
    spec
}

#[test]
fn second_writer_needs_the_label() {
    let mut world = World::settled(3);
    let db = mounting("db", 2, &["data"]);
    let refused = Err(CommandError::SecondWriter { service: db.name.clone(), volume: volume("data") });
    assert_eq!(world.apply(0, Command::CreateService(db)), refused);

    deploy(&mut world, mounting("db", 1, &["data"]));
    let node = nodes_of(&world, "db")[0];
    assert_eq!(try_update(&mut world, "db", |spec| spec.replicas = 2), refused);

    try_update(&mut world, "db", allow_many_writers).unwrap();
    try_update(&mut world, "db", |spec| spec.replicas = 2).unwrap();
    world.run(MINUTE);
    assert_eq!(nodes_of(&world, "db"), [node; 2]);
    assert_eq!(try_update(&mut world, "db", |spec| spec.labels.clear()), refused);
}

#[test]
fn replicas_may_read_a_volume_but_not_begin_to_write() {
    let mut world = World::settled(1);
    let mut web = mounting("web", 3, &["data"]);
    web.task.container.mounts[0].read_only = true;
    deploy(&mut world, web);
    assert_eq!(nodes_of(&world, "web"), [0; 3]);

    let refused = try_update(&mut world, "web", |spec| spec.task.container.mounts[0].read_only = false);
    assert_matches!(refused, Err(CommandError::SecondWriter { .. }));
}

#[test]
fn volumes_that_services_connect_are_created_on_one_node() {
    // No task may start before all services exist.
    let mut world = World::settled(3);
    for node in 0..3 {
        set_availability(&mut world, node, Availability::Drain);
    }
    let chain = [("a", &["static"][..]), ("b", &["static", "media"]), ("c", &["media", "cache"]), ("d", &["cache"])];
    for (name, volumes) in chain {
        deploy(&mut world, mounting(name, 1, volumes));
    }

    let [maker, last] = ["a", "d"].map(|name| service(&world, name).id);
    let affinities = &world.views(0).volume_affinities;
    assert_eq!(affinities[&maker], VolumeAffinity::Makes(volume("static")));
    assert_eq!(affinities[&last], VolumeAffinity::Waits { volume: volume("static"), maker });

    for node in 0..3 {
        set_availability(&mut world, node, Availability::Active);
    }
    world.run(MINUTE);
    let node = nodes_of(&world, "a")[0];
    assert_eq!(["b", "c", "d"].map(|name| nodes_of(&world, name)), [[node]; 3]);
}
