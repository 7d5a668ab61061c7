//! Tests which of two volumes with one name wins, and when a volume's directory is expected to exist.

use std::time::Duration;

use shoal_cluster::Command;
use shoal_cluster::intent::model::service::container::{Mount, VolumeName};
use shoal_cluster::intent::model::service::volume_template::VolumeTemplate;

use crate::support::{World, node_id, spec};

fn data() -> VolumeName {
    VolumeName::new("data").unwrap()
}

fn run(world: &mut World, node: usize, command: Command) {
    world.apply(node, command).unwrap();
    world.run(Duration::from_secs(3));
}

#[test]
fn volume_of_a_lone_manager_wins_once_it_has_been_in_use() {
    for (minutes, winner) in [(1, 1), (11, 0)] {
        let mut world = World::settled(3);
        world.side.insert(0);
        run(&mut world, 0, Command::ClaimVolume(data()));
        world.run(Duration::from_secs(60 * minutes));
        run(&mut world, 1, Command::ClaimVolume(data()));
        world.heal();

        assert_eq!(world.views(2).volumes[&data()], node_id(winner));
        assert_eq!(world.core(2).conflicts()[0].versions[0].author, node_id(winner));

        run(&mut world, 2, Command::PlaceVolume { name: data(), node: node_id(1 - winner) });
        assert_eq!(world.views(0).volumes[&data()], node_id(1 - winner));
        assert_eq!(world.core(0).conflicts(), []);
    }
}

#[test]
fn upgrade_keeps_the_winner_of_an_earlier_conflict() {
    let mut world = World::upgraded(include_str!("../recorded/format-15-volume-conflict.txt"));
    assert_eq!(world.views(0).volumes[&data()], node_id(1));

    run(&mut world, 1, Command::RecordVolumes(vec![data()]));
    assert_eq!(world.views(0).volumes[&data()], node_id(1));
    assert!(world.views(0).created_volumes.contains(&data()));
}

#[test]
fn directory_is_expected_until_the_volume_is_placed_or_created_again() {
    let mut world = World::settled(2);
    run(&mut world, 0, Command::ClaimVolume(data()));
    run(&mut world, 1, Command::RecordVolumes(vec![data()]));
    assert!(world.views(1).created_volumes.is_empty(), "only the volume's node knows its directory");

    for command in [Command::PlaceVolume { name: data(), node: node_id(0) }, Command::ReleaseVolume(data())] {
        run(&mut world, 0, Command::RecordVolumes(vec![data()]));
        assert!(world.views(1).created_volumes.contains(&data()));

        run(&mut world, 1, command);
        run(&mut world, 0, Command::ClaimVolume(data()));
        assert!(world.views(1).created_volumes.is_empty());
    }
}

#[test]
fn each_slot_claims_its_own_volume() {
    let mut db = spec("db", 2);
    let template = VolumeTemplate::per_slot("data-");
    let name = template.stand_in().unwrap();
    db.task.container.mounts = vec![Mount::volume(name.clone())];
    db.task.container.volume_templates = [(name, template)].into();

    let mut world = World::settled(2);
    world.apply(0, Command::CreateService(db)).unwrap();
    world.run_until("each slot has claimed a volume", |world| world.views(0).volumes.len() == 2);
}
