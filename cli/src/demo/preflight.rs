//! Checks that this machine can run a node. The demo and `shoal doctor` run these checks before anything is started.
//!
//! The checks leave no changes behind, except that they may load kernel modules.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::process::{Command, Stdio};

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::statfs::statfs;

use super::namespace::on_thread;

/// Free disk space that three nodes with one image need, including a margin.
const DISK_BYTES_MIN: u64 = 2 << 30;

/// A hint for choosing a different directory.
const ELSEWHERE: &str = "choose another directory with --data-dir for a node, or with TMPDIR for the demo";

/// Returns a message with a remedy for each missing requirement. `directory` is where the nodes will store their data.
pub fn missing(directory: &Path) -> Vec<String> {
    if !nix::unistd::geteuid().is_root() {
        return vec![
            "root: a node creates network interfaces and containers, so run this command with sudo".to_owned(),
        ];
    }
    let checks = [tun(), overlayfs(directory), cgroups(), namespaces(), bridge(), disk(directory)];
    checks.into_iter().filter_map(Result::err).collect()
}

fn tun() -> Result<(), String> {
    let path = Path::new("/dev/net/tun");
    if !path.exists() {
        load_module("tun");
    }
    let opened = File::options().read(true).write(true).open(path);
    opened.map(drop).map_err(|error| {
        format!(
            "/dev/net/tun ({error}): run `modprobe tun` to load the driver; if this is a container, start it with \
             `--device /dev/net/tun --cap-add NET_ADMIN`"
        )
    })
}

fn overlayfs(directory: &Path) -> Result<(), String> {
    let known = || {
        fs::read_to_string("/proc/filesystems").is_ok_and(|text| text.lines().any(|line| line.ends_with("\toverlay")))
    };
    if !known() {
        load_module("overlay");
    }
    if !known() {
        return Err("overlayfs: run `modprobe overlay` to load it; the kernel needs CONFIG_OVERLAY_FS".to_owned());
    }

    let at = directory.display().to_string();
    try_overlay(directory).map_err(|error| {
        format!("overlayfs in {at} ({error}): the directory must be on a file system such as ext4 or xfs ({ELSEWHERE})")
    })
}

/// Mounts a test overlay in `directory`, inside a temporary mount namespace.
fn try_overlay(directory: &Path) -> io::Result<()> {
    let trial = directory.join(format!("shoal-trial-{}", std::process::id()));
    for part in ["lower", "upper", "work", "merged"] {
        fs::create_dir_all(trial.join(part))?;
    }

    let at = trial.clone();
    let tried = on_thread(move || -> io::Result<()> {
        unshare(CloneFlags::CLONE_NEWNS)?;
        mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>)?;
        let path = |part| at.join(part).display().to_string();
        let options = format!("lowerdir={},upperdir={},workdir={}", path("lower"), path("upper"), path("work"));
        mount(Some("overlay"), &at.join("merged"), Some("overlay"), MsFlags::empty(), Some(options.as_str()))?;
        Ok(())
    });

    fs::remove_dir_all(&trial)?;
    tried?
}

fn cgroups() -> Result<(), String> {
    let is_mounted = !super::process::cgroup_mounts().is_empty();
    if is_mounted && nix::unistd::access("/sys/fs/cgroup", nix::unistd::AccessFlags::W_OK).is_ok() {
        return Ok(());
    }
    Err("cgroups: /sys/fs/cgroup must be mounted and writable; run `mount -t cgroup2 cgroup2 /sys/fs/cgroup`, or if this \
         is a container, start it with `--privileged`"
.to_owned())
}

fn namespaces() -> Result<(), String> {
    let created = on_thread(|| unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS));
    match created {
        Ok(Ok(())) => Ok(()),
        Ok(Err(error)) => Err(format!(
            "network namespaces ({error}): the kernel needs CONFIG_NET_NS, and a container needs `--privileged`"
        )),
        Err(error) => Err(format!("threads ({error}): raise the process limit")),
    }
}

fn bridge() -> Result<(), String> {
    for module in ["veth", "bridge"] {
        if !Path::new("/sys/module").join(module).exists() {
            // The module may be built in or load on first use, so only creating the hosts shows if it is missing.
            load_module(module);
        }
    }
    Ok(())
}

fn disk(directory: &Path) -> Result<(), String> {
    let Ok(status) = statfs(directory) else { return Ok(()) };
    let free = status.blocks_available().saturating_mul(u64::try_from(status.block_size()).unwrap_or(0));
    if free < DISK_BYTES_MIN {
        return Err(format!(
            "disk: {} has {} MiB free, but 2048 MiB are needed ({ELSEWHERE})",
            directory.display(),
            free >> 20
        ));
    }
    Ok(())
}

/// Tries to load a kernel module. Errors are ignored, because the caller checks the feature afterwards.
fn load_module(name: &str) {
    let _ = Command::new("modprobe").arg(name).stdout(Stdio::null()).stderr(Stdio::null()).status();
}
