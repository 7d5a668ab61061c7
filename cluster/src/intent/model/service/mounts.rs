//! Decides what a mount is. Every rule about data starts from [`ContainerOptions::classify`].
//!
//! | A mount is | Classes | The task | If its node is lost |
//! |---|---|---|---|
//! | Not data | `NotData`, an unchanged `Anonymous` | Moves freely | Is replaced at once |
//! | An object of the host | `HostObject`, `HostFiles` | Is not rebalanced | Is replaced where the object exists |
//! | Local data | `Volume`, a changed `Anonymous`, `HostPath` | Stays with its data | Waits |
//! | Shared data | `Share`, `HostPath` on a network file system | Stops before it moves | Is replaced later |
//!
//! Only a node can tell whether an anonymous volume has changed, and which file system has a host path. It records
//! that in a [claim](crate::intent::model::claims). See `docs/internals/placement.md#volumes`.

use alloc::string::String;

use super::container::{ContainerOptions, Mount, MountSource, VolumeName, VolumeOptions};

/// The directories whose contents no application expects to find again, on a host and in a container.
const SCRATCH_DIRECTORIES: [&str; 9] =
    ["/dev", "/proc", "/run", "/sys", "/tmp", "/var/cache", "/var/log", "/var/run", "/var/tmp"];

/// The paths that describe a host's own set-up. Every host has them, and a task that uses them works on any host.
const STANDARD_PATHS: [&str; 12] = [
    "/etc/group",
    "/etc/hostname",
    "/etc/hosts",
    "/etc/localtime",
    "/etc/machine-id",
    "/etc/os-release",
    "/etc/passwd",
    "/etc/resolv.conf",
    "/etc/ssl/certs",
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/timezone",
    "/usr/share/zoneinfo",
];

/// What a mount is, as far as its spec shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MountClass<'a> {
    /// Nothing that a later task needs, or that another host may lack.
    NotData,
    /// Something that another host may lack, such as a socket, a device, a log directory or a read-only share.
    HostObject,
    /// A host path that the task only reads. It is data if another service writes there.
    HostFiles(&'a str),
    /// A host path or a block device to which the task can write.
    HostPath(&'a str),
    /// A named volume that is stored on one node. The name may stand for a template.
    Volume(&'a VolumeName),
    /// An anonymous volume, which belongs to the task's slot.
    Anonymous,
    /// A writable volume that other nodes can also mount. This includes the volumes of all plugins, because intent
    /// does not record their scope.
    Share(&'a VolumeName),
}

impl ContainerOptions {
    /// Returns the class of one of this container's mounts.
    pub fn classify<'a>(&'a self, mount: &'a Mount) -> MountClass<'a> {
        match &mount.source {
            MountSource::Tmpfs { .. } => MountClass::NotData,
            MountSource::Volume { name: None, .. } if mount.keeps_writes() => MountClass::Anonymous,
            MountSource::Volume { name: None, .. } => MountClass::NotData,
            MountSource::Volume { name: Some(name), .. } => self.classify_volume(mount, name),
            MountSource::Bind(path) | MountSource::BindSlave(path) => classify_path(mount, path),
        }
    }

    /// Returns each mount with its class.
    pub fn classified(&self) -> impl Iterator<Item = (&Mount, MountClass<'_>)> {
        self.mounts.iter().map(|mount| (mount, self.classify(mount)))
    }

    /// Returns a mount of a normalised host path that is data, or that may be the data of another service.
    pub(crate) fn host_path(&self, path: &str) -> Option<&Mount> {
        self.mounts.iter().find(|mount| match self.classify(mount) {
            MountClass::HostPath(mounted) | MountClass::HostFiles(mounted) => normalised(mounted) == path,
            _ => false,
        })
    }

    fn classify_volume<'a>(&'a self, mount: &'a Mount, name: &'a VolumeName) -> MountClass<'a> {
        let options = self.volume_options.get(name);
        if options.is_none() && self.driver_of(name).is_none() {
            return MountClass::Volume(name);
        }

        let of_device = options.map(|options| classify_device(mount, options));
        match of_device {
            Some(class @ (MountClass::HostPath(_) | MountClass::HostFiles(_))) => class,
            _ if mount.read_only => MountClass::HostObject,
            _ => MountClass::Share(name),
        }
    }
}

impl Mount {
    /// Returns `true` if a task can write to this mount, and may expect to find the files again.
    pub fn keeps_writes(&self) -> bool {
        !self.read_only && !is_scratch(&self.target)
    }
}

fn classify_device<'a>(mount: &Mount, options: &'a VolumeOptions) -> MountClass<'a> {
    let device = options.device.as_str();
    let is_bind = matches!(options.kind.as_str(), "" | "none" | "bind");

    // Shares on a server have devices such as `:/export` and `//server/share`.
    if !device.starts_with('/') || device.starts_with("//") {
        MountClass::HostObject
    } else if is_within(device, "/dev") && !is_bind && mount.keeps_writes() {
        MountClass::HostPath(device)
    } else {
        classify_path(mount, device)
    }
}

fn classify_path<'a>(mount: &Mount, path: &'a str) -> MountClass<'a> {
    let is_standard = STANDARD_PATHS.contains(&path.trim_end_matches('/')) || is_within(path, "/usr/share/zoneinfo");
    let is_system = components(path).next().is_none() || is_within(path, "/var/lib/docker");

    if is_standard {
        MountClass::NotData
    } else if is_system || path.ends_with(".sock") || is_scratch(path) || is_scratch(&mount.target) {
        MountClass::HostObject
    } else if mount.read_only {
        MountClass::HostFiles(path)
    } else {
        MountClass::HostPath(path)
    }
}

fn is_scratch(path: &str) -> bool {
    SCRATCH_DIRECTORIES.iter().any(|directory| is_within(path, directory))
}

pub(crate) fn components(path: &str) -> impl Iterator<Item = &str> {
    path.split('/').filter(|component| !matches!(*component, "" | "."))
}

/// Returns `true` if a path is `directory` or is below it.
pub(crate) fn is_within(path: &str, directory: &str) -> bool {
    let mut rest = components(path);
    components(directory).all(|component| rest.next() == Some(component))
}

/// Returns a path without repeated and trailing slashes.
pub(crate) fn normalised(path: &str) -> String {
    components(path).flat_map(|component| ["/", component]).collect()
}

/// Returns `true` if a template may give each task another text.
pub(crate) fn has_template(text: &str) -> bool {
    text.contains("{{")
}

#[cfg(test)]
mod tests {
    use alloc::collections::BTreeMap;

    use super::MountClass::{Anonymous, HostFiles, HostObject, HostPath, NotData, Share, Volume};
    use super::*;

    fn mount(source: MountSource, target: &str, read_only: bool) -> Mount {
        Mount { target: target.into(), read_only, source }
    }

    #[test]
    fn bind_mount_is_data_unless_it_is_known_to_be_none() {
        let container = ContainerOptions::default();
        for (path, target, read_only, expected) in [
            ("/srv/db", "/data", false, HostPath("/srv/db")),
            ("/running", "/data", false, HostPath("/running")),
            ("/etc/letsencrypt", "/etc/letsencrypt", false, HostPath("/etc/letsencrypt")),
            ("/srv/db", "/data", true, HostFiles("/srv/db")),
            ("/srv/logs", "/var/log/nginx", false, HostObject),
            ("/tmp/work", "/data", false, HostObject),
            ("/", "/host", false, HostObject),
            ("/var/lib/docker/containers", "/containers", true, HostObject),
            ("/srv/agent.sock", "/agent", false, HostObject),
            ("/dev/dri", "/gpu", false, HostObject),
            ("/etc/localtime", "/zone", false, NotData),
            ("/usr/share/zoneinfo/Europe/Paris", "/etc/localtime", true, NotData),
        ] {
            for source in [MountSource::Bind(path.into()), MountSource::BindSlave(path.into())] {
                assert_eq!(container.classify(&mount(source, target, read_only)), expected, "{path}:{target}");
            }
        }
    }

    #[test]
    fn anonymous_volume_is_data_unless_its_target_is_scratch() {
        let container = ContainerOptions::default();
        let anonymous = MountSource::Volume { name: None, no_copy: false, labels: BTreeMap::new() };
        for (target, read_only, expected) in
            [("/data", false, Anonymous), ("/data", true, NotData), ("/tmp", false, NotData)]
        {
            assert_eq!(container.classify(&mount(anonymous.clone(), target, read_only)), expected, "{target}");
        }
    }

    #[test]
    fn named_volume_is_classified_by_its_device() {
        let name = VolumeName::new("data").unwrap();
        let mount = Mount::volume(name.clone());
        assert_eq!(ContainerOptions::default().classify(&mount), Volume(&name));

        for (kind, device, expected) in [
            ("nfs", ":/films", Share(&name)),
            ("cifs", "//nas/films", Share(&name)),
            ("none", "/srv/db", HostPath("/srv/db")),
            ("ext4", "/dev/sdb1", HostPath("/dev/sdb1")),
        ] {
            let options = VolumeOptions { kind: kind.into(), device: device.into(), ..VolumeOptions::default() };
            let container = ContainerOptions { volume_options: [(name.clone(), options)].into(), ..Default::default() };
            assert_eq!(container.classify(&mount), expected, "{device}");
        }
    }
}
