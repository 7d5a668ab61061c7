//! Finds the host devices that a container requests, and keeps the container away from all other devices.

use std::fs;
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use caps::Capability;

use super::super::capabilities::{self, Selector};
use super::super::cgroup::Cgroup;
use super::super::oci::FoundDevice;
use super::super::protocol::Failure;
use super::super::{ContainerSpec, Device, FailureKind, MountSource, device_filter, device_rule};

/// The maximum number of paths that are searched for devices in one bind mount.
const BOUND_PATHS_MAX: usize = 256;

/// The maximum number of paths that are searched for devices in a directory such as `/dev`.
const LISTED_PATHS_MAX: usize = 16_384;

/// Paths in the host's `/dev` that a container has its own version of.
const PRIVATE_PATHS: [&str; 5] = ["/dev/console", "/dev/mqueue", "/dev/ptmx", "/dev/pts", "/dev/shm"];

/// Returns the device nodes to create in a container. A directory below `/dev` stands for all devices in it.
pub(super) fn find_all(spec: &ContainerSpec) -> Result<Vec<FoundDevice>, Failure> {
    let mut found = Vec::new();
    for device in &spec.devices {
        let below = if device.host.starts_with("/dev") { list(device) } else { Vec::new() };
        if below.is_empty() {
            found.push(find(device)?);
        }
        found.extend(below);
    }

    if spec.privileged {
        let mut of_host = list(&Device { host: "/dev".into(), target: "/dev".to_owned(), access: "rwm".to_owned() });
        of_host.retain(|device| !found.iter().any(|requested| requested.target == device.target));
        of_host.retain(|device| !spec.mounts.iter().any(|mount| Path::new(&device.target).starts_with(&mount.target)));
        found.extend(of_host);
    }
    Ok(found)
}

/// Returns the devices below a directory, without following links.
fn list(directory: &Device) -> Vec<FoundDevice> {
    let mut pending = vec![directory.clone()];
    let mut found = Vec::new();
    let mut paths_left = LISTED_PATHS_MAX;

    while let Some(parent) = pending.pop() {
        for entry in fs::read_dir(&parent.host).into_iter().flatten().flatten().take(paths_left) {
            paths_left -= 1;
            let target = Path::new(&parent.target).join(entry.file_name()).display().to_string();
            let device = Device { host: entry.path(), target, access: parent.access.clone() };

            match entry.file_type() {
                _ if PRIVATE_PATHS.contains(&device.target.as_str()) => {}
                Ok(kind) if kind.is_dir() => pending.push(device),
                Ok(kind) if !kind.is_symlink() => found.extend(find(&device).ok()),
                _ => {}
            }
        }
    }
    found
}

fn find(device: &Device) -> Result<FoundDevice, Failure> {
    let name = device.host.display();
    let refused = |reason: &str| Failure::new(FailureKind::Mount, format!("the device {name} {reason}"));
    let metadata = fs::metadata(&device.host).map_err(|error| refused(&format!("cannot be found: {error}")))?;
    let kind = match metadata.file_type() {
        kind if kind.is_char_device() => "c",
        kind if kind.is_block_device() => "b",
        _ => return Err(refused("is neither a character nor a block device")),
    };

    let major = libc::major(metadata.rdev());
    let minor = libc::minor(metadata.rdev());
    Ok(FoundDevice {
        target: device.target.clone(),
        access: device.access.clone(),
        kind,
        major: u64::from(major),
        minor: u64::from(minor),
        mode: metadata.mode(),
        uid: metadata.uid(),
        gid: metadata.gid(),
    })
}

/// Restricts the cgroup to `devices`, unless the OCI runtime does so. Returns `true` if access will be restricted.
///
/// On a host that cannot restrict access, `ALL` loses `CAP_MKNOD`, and options that depend on a restriction fail.
pub(super) fn restrict(spec: &mut ContainerSpec, devices: &[FoundDevice], cgroup: &Cgroup) -> Result<bool, Failure> {
    if spec.privileged {
        return Ok(false);
    }

    let restricted = match cgroup.any_group().filter(|_| !cgroup.has_v1()) {
        Some(group) => {
            let bound = bound_devices(spec);
            let mut rules = device_rule::of(spec);
            rules.extend(devices.iter().chain(&bound).map(FoundDevice::rule));
            device_filter::attach(&group, &rules)
        }
        None if cgroup.group_with("devices").is_some() => Ok(()),
        None => Err(io::Error::other("its cgroups have no devices controller")),
    };
    let Err(error) = restricted else { return Ok(true) };

    let refused =
        |advice: &str| Failure::host(format!("this node cannot restrict access to devices ({error}): {advice}"));
    let is_mknod = |name: &String| capabilities::parse(name) == Some(Selector::One(Capability::CAP_MKNOD));
    if spec.privileges.cap_add.iter().any(is_mknod) && !spec.privileges.cap_drop.iter().any(is_mknod) {
        return Err(refused("CAP_MKNOD would expose the host's disks, so drop this capability"));
    }
    if let Some(device) = devices.iter().find(|device| !device.access.contains('r') || !device.access.contains('w')) {
        return Err(refused(&format!("use the access rw for {}, or run the task on another node", device.target)));
    }

    spec.privileges.cap_drop.push("MKNOD".to_owned());
    Ok(false)
}

/// Returns the devices in bind mounts of paths below `/dev`.
///
/// Earlier releases did not restrict devices on cgroup v2, so services may use such a mount instead of `--device`.
fn bound_devices(spec: &ContainerSpec) -> Vec<FoundDevice> {
    let mut found = Vec::new();
    for mount in &spec.mounts {
        let (MountSource::Bind(source) | MountSource::BindSlave(source)) = &mount.source else { continue };
        if !source.parent().is_some_and(|parent| parent.starts_with("/dev")) || source.starts_with("/dev/shm") {
            continue;
        }

        let access = if mount.readonly { "r" } else { "rw" };
        let mut pending: Vec<PathBuf> = vec![source.clone()];
        for _ in 0..BOUND_PATHS_MAX {
            let Some(host) = pending.pop() else { break };
            let entries = fs::read_dir(&host).into_iter().flatten().flatten().take(BOUND_PATHS_MAX);
            let entries = entries.filter(|entry| entry.file_type().is_ok_and(|kind| !kind.is_symlink()));
            pending.extend(entries.map(|entry| entry.path()));
            found.extend(find(&Device { host, target: mount.target.clone(), access: access.to_owned() }).ok());
        }
    }
    found
}
