//! Generates a container's `/etc/hostname`, `/etc/hosts` and `/etc/resolv.conf`.
//!
//! As in Docker, they are bind mounts of files in a directory `containers/ID`. Containers that share a network share
//! the files, and programs find their container's ID in `/proc/self/mountinfo`.

use std::fs;
use std::io;
use std::os::unix::fs::{chown, symlink};
use std::path::{Path, PathBuf};

use nix::unistd::symlinkat;

use super::rootfs::Root;
use super::{ContainerSpec, Mount, MountSource, oci};

const FILES: [&str; 3] = ["resolv.conf", "hostname", "hosts"];
const LONG_ID_CHARS: usize = 64;
const STANDARD_HOSTS: &str = "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\nfe00::0\tip6-localnet\n\
                              ff00::0\tip6-mcastprefix\nff02::1\tip6-allnodes\nff02::2\tip6-allrouters";

/// Returns the ID that a container finds in its mounts. A shorter ID is encoded as Docker's 64 hexadecimal digits.
#[must_use]
pub fn long_id(id: &str) -> String {
    if id.len() == LONG_ID_CHARS {
        return id.to_owned();
    }
    let bytes: Vec<u8> = id.bytes().cycle().take(LONG_ID_CHARS / 2).collect();
    data_encoding::HEXLOWER.encode(&bytes)
}

/// Returns the directory of the files, relative to the bundle.
pub(super) fn directory(id: &str) -> PathBuf {
    if id.len() == LONG_ID_CHARS { PathBuf::new() } else { Path::new("containers").join(long_id(id)) }
}

/// Writes the files to the bundle. Copies in the root file system serve as mount points.
pub(super) fn write(root: &Root, spec: &ContainerSpec) -> io::Result<()> {
    let directory = directory(&spec.id);
    fs::create_dir_all(&directory)?;
    root.create_dir("/etc")?;

    let contents = [spec.resolv_conf.clone(), format!("{}\n", oci::hostname(spec)), hosts(spec)];
    for (name, text) in FILES.into_iter().zip(contents) {
        root.replace_file("/etc", name, &text)?;

        let path = directory.join(name);
        // A container that an earlier release has started has no files to share.
        if let Some(shared) = spec.shared_etc.as_ref().and_then(|other| other.join(name).canonicalize().ok()) {
            symlink(shared, path)?;
        } else {
            fs::write(&path, text)?;
            chown(&path, Some(root.owner), Some(root.owner))?;
        }
    }

    // Programs look for this file to find out that they run in a container.
    let _ = root.create_mount_point("/.dockerenv", false);
    if let Some(etc) = root.directory("/etc") {
        // The image or an earlier run may have created the link.
        let _ = symlinkat("/proc/mounts", etc, "mtab");
    }
    Ok(())
}

/// Appends the spec's entries to the host's file, or else to the standard entries.
fn hosts(spec: &ContainerSpec) -> String {
    let of_host = if spec.host_network { fs::read_to_string("/etc/hosts").ok() } else { None };
    let mut text = format!("{}\n", of_host.as_deref().unwrap_or(STANDARD_HOSTS).trim_end());
    for (address, name) in &spec.hosts {
        text.push_str(&format!("{address}\t{name}\n"));
    }
    text
}

/// Adds the mounts of the files after all others, so that a volume at `/etc` does not hide them.
pub(super) fn add_mounts(spec: &mut ContainerSpec) -> io::Result<()> {
    for name in FILES {
        let target = format!("/etc/{name}");
        if mount_at(spec, &target).is_none() && has_mount_point(spec, name) {
            let source = MountSource::Bind(directory(&spec.id).join(name).canonicalize()?);
            spec.mounts.push(Mount { target, readonly: spec.readonly_rootfs, source });
        }
    }
    Ok(())
}

fn mount_at<'a>(spec: &'a ContainerSpec, target: &str) -> Option<&'a Mount> {
    spec.mounts.iter().rfind(|mount| Path::new(&mount.target) == Path::new(target))
}

/// Returns `false` if a mount at `/etc` has no such regular file, and the file cannot be created there.
fn has_mount_point(spec: &ContainerSpec, name: &str) -> bool {
    let Some(mount) = mount_at(spec, "/etc") else { return true };
    let is_writable = !mount.readonly && spec.user_namespace.is_none();

    match &mount.source {
        MountSource::Bind(path) | MountSource::BindSlave(path) | MountSource::Volume { directory: path, .. } => {
            path.join(name).symlink_metadata().map_or(is_writable, |found| found.is_file())
        }
        MountSource::Tmpfs { .. } => is_writable,
    }
}
