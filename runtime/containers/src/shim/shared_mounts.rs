//! Creates bind mounts with `rshared` propagation, through which a container's mounts reach the host.
//!
//! The shim's mount namespace is a slave of the host's, so the OCI runtime cannot create such a mount. The shim
//! therefore copies the source before it leaves the host's namespace, and later attaches the copy in the container, on
//! top of the runtime's ordinary bind mount. Nothing else in the container can propagate to the host.
//!
//! The `/dev/shm` of a shared IPC namespace is attached in the same way.

use std::fs;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

use nix::fcntl::{OFlag, open};
use nix::sys::stat::Mode;

use super::super::protocol::Failure;
use super::super::{ContainerSpec, FailureKind, MountSource, Namespace, mount_namespace};

const SHM: &str = "/dev/shm";

/// Detached copies of mounts of the host, each with its target in the container.
pub(super) struct SharedMounts(Vec<(OwnedFd, String)>);

impl SharedMounts {
    /// Copies the sources of the shared mounts. The shim must still be in the host's mount namespace.
    pub(super) fn copy(spec: &ContainerSpec) -> Result<Self, Failure> {
        let mut trees = Vec::new();
        for mount in spec.mounts.iter().filter(|mount| spec.shared_mounts.contains(&mount.target)) {
            let MountSource::BindSlave(source) = &mount.source else { continue };
            let tree = copy_tree(source).map_err(|error| {
                let message = format!("cannot mount {} with shared propagation: {error}", source.display());
                Failure::new(FailureKind::Mount, message)
            })?;
            trees.push((tree, mount.target.clone()));
        }

        if !spec.mounts.iter().any(|mount| Path::new(SHM).starts_with(&mount.target)) {
            let shm = copy_shm(spec.namespaces.ipc).map_err(Failure::doing(FailureKind::Mount, "share /dev/shm"))?;
            trees.extend(shm.map(|tree| (tree, SHM.to_owned())));
        }
        Ok(Self(trees))
    }

    /// Attaches the copies in the container of process `pid`, which has been created but not started.
    pub(super) fn attach(self, pid: i32) -> Result<(), Failure> {
        if self.0.is_empty() {
            return Ok(());
        }

        let attach = || self.0.iter().try_for_each(|(tree, target)| mount_namespace::attach(tree, target));
        let attached = mount_namespace::of(pid).and_then(|namespace| mount_namespace::inside(&namespace, attach));
        attached.map_err(Failure::doing(FailureKind::Mount, "attach a bind mount with shared propagation"))
    }
}

/// Copies the `/dev/shm` of another container. The host's is an ordinary bind mount.
fn copy_shm(ipc: Namespace) -> io::Result<Option<OwnedFd>> {
    let Namespace::Of(pid) = ipc else { return Ok(None) };
    mount_namespace::inside(&mount_namespace::of(pid)?, || mount_namespace::copy_mount(SHM)).map(Some)
}

/// Returns a detached copy of the mounts at `source`. The copy of a shared mount is a peer of the original.
fn copy_tree(source: &Path) -> io::Result<OwnedFd> {
    let directory = open(source, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())?;
    let about = fs::read_to_string(format!("/proc/self/fdinfo/{}", directory.as_raw_fd()))?;
    let id = about.lines().find_map(|line| line.strip_prefix("mnt_id:")).unwrap_or_default();
    if !is_shared(&String::from_utf8_lossy(&fs::read("/proc/self/mountinfo")?), id.trim()) {
        return Err(io::Error::other("it is not on a shared mount; run `mount --make-rshared /` on this node"));
    }

    mount_namespace::copy_tree(source)
}

/// Returns `true` if the mount with this id belongs to a peer group. See proc_pid_mountinfo(5).
fn is_shared(mountinfo: &str, id: &str) -> bool {
    let line = mountinfo.lines().find(|line| line.split(' ').next() == Some(id)).unwrap_or_default();
    line.split(' ').skip(6).take_while(|field| *field != "-").any(|field| field.starts_with("shared:"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_peer_groups_are_shared() {
        let mounts = "2 1 8:1 / / rw master:3 shared:1 - ext4 /dev/a rw\n21 2 0:5 / /b rw master:1 - tmpfs shared:1 rw";
        assert_eq!(["2", "21", "3"].map(|id| is_shared(mounts, id)), [true, false, false]);
    }
}
