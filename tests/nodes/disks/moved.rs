//! Moves the data directory of a stopped node.

use std::fs;
use std::path::Path;

use anyhow::Result;

use super::{IDLE, lacks, load_image, shows};
use crate::support::PROGRAM;
use crate::support::hosts::{Host, Hosts};

/// Gives all files of a host that is not running a new path.
fn move_files(host: &mut Host) -> Result<()> {
    let new = host.node.directory.with_extension("moved");
    fs::rename(&host.node.directory, &new)?;
    host.node.directory = new;
    Ok(())
}

pub(super) fn data_directory_works_at_another_path(_: &mut ()) -> Result<()> {
    let mut hosts = Hosts::with_count(1, Path::new(PROGRAM))?;
    let host = &mut hosts.hosts[0];
    host.up(&[])?;
    load_image(host)?;
    host.ok("run --name ended --volume own:/data box:1 cat /data/seed")?;
    host.ok("service create --name job --mode replicated-job box:1 cat /data/seed")?;
    host.ok(&format!("service create --name db --update-monitor 100ms --mount source=db,target=/data {IDLE}"))?;
    host.run_with(&host.program, "exec -i db.1 dd of=/data/rows", "orders")?;
    let job = host.ok("service ps --quiet --no-trunc job")?;

    let old = host.node.directory.join("data").display().to_string();
    host.die();
    move_files(host)?;
    host.up(&[])?;

    shows(host, "logs ended", "from the image")?;
    shows(host, "service logs job", "from the image")?;
    shows(host, &format!("cp {}:/data/seed -", job.trim()), "from the image")?;
    shows(host, "exec db.1 cat /data/rows", "orders")?;
    lacks(host, "container inspect ended", &old)?;
    host.ok("start ended")?;
    shows(host, "logs ended", "from the image\nfrom the image")
}
