//! Successive views share what has not changed. `World` also compares them with rebuilt views in all other tests.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use shoal_cluster::intent::model::service::ServiceSpec;
use shoal_cluster::intent::model::service::network::Protocol;
use shoal_cluster::reports::listening::{Families, Listener, Listeners};
use shoal_cluster::{Command, Input, Views};

use crate::support::{World, spec};

/// Lets the cluster come to rest, and returns views that list exactly the reported tasks.
fn settle(world: &mut World) -> Views {
    world.run(Duration::from_secs(10));
    let views = world.views(0).clone();

    let reports = world.core(0).reports().iter();
    let reported: BTreeMap<_, _> = reports.flat_map(|(_, report)| report.tasks.iter()).collect();
    assert_eq!(views.tasks.len(), reported.len());
    assert!(views.tasks.iter().all(|task| *reported[&task.report.id] == task.report));
    assert!(views.tasks.iter().is_sorted_by_key(|task| (task.report.service, task.report.slot)));
    views
}

#[test]
fn only_changed_services_are_rebuilt() {
    let mut world = World::settled(3);
    for name in ["db", "web"] {
        world.apply(0, Command::CreateService(spec(name, 3))).unwrap();
    }
    let first = settle(&mut world);
    let db = &first.services[0];
    let web = &first.services[1];
    assert_eq!(settle(&mut world).changed_services(&first), BTreeSet::new());

    let spec = ServiceSpec { replicas: 6, ..web.spec.clone() };
    world.apply(1, Command::UpdateService { id: web.id, version: web.index, spec }).unwrap();
    let scaled = settle(&mut world);
    assert_eq!([db, web].map(|service| scaled.tasks_of(&service.id).len()), [3, 6]);
    assert_eq!(scaled.changed_services(&first), [web.id].into());
    assert!(std::ptr::eq(scaled.tasks_of(&db.id), first.tasks_of(&db.id)));
    assert!(Arc::ptr_eq(&scaled.images, &first.images));

    let task = scaled.tasks_of(&db.id).iter().find(|task| task.node == world.nodes[2].id).unwrap();
    let port = Listeners::from_iter([Listener { protocol: Protocol::Tcp, port: 80, families: Families::V4 }]);
    world.input(2, Input::Listening([(task.report.id, port)].into()));
    let listening = settle(&mut world);
    assert_eq!(listening.changed_services(&scaled), [db.id].into());
    assert_eq!(listening.changed_services(&first), [db.id, web.id].into(), "a reader can skip views");

    world.crash(2);
    let failed = settle(&mut world);
    assert!(!failed.task(&task.report.id).unwrap().reachable);
    assert_eq!(failed.changed_services(&listening), [db.id, web.id].into());
}
