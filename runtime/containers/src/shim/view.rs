//! Mounts the files of a container that is not running.
//!
//! `shim <directory> view` reads a spec from the socket on its standard input, mounts the layers and volumes in a new
//! mount namespace, sends descriptors of them, and exits. A tmpfs on `directory` takes the place of the bundle. The
//! kernel removes everything when the daemon closes the descriptors.

use std::env;
use std::fs::File;
use std::io::{self, BufReader};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::Path;

use nix::mount::{MsFlags, mount};
use nix::sys::stat::{Mode, umask};

use super::create::{create_user_namespace, map_mounts, open_root, prepare_mount};
use super::{enter_private_namespace, share, subpath};
use crate::protocol::Failure;
use crate::rootfs::{self, Root};
use crate::{ContainerSpec, FailureKind, MountSource, bundle, classic_mounts, console, mount_namespace, oci};

/// Sends the namespace, the root directory, and the root directory without the volumes.
pub(super) fn send(directory: &Path) -> io::Result<()> {
    let daemon = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let spec: ContainerSpec = serde_json::from_reader(BufReader::new(&daemon))?;
    let failed = |failure: Failure| io::Error::other(failure.message);

    umask(Mode::from_bits_truncate(0o022));
    enter_private_namespace().map_err(failed)?;
    mount(Some("tmpfs"), directory, Some("tmpfs"), MsFlags::empty(), Some("mode=700,size=4m"))?;
    env::set_current_dir(directory)?;

    let root = mount_files(spec).map_err(failed)?;
    let layers = mount_namespace::copy_mount(bundle::ROOTFS)?;
    let namespace = File::open("/proc/self/ns/mnt")?;
    console::send(&daemon, b"\n", &[namespace.as_fd(), root.descriptor(), layers.as_fd()])
}

fn mount_files(mut spec: ContainerSpec) -> Result<Root, Failure> {
    // Nothing calls fsync through this mount, and releasing it must not sync the whole disk.
    spec.is_disposable = true;
    spec.mounts.retain(|mount| !matches!(mount.source, MountSource::Tmpfs { .. }));
    spec.sort_mounts();
    share::mount_all(&mut spec)?;
    subpath::mount_all(&mut spec)?;

    let namespace = create_user_namespace(&spec)?;
    rootfs::mount_layers(&spec, namespace.as_ref())?;
    let root = open_root(&spec)?;
    for directory in ["/etc", &spec.cwd] {
        // Clients expect these directories before the first start, which reports any error.
        let _ = root.create_dir(directory);
    }

    // New volumes are filled now, because a copied file would prevent it later.
    for mount in &spec.mounts {
        prepare_mount(&root, &mount.target, &mount.source)?;
    }
    if let Some(namespace) = &namespace {
        map_mounts(&mut spec, namespace)?;
    }
    for mount in &spec.mounts {
        classic_mounts::create(oci::requested_mount(&spec, mount), &root)?;
    }

    if spec.readonly_rootfs {
        classic_mounts::add_flags(Path::new(bundle::ROOTFS), MsFlags::MS_RDONLY)
            .map_err(Failure::doing(FailureKind::Rootfs, "make the root file system read-only"))?;
    }
    Ok(root)
}
