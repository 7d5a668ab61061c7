//! Tests which of two volumes with one name wins, and when a volume's directory is expected to exist.

use std::time::Duration;

use shoal_cluster::Command;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::wire::extension::FORMAT;

use crate::support::{World, node_id};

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
        let mut world = World::newest(3);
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
    let mut world = World::tuned(2, |config| config.meta.wire_version = if config.epoch > 1 { FORMAT } else { 15 });
    world.run(Duration::from_secs(10));
    world.side.insert(0);
    run(&mut world, 0, Command::ClaimVolume(data()));
    run(&mut world, 1, Command::ClaimVolume(data()));
    world.heal();
    assert_eq!(world.views(0).volumes[&data()], node_id(1));

    for node in 0..2 {
        world.crash(node);
        world.start(node);
    }
    world.run_until("the format is raised", |world| world.agreed() && world.core(0).intent().format() == FORMAT);
    run(&mut world, 1, Command::RecordVolumes(vec![data()]));
    assert_eq!(world.views(0).volumes[&data()], node_id(1));
    assert!(world.views(0).created_volumes.contains(&data()));
}

#[test]
fn directory_is_expected_until_the_volume_is_placed_or_created_again() {
    let mut world = World::newest(2);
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
