//! Mounts a FUSE file system whose server never responds.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::signal::Signal;

use super::{IDLE, load_image, shows};
use crate::support::hosts::Hosts;
use crate::support::{PROGRAM, signal, skip, traces, until};

/// A daemon that waited for a silent shim would need 60 s.
const RESTART_MAX: Duration = Duration::from_secs(45);

pub(super) fn mount_delays_nothing_else(_: &mut ()) -> Result<()> {
    let mut hosts = Hosts::with_count(1, Path::new(PROGRAM))?;
    let Ok(server) = File::options().read(true).write(true).open("/dev/fuse") else {
        return skip("this machine has no FUSE");
    };
    let share = hosts.path("share").display().to_string();
    fs::create_dir(&share)?;
    let bind = format!("--mount type=bind,source={share},target=/data");
    let volume =
        format!("--mount source=films,target=/data,volume-opt=type=none,volume-opt=o=bind,volume-opt=device={share}");

    hosts.hosts[0].up(&[])?;
    load_image(&hosts.hosts[0])?;
    hosts.hosts[0].ok(&format!("service create --detach --name running {bind} {IDLE}"))?;
    let tasks = hosts.settle("running", 1)?;

    let options = format!("fd={},rootmode=40000,user_id=0,group_id=0", server.as_raw_fd());
    mount(Some("hung"), share.as_str(), Some("fuse"), MsFlags::empty(), Some(options.as_str()))?;
    let host = &mut hosts.hosts[0];
    host.ok(&format!("service create --detach --name photos --replicas 4 {bind} {IDLE}"))?;
    host.ok(&format!("service create --detach --name films --restart-delay 1s {volume} {IDLE}"))?;
    until("the path is reported", || {
        let problems = host.get("/shoal/problems")?.to_string();
        problems.find(&share).context(problems)
    })?;

    // The shim of a running task hangs like this if a command of `exec` does.
    let shim = shim_of(&tasks[0])?;
    signal(shim, Signal::SIGSTOP)?;
    let begun = Instant::now();
    host.restart(Path::new(PROGRAM))?;
    for command in ["ps", "volume ls", "system df"] {
        host.ok(command)?;
    }
    host.ok(&format!("service create --detach --name other {IDLE}"))?;
    shows(host, "exec other.1 id", "root")?;
    ensure!(begun.elapsed() < RESTART_MAX, "the node needed {:?}", begun.elapsed());

    signal(shim, Signal::SIGCONT)?;
    umount2(share.as_str(), MntFlags::MNT_DETACH)?;
    drop(server);
    hosts.settle("photos", 4)?;
    hosts.settle("films", 1)?;
    ensure!(hosts.settle("running", 1)? == tasks, "a running task was replaced");
    Ok(())
}

fn shim_of(task: &str) -> Result<i32> {
    let arguments = format!("/{task}\0run");
    let found = traces::pids()
        .into_iter()
        .find(|pid| fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line.contains(&arguments)));
    found.context("the task has no shim")
}
