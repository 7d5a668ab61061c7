//! Cuts the power after each kind of command. A later command could sync what an earlier one has left unsynced.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};

use super::{IDLE, lacks, load_image, shows};
use crate::support::hosts::{Host, Hosts};
use crate::support::power::Disk;
use crate::support::{PROGRAM, docker, until};

enum Effect {
    /// The output of this command contains the text.
    Shows(&'static str, &'static str),
    Lacks(&'static str, &'static str),
}

use Effect::{Lacks, Shows};

/// Commands of the Docker CLI. `FILE` stands for a file that contains the word `copied`.
const STEPS: &[(&str, Effect)] = &[
    ("tag box:1 tagged:1", Shows("image ls", "tagged")),
    ("rmi tagged:1", Lacks("image ls", "tagged")),
    ("volume create --label kept=label named", Shows("volume inspect named", "kept")),
    ("volume rm named", Lacks("volume ls", "named")),
    ("network create --driver bridge --subnet 192.0.2.0/24 side", Shows("network ls", "side")),
    ("create --name first --volume filled:/data IDLE", Shows("ps --all", "first")),
    ("start first", Shows("run --rm --volume filled:/kept box:1 cat /kept/seed", "from the image")),
    ("rename first second", Shows("ps --all", "second")),
    ("network connect side second", Shows("container inspect second", "\"side\"")),
    ("cp FILE second:/copy", Shows("cp second:/copy -", "copied")),
    ("commit second committed:1", Shows("run --rm committed:1 cat /copy", "copied")),
    ("update --restart always second", Shows("container inspect second", "always")),
    ("rm --force second", Lacks("ps --all", "second")),
    ("network rm side", Lacks("network ls", "side")),
    ("secret create password FILE", Shows("secret ls", "password")),
];

pub(super) fn acknowledged_commands_survive(_: &mut ()) -> Result<()> {
    let mut hosts = Hosts::with_count(1, Path::new(PROGRAM))?;
    let file = hosts.path("file").display().to_string();
    fs::write(&file, "copied")?;
    let host = &mut hosts.hosts[0];
    let disk = Disk::of(host, 1024)?;
    host.up(&[])?;

    load_image(host)?;
    let unsynced = host.node.directory.join("data/unsynced");
    fs::write(&unsynced, "lost")?;
    disk.power_cycle(host, &[])?;
    ensure!(fs::read(unsynced).unwrap_or_default().is_empty(), "the disk has kept unsynced data");
    layers_stay_unpacked(host, &disk)?;

    for (command, effect) in STEPS {
        let line = command.replace("FILE", &file).replace("IDLE", IDLE);
        docker(&host.node, &line.split(' ').collect::<Vec<_>>())?;
        disk.power_cycle(host, &[])?;
        let checked = match effect {
            Shows(query, text) => shows(host, query, text),
            Lacks(query, text) => lacks(host, query, text),
        };
        checked.with_context(|| format!("after `{command}`"))?;
    }
    containers_with_rm_leave_nothing(host, &disk)?;
    cluster_commands_survive(host, &disk)
}

fn containers_with_rm_leave_nothing(host: &mut Host, disk: &Disk) -> Result<()> {
    let volumes = host.ok("volume ls --quiet")?;
    host.ok(&format!("run --detach --rm --volume filled:/kept {IDLE}"))?;
    // The syncs of this container also store the name of the first container's record, but not its contents.
    host.ok(&format!("run --detach --rm --volume /data {IDLE}"))?;
    disk.power_cycle(host, &[])?;

    let containers = host.node.directory.join("data/standalone/containers");
    until("the containers and the anonymous volume are gone", || {
        ensure!(fs::read_dir(&containers)?.next().is_none(), "a directory is left");
        ensure!(host.ok("volume ls --quiet")? == volumes, "the volumes have changed");
        Ok(())
    })?;
    shows(host, "run --rm --volume filled:/kept box:1 cat /kept/seed", "from the image")
}

fn layers_stay_unpacked(host: &mut Host, disk: &Disk) -> Result<()> {
    host.ok("run --rm box:1 id")?;
    let layer =
        fs::read_dir(host.node.directory.join("data/images/layers"))?.next().context("expected a layer")??.path();
    let script = "import os, sys; os.getxattr(sys.argv[1], 'trusted.shoal.synced'); os.fsync(os.open(sys.argv[1], 0))";
    until("the layer is synced", || host.shell(&format!("python3 -c \"{script}\" {}", layer.display())))?;

    disk.power_cycle(host, &[])?;
    ensure!(fs::read_to_string(layer.join("data/seed"))? == "from the image\n");
    Ok(())
}

fn cluster_commands_survive(host: &mut Host, disk: &Disk) -> Result<()> {
    host.ok(&format!(
        "service create --name site --update-monitor 100ms --secret password --mount source=site,target=/data {IDLE}"
    ))?;
    disk.power_cycle(host, &[])?;
    shows(host, "exec site.1 cat /run/secrets/password /data/seed", "copiedfrom the image")?;

    host.ok("service rm site")?;
    disk.power_cycle(host, &[])?;
    lacks(host, "service ls", "site")?;

    let archive = host.node.directory.join("volume.tar");
    host.ok(&format!("volume export --output {} site", archive.display()))?;
    host.ok(&format!("volume import imported {}", archive.display()))?;
    disk.power_cycle(host, &[])?;
    shows(host, "run --rm --volume imported:/kept box:1 cat /kept/seed", "from the image")?;

    host.ok("leave --force")?;
    disk.power_cycle(host, &[])?;
    lacks(host, "secret ls", "password")
}

pub(super) fn failed_volume_removal_is_reported(_: &mut ()) -> Result<()> {
    let mut hosts = Hosts::with_count(1, Path::new(PROGRAM))?;
    let host = &mut hosts.hosts[0];
    let _disk = Disk::of(host, 256)?;
    host.up(&[])?;
    load_image(host)?;
    host.ok("run --name owner --volume /data box:1 id")?;

    let name = host.ok("volume ls --quiet")?.trim().to_owned();
    host.shell(&format!("chattr +i {}/data/volumes/{name}", host.node.directory.display()))?;
    let error = host.ok("rm -v owner").err().context("the removal has succeeded")?;
    ensure!(format!("{error:#}").contains(&name), "{error:#}");
    lacks(host, "ps --all", "owner")
}
