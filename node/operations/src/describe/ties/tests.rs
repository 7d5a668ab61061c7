//! Tests the texts about ties, and about slots that wait for their data.

use std::sync::Arc;

use shoal_cluster::intent::model::service::container::{Mount, MountSource};
use shoal_cluster::plan::host_paths::{PathObstacle, PathWait};
use shoal_cluster::plan::placement::{Binding, Inputs, Placement, ServiceInput};
use shoal_cluster::reports::attempts::{Attempts, Next};
use shoal_cluster::reports::waits::Wait;
use shoal_engine::testing::cluster::{node, node_input, views};

use super::*;
use crate::status::ServiceStatus;

/// The positions of the services in the fixed views.
pub(crate) const DB: usize = 0;
pub(crate) const WEB: usize = 1;

/// Mounts a host path in a service, and gives all its slots a home on the node with the number `on`.
pub(crate) fn add_home(views: &mut Views, service: usize, path: &str, kind: HomeKind, on: u8) {
    let spec = &mut views.services[service].spec;
    let source = MountSource::Bind(path.to_owned());
    spec.task.container.mounts.push(Mount { target: path.to_owned(), read_only: kind == HomeKind::Read, source });

    let name = spec.name.clone();
    for slot in spec.slot_numbers() {
        let home = Home { service: name.clone(), slot: Some(slot), path: path.to_owned(), kind, file_system: None };
        bind(views, service, slot, home.name(), on);
        Arc::make_mut(&mut views.homes).insert(home.name(), (node(on), home));
    }
}

/// Ties a slot as the plan does, and places the slots on `node-a` and `node-b`.
fn bind(views: &mut Views, service: usize, slot: u32, volume: VolumeName, on: u8) {
    views.slot_affinities.insert((views.services[service].id, slot), VolumeAffinity::At { volume, node: node(on) });

    let mut inputs = Vec::new();
    for service in views.services.iter() {
        let mut input = ServiceInput::plain(service.id, service.spec.replicas);
        for ((_, slot), affinity) in views.slot_affinities.range((service.id, 0)..=(service.id, u32::MAX)) {
            input.bindings.insert(*slot, Binding::from(affinity));
        }
        inputs.push(input);
    }
    views.inputs = Arc::new(Inputs::new(inputs, vec![node_input(1, "node-a"), node_input(2, "node-b")]));
    views.assignments = Placement::of(Inputs::clone(&views.inputs)).assignments();
}

pub(crate) fn add_volume(views: &mut Views, service: usize, on: u8) {
    let volume = VolumeName::new("data").unwrap();
    views.services[service].spec.task.container.mounts.push(Mount::volume(volume.clone()));
    views.volumes.insert(volume.clone(), node(on));
    views.volume_affinities.insert(views.services[service].id, VolumeAffinity::At { volume, node: node(on) });
}

/// Makes `db.1` wait on `node-a` for a home of `/srv/db`.
pub(crate) fn add_wait(views: &mut Views, reason: PathObstacle) {
    let slot = (views.services[DB].id, 1);
    let home = VolumeName::new("db.1.host.srv.db").unwrap();
    views.assignments = [(slot, node(1))].into_iter().collect();
    views.waits.insert(slot, if reason == PathObstacle::SecondWriter { Wait::SecondWriter } else { Wait::Home });
    views.home_choices.waits.insert(slot, PathWait { path: "/srv/db".to_owned(), home, reason });
}

fn pending(views: &Views) -> String {
    let status = ServiceStatus::of(views, &views.services[DB], shoal_api::timestamp::now_ms());
    status.reason(&status.slots[0]).unwrap()
}

#[test]
fn note_names_the_host_path_and_its_reader() {
    let mut views = views();
    add_home(&mut views, DB, "/srv/db", HomeKind::Written, 1);
    add_home(&mut views, WEB, "/srv/db/public", HomeKind::Read, 1);

    let notes = notes(&views);
    assert!(notes["db"].starts_with("host path /srv/db ties db to node node-a; to free the service, add `:ro`"));
    let expected = "all 3 replicas of web run on one node: host path /srv/db/public (written by db) ties them to node \
                    node-a; to free the service, set the service label shoal.rebalance=on";
    assert!(notes["web"].starts_with(expected), "{notes:?}");
}

#[test]
fn named_volume_gets_a_note_only_for_several_replicas() {
    let mut views = views();
    add_volume(&mut views, DB, 1);
    add_volume(&mut views, WEB, 1);

    let expected = "all 3 replicas of web run on one node: volume data ties them to node node-a";
    assert_eq!(notes(&views), BTreeMap::from([("web".to_owned(), expected.to_owned())]));
}

#[test]
fn completed_and_freed_services_get_no_note() {
    let mut views = views();
    add_home(&mut views, DB, "/srv/db", HomeKind::Written, 1);
    add_home(&mut views, WEB, "/srv/web", HomeKind::Written, 1);
    views.attempts.insert((views.services[DB].id, 1), Attempts { next: Next::Done, ..Attempts::default() });
    views.services[WEB].spec.labels.insert(REBALANCE_LABEL.to_owned(), "on".to_owned());

    assert!(notes(&views).is_empty());
}

#[test]
fn slot_that_waits_for_an_anonymous_volume_names_the_tmpfs() {
    let mut views = views();
    let db = &views.services[DB];
    let volume = anonymous::volume_name(&db.spec.name, &db.id, 1, "/data");
    views.volumes.insert(volume.clone(), node(3));
    bind(&mut views, DB, 1, volume.clone(), 3);

    let reason = pending(&views);
    assert!(reason.starts_with("waits for the anonymous volume at /data on node node-c, which is down"), "{reason}");
    assert!(reason.contains("mount a tmpfs at /data") && reason.contains(&format!("rm --force {volume}`")), "{reason}");
}

#[test]
fn anonymous_volume_on_an_unsuitable_node_names_the_move() {
    let mut views = views();
    let db = &views.services[DB];
    let volume = anonymous::volume_name(&db.spec.name, &db.id, 1, "/data");
    views.volumes.insert(volume.clone(), node(2));
    bind(&mut views, DB, 1, volume.clone(), 2);
    Arc::make_mut(&mut Arc::make_mut(&mut views.inputs).nodes[1]).active = false;
    views.assignments = Placement::of(Inputs::clone(&views.inputs)).assignments();

    let reason = pending(&views);
    assert!(reason.contains(&format!("`shoal volume move {volume} NODE`")), "{reason}");
}

#[test]
fn slot_that_waits_for_a_home_is_not_told_to_move_it() {
    let mut views = views();
    add_volume(&mut views, DB, 3);
    add_home(&mut views, DB, "/srv/db", HomeKind::Written, 3);

    let reason = pending(&views);
    assert!(reason.starts_with("waits for host path /srv/db on node node-c, which is down"), "{reason}");
    assert!(reason.contains("rm --force db.1.host.srv.db data`") && !reason.contains("volume move"), "{reason}");
}

#[test]
fn home_apart_from_a_volume_names_the_move() {
    let mut views = views();
    add_volume(&mut views, DB, 1);
    add_home(&mut views, DB, "/srv/db", HomeKind::Written, 3);
    let one = (VolumeName::new("db.1.host.srv.db").unwrap(), node(3));
    let other = (VolumeName::new("data").unwrap(), node(1));
    views.slot_affinities.insert((views.services[DB].id, 1), VolumeAffinity::Conflict { one, other });

    let expected = "its data is on two nodes: host path /srv/db on node-c, volume data on node-a; \
                    run `shoal volume move data node-c`";
    assert_eq!(pending(&views), expected);
}

#[test]
fn each_wait_for_a_home_names_its_step() {
    for (reason, expected) in [
        (PathObstacle::Unchecked(node(2)), "until node node-b has checked"),
        (PathObstacle::Unclaimed(node(2)), "is about to start on node node-b"),
        (
            PathObstacle::Unclaimed(node(3)),
            "which is down; start that node, or if the data is lost, run `shoal volume rm",
        ),
        (PathObstacle::Apart(node(2)), "`shoal volume move data node-b`, or add the constraint node.hostname==node-a"),
        (PathObstacle::SecondWriter, "put {{.Task.Slot}} in the path"),
    ] {
        let mut views = views();
        add_volume(&mut views, DB, 1);
        add_home(&mut views, WEB, "/srv", HomeKind::Written, 3);
        add_wait(&mut views, reason);
        assert!(pending(&views).contains(expected), "{}", pending(&views));
    }
}

#[test]
fn upgrade_lists_written_host_paths_until_homes_exist() {
    let mut views = views();
    add_home(&mut views, DB, "/srv/db", HomeKind::Written, 1);
    add_home(&mut views, WEB, "/srv/db", HomeKind::Read, 1);

    views.upgrade.in_force = FORMAT_WITH_HOMES - 1;
    assert_eq!(after_upgrade(&views), ["db (/srv/db)"]);
    views.upgrade.in_force = FORMAT_WITH_HOMES;
    assert!(after_upgrade(&views).is_empty());
}
