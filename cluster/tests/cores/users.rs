//! Tests that the commands for controllers also take effect when they name a user.

use std::time::Duration;

use shoal_cluster::Command;
use shoal_cluster::intent::model::service::container::{Mount, VolumeName};
use shoal_cluster::record::{DamagedLog, FoundRecord};
use shoal_cluster::reports::standing::Standing;

use crate::support::{World, spec};

fn apply_as_user(world: &mut World, command: Command) {
    world.apply(0, Command::ByUser { user: "ada".into(), command: Box::new(command) }).unwrap();
    world.run(Duration::from_secs(5));
}

#[test]
fn user_takes_over() {
    let mut world = World::settled(2);
    world.crash(1);
    world.run(Duration::from_mins(1));
    assert!(world.views(0).standing.is_isolated());

    apply_as_user(&mut world, Command::TakeOver);
    assert_eq!(world.views(0).standing, Standing::TakenOver);
}

#[test]
fn user_salvages() {
    let mut world = World::settled(2);
    world.crash(0);
    world.crash(1);
    let records = world.nodes[0].disk.iter().cloned().map(|bytes| FoundRecord { bytes, is_verified: true }).collect();
    world.restore_disk(0, Vec::new());
    world.start_with(0, Some(DamagedLog { records }));
    world.run(Duration::from_mins(1));
    assert!(world.core(0).is_recovering());

    apply_as_user(&mut world, Command::Salvage);
    assert!(!world.core(0).is_recovering());
}

#[test]
fn user_holds_volumes() {
    let name = VolumeName::new("data").unwrap();
    let mut db = spec("db", 1);
    db.task.container.mounts.push(Mount::volume(name.clone()));

    let mut world = World::new(1);
    world.apply(0, Command::CreateService(db)).unwrap();
    world.run_until("the task runs", |world| world.nodes[0].containers.len() == 1);

    apply_as_user(&mut world, Command::HoldVolumes([name].into()));
    assert!(world.nodes[0].containers.is_empty());
}

#[test]
fn service_records_its_user() {
    let mut world = World::settled(2);
    apply_as_user(&mut world, Command::CreateService(spec("web", 1)));

    world.crash(0);
    world.restart(1);
    assert_eq!(world.views(1).services[0].users.len(), 1);
}
