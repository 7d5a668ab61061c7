//! Volumes: in some worlds services mount named ones, of which there are so few that services share them.

use std::collections::BTreeMap;

use shoal_cluster::intent::key::Key;
use shoal_cluster::intent::model::service::ServiceSpec;
use shoal_cluster::intent::model::service::container::{Mount, VolumeName, VolumeOptions};
use shoal_cluster::seed::Stream;
use shoal_cluster::{Command, CommandError};

use super::{hold_to, refused};
use crate::options::seed_bytes;
use crate::world::World;

/// Volumes that services mount.
pub(crate) const VOLUMES: u64 = 4;
/// Of so many services one mounts volumes.
const USERS_OF: u64 = 3;
/// Of so many updates one draws anew which.
const CHANGES_OF: u64 = 4;

fn name(volume: u64) -> VolumeName {
    VolumeName::new(&format!("data{volume}")).expect("a plain name")
}

/// Lets some services that are made, or updated, mount one volume or two.
pub(super) fn draw(command: &mut Command, roll: u64) {
    let mut random = Stream::new(&seed_bytes(roll), "volumes");
    match command {
        Command::CreateService(spec) => mount(spec, &mut random),
        Command::UpdateService { spec, .. } if random.below(CHANGES_OF) == 0 => mount(spec, &mut random),
        _ => {}
    }
}

fn mount(spec: &mut ServiceSpec, random: &mut Stream) {
    let drawn = if random.below(USERS_OF) == 0 { 1 + random.below(2) } else { 0 };
    let volumes: BTreeMap<u64, VolumeName> =
        (0..drawn).map(|_| random.below(VOLUMES)).map(|volume| (volume, name(volume))).collect();
    spec.task.container.mounts = volumes.into_values().map(Mount::volume).collect();
}

/// Lets some services mount a volume that lives elsewhere, of which the first release knows nothing.
pub(super) fn draw_later(command: &mut Command, roll: u64) {
    let mut random = Stream::new(&seed_bytes(roll), "elsewhere");
    let (spec, draws) = match command {
        Command::CreateService(spec) => (spec, true),
        Command::UpdateService { spec, .. } => (spec, random.below(CHANGES_OF) == 0),
        _ => return,
    };
    let (container, volume) = (&mut spec.task.container, Mount::volume(name(VOLUMES)));
    if draws && random.below(USERS_OF) == 0 {
        let options = VolumeOptions { kind: "nfs".to_owned(), device: ":/data".to_owned(), options: String::new() };
        container.volume_options.insert(name(VOLUMES), options);
    }
    // The other mounts may have been drawn anew.
    if !container.volume_options.is_empty() && !container.mounts.contains(&volume) {
        container.mounts.push(volume);
    }
}

/// Lets an operator give a volume up, unless a service mounts it whose data can still be had.
pub(crate) fn release(world: &mut World, volume: u64, node: usize) {
    let at = world.manager(node);
    if !world.nodes[at].hears(world.at_us) {
        return;
    }
    let name = name(volume);
    match world.command(at, Command::ReleaseVolume(name.clone())) {
        None => {}
        Some(Ok(_)) => {
            world.count("volumes given up");
            hold_to(world, at, &Key::volume(&name));
        }
        Some(Err(CommandError::VolumeInUse { .. })) => world.count("volumes in use"),
        Some(Err(error)) => world.ledger.violations.push(refused(at, &error)),
    }
}
