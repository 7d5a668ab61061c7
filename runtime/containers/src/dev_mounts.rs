//! Creates the bind mounts that cover `/dev` or one of its standard devices.
//!
//! libcontainer fills `/dev` after it has created all mounts. In a bind mount of the host's `/dev`, it would add links
//! and delete `ptmx`. The OCI runtime therefore creates such a mount at another path, and the shim copies it to its
//! target when `/dev` is complete. Nothing is ever written to the source.

use std::io;
use std::path::{Path, PathBuf};

use super::protocol::Failure;
use super::{ContainerSpec, FailureKind, Mount, MountSource, mount_namespace};

const DEV: &str = "/dev";
/// The paths that the OCI runtime creates in every container.
const STANDARD_PATHS: [&str; 7] =
    [DEV, "/dev/full", "/dev/null", "/dev/random", "/dev/tty", "/dev/urandom", "/dev/zero"];
/// The source and target of the container's own mounts that stay visible, if the new `/dev` has their targets.
const OWN_MOUNTS: [(&str, &str); 5] = [
    ("/dev/console", "/dev/console"),
    ("/dev/mqueue", "/dev/mqueue"),
    ("/dev/pts", "/dev/pts"),
    ("/dev/pts/ptmx", "/dev/ptmx"),
    ("/dev/shm", "/dev/shm"),
];

/// Returns the path at which the OCI runtime creates a mount, or `None` if it can use the mount's target.
pub(super) fn staging_path(mount: &Mount) -> Option<PathBuf> {
    let is_bind = matches!(mount.source, MountSource::Bind(_) | MountSource::BindSlave(_));
    let number = STANDARD_PATHS.iter().position(|path| is_bind && Path::new(path) == Path::new(&mount.target))?;
    Some(format!("{DEV}/.mount-{number}").into())
}

/// Returns `true` if a mount already has a file at the path of a device. As in Docker, that file is kept.
pub(super) fn provides(spec: &ContainerSpec, device: &str) -> bool {
    // The mounts are sorted, so the innermost one comes last.
    for mount in spec.mounts.iter().rev().filter(|mount| staging_path(mount).is_none()) {
        let Ok(rest) = Path::new(device).strip_prefix(&mount.target) else { continue };
        return match &mount.source {
            MountSource::Bind(top) | MountSource::BindSlave(top) | MountSource::Volume { directory: top, .. } => {
                rest.as_os_str().is_empty() || top.join(rest).symlink_metadata().is_ok()
            }
            MountSource::Tmpfs { .. } => false,
        };
    }
    false
}

/// Puts the mounts at their targets in the container of process `pid`, which has been created but not started.
pub(super) fn attach(spec: &ContainerSpec, pid: i32) -> Result<(), Failure> {
    if spec.mounts.iter().all(|mount| staging_path(mount).is_none()) {
        return Ok(());
    }

    let attached = mount_namespace::of(pid).and_then(|namespace| mount_namespace::inside(&namespace, || copy(spec)));
    attached.map_err(Failure::doing(FailureKind::Mount, "create the mounts in /dev"))
}

fn copy(spec: &ContainerSpec) -> io::Result<()> {
    // All copies are made first, because a mount at `/dev` hides their sources.
    let mut trees = Vec::new();
    let mut is_dev_covered = false;
    for mount in spec.mounts.iter().filter(|mount| Path::new(&mount.target).starts_with(DEV)) {
        let source = match staging_path(mount) {
            Some(path) => path,
            None if is_dev_covered => PathBuf::from(&mount.target),
            None => continue,
        };
        trees.push((mount_namespace::copy_tree(&source)?, mount.target.as_str()));

        if Path::new(&mount.target) == Path::new(DEV) {
            is_dev_covered = true;
            for (own, target) in OWN_MOUNTS {
                let has_target = Path::new(target).strip_prefix(DEV).is_ok_and(|name| source.join(name).exists());
                if has_target && Path::new(own).exists() {
                    trees.push((mount_namespace::copy_tree(Path::new(own))?, target));
                }
            }
        }
    }

    for (tree, target) in trees {
        mount_namespace::attach(&tree, target).map_err(|error| io::Error::other(format!("{target}: {error}")))?;
    }
    Ok(())
}
