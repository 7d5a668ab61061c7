//! Tests for volumes that the daemon holds during a move.

use super::*;
use crate::intent::model::service::Mode;
use crate::intent::model::service::container::{Mount, VolumeName};

fn data() -> VolumeName {
    VolumeName::new("data").expect("the name is valid")
}

/// Returns a service that is never restarted after it exits by itself.
fn database() -> Service {
    let mut database = with_policy(service(1, "db", 1, 1), RestartCondition::None, None);
    database.spec.task.container.mounts = [Mount::volume(data())].into();
    database
}

fn hold(world: &mut World, names: &[VolumeName]) {
    world.agent.hold_volumes(names.iter().cloned().collect());
    world.settle();
    world.confirm_arrivals();
}

#[test]
fn task_stops_during_a_hold_and_starts_afterwards() {
    let mut world = World::new(&[database(), service(2, "web", 1, 1)]).recovered(Vec::new());
    world.confirm_arrivals();
    assert_eq!(world.running().len(), 2);

    hold(&mut world, &[data()]);
    world.pass(SECOND * 600);
    assert_eq!(world.running().len(), 1, "only the service without the volume keeps running");

    hold(&mut world, &[]);
    assert_eq!(world.running().len(), 2, "the restart policy does not apply");
    assert_eq!(world.reasons, [StopReason::VolumeHeld]);
}

#[test]
fn held_volume_is_not_claimed() {
    let mut world = World::new(&[database()]);
    world.agent.hold_volumes([data()].into());

    let mut world = world.recovered(Vec::new());
    world.confirm_arrivals();
    assert!(world.started.is_empty() && world.intent.volumes().is_empty());
}

#[test]
fn global_service_ignores_a_hold() {
    let mut global = database();
    global.spec.mode = Mode::Global;
    let mut world = World::new(&[global]).recovered(Vec::new());
    world.confirm_arrivals();
    let before = world.running();

    hold(&mut world, &[data()]);
    assert!(!before.is_empty() && world.running() == before);
}
