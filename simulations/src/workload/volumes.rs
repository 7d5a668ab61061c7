//! Operators who mount and release volumes. There are so few named volumes that services share them.

use std::collections::BTreeMap;

use shoal_cluster::intent::key::Key;
use shoal_cluster::intent::model::service::container::{Mount, MountSource, VolumeName, VolumeOptions};
use shoal_cluster::intent::model::service::mounts::MountClass;
use shoal_cluster::intent::model::service::volume_template::VolumeTemplate;
use shoal_cluster::intent::model::service::writers::{MANY_WRITERS, WRITERS_LABEL};
use shoal_cluster::intent::model::service::{PARTITION_LABEL, REBALANCE_LABEL, ServiceSpec};
use shoal_cluster::seed::Stream;
use shoal_cluster::{Command, CommandError};

use super::{refused, track_write};
use crate::files::SHARED_DIRECTORY;
use crate::options::seed_bytes;
use crate::world::World;

/// The number of named volumes.
pub(crate) const VOLUMES: u64 = 4;
/// One in this many services mounts volumes.
const USERS_OF: u64 = 3;
/// One in this many updates changes the mounts.
const CHANGES_OF: u64 = 4;

fn name(volume: u64) -> VolumeName {
    VolumeName::new(&format!("data{volume}")).expect("the name is valid")
}

/// Adds one or two named volumes to some new or updated services.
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

/// Adds an NFS volume to some services.
///
/// Unless `leased` is set, the service accepts two writers and fails over at once.
pub(super) fn draw_nfs(command: &mut Command, roll: u64, leased: bool) {
    let mut random = Stream::new(&seed_bytes(roll), "elsewhere");
    let (spec, draws) = match command {
        Command::CreateService(spec) => (spec, true),
        Command::UpdateService { spec, .. } => (spec, random.below(CHANGES_OF) == 0),
        _ => return,
    };

    let container = &mut spec.task.container;
    // A slot can have a local volume with any of the ordinary names.
    let share = VolumeName::new("nfs").expect("the name is valid");
    let volume = Mount::volume(share.clone());
    if draws && random.below(USERS_OF) == 0 {
        let options = VolumeOptions { kind: "nfs".to_owned(), device: ":/data".to_owned(), options: String::new() };
        container.volume_options.insert(share, options);
        if !leased {
            spec.labels.entry(PARTITION_LABEL.to_owned()).or_insert_with(|| "available".to_owned());
        }
    }

    // `draw` may have replaced the list of mounts.
    if !container.volume_options.is_empty() && !container.mounts.contains(&volume) {
        container.mounts.push(volume);
    }
}

/// Makes two thirds of the services write to a directory that all nodes share. Some updates add or remove the mount.
pub(super) fn draw_share(command: &mut Command, roll: u64) {
    let mut random = Stream::new(&seed_bytes(roll), "shares");
    let spec = match command {
        Command::CreateService(spec) => spec,
        Command::UpdateService { spec, .. } if random.below(CHANGES_OF) == 0 => spec,
        _ => return,
    };

    let source = MountSource::Bind(SHARED_DIRECTORY.to_owned());
    let share = Mount { target: "/share".to_owned(), read_only: false, source };
    let mounts = &mut spec.task.container.mounts;
    mounts.retain(|mount| *mount != share);
    if random.below(3) > 0 {
        mounts.push(share);
    }
}

/// Lets the services with shared directories be rebalanced unless they are pinned, so that their writers move often.
pub(super) fn allow_moves(command: &mut Command) {
    let (Command::CreateService(spec) | Command::UpdateService { spec, .. }) = command else { return };
    let has_path = spec.task.container.classified().any(|(_, class)| matches!(class, MountClass::HostPath(_)));
    if has_path || spec.task.external_volume().is_some() {
        spec.labels.entry(REBALANCE_LABEL.to_owned()).or_insert_with(|| "on".to_owned());
    }
}

/// Lets several replicas write to the same named volume.
pub(super) fn allow_writers(command: &mut Command) {
    let (Command::CreateService(spec) | Command::UpdateService { spec, .. }) = command else { return };
    if !spec.volumes_with_second_writer().is_empty() {
        spec.labels.insert(WRITERS_LABEL.to_owned(), MANY_WRITERS.to_owned());
    }
}

/// Gives two thirds of the replicated services and jobs a volume per slot. Some updates add, replace or remove it.
///
/// Half of those services use the names of the ordinary volumes, which other services mount and operators release.
pub(super) fn draw_per_slot(command: &mut Command, roll: u64) {
    let mut random = Stream::new(&seed_bytes(roll), "slot volumes");
    let (spec, draws) = match command {
        Command::CreateService(spec) => (spec, true),
        Command::UpdateService { spec, .. } => (spec, random.below(CHANGES_OF) == 0),
        _ => return,
    };

    let container = &mut spec.task.container;
    if draws && !spec.mode.is_global() {
        for name in std::mem::take(&mut container.volume_templates).into_keys() {
            container.mounts.retain(|mount| *mount != Mount::volume(name.clone()));
        }

        let prefix = [None, Some("data".to_owned()), Some(format!("{}-", spec.name))];
        if let Some(prefix) = &prefix[random.below(3) as usize] {
            let template = VolumeTemplate::per_slot(prefix);
            container.volume_templates.insert(template.stand_in().expect("the name is valid"), template);
        }
    }

    // `draw` may have replaced the list of mounts.
    for mount in container.volume_templates.keys().cloned().map(Mount::volume) {
        if !container.mounts.contains(&mount) {
            container.mounts.push(mount);
        }
    }
}

/// Tries to release a volume. The core rejects this if a service mounts the volume and its data is still reachable.
pub(crate) fn release(world: &mut World, volume: u64, node: usize) {
    let at = world.manager(node);
    if !world.nodes[at].is_responsive(world.at_us) {
        return;
    }

    let name = name(volume);
    let answer = world.command(at, Command::ReleaseVolume(name.clone()));
    if !matches!(answer, Some(Err(_))) {
        world.watch.contents.chosen.insert(name.clone());
    }
    match answer {
        None => {}
        Some(Ok(_)) => {
            world.count("volumes given up");
            track_write(world, at, &Key::volume(&name));
        }
        Some(Err(CommandError::VolumeInUse { .. })) => world.count("volumes in use"),
        Some(Err(error)) => world.ledger.violations.push(refused(at, &error)),
    }
}

/// Records that a volume has moved, as the last step of `volume move` does.
pub(crate) fn place(world: &mut World, volume: u64, node: usize, at: usize) {
    let at = world.manager(at);
    if !world.nodes[at].is_responsive(world.at_us) {
        return;
    }

    let name = name(volume);
    world.watch.contents.chosen.insert(name.clone());
    if let Some(Ok(_)) = world.command(at, Command::PlaceVolume { name: name.clone(), node: world.nodes[node].id }) {
        world.count("volumes moved");
        track_write(world, at, &Key::volume(&name));
    }
}
