//! The container options of a task, such as mounts, DNS settings and capabilities.
//!
//! [`ContainerOptions::check`] validates counts, paths and strings, both in specs from operators and in specs from
//! peers. Only the runtime knows whether a capability, sysctl or ulimit exists, so the API checks those names.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::fmt;
use core::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::SpecError;
use super::driver::{Propagation, VolumeDriver};
use super::file::{self, FileMount};
use super::runtime::{AppArmor, LogDriver};
use super::volume_template::VolumeTemplate;
use crate::id::ObjectId;
use crate::intent::model::contents::Pin;
use crate::limits::{CONTAINER_OPTIONS_MAX, VALUE_BYTES_MAX, VOLUME_NAME_BYTES_MAX};

/// The options of a task's container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerOptions {
    /// Supplementary groups of the container's user. Each is a group name from the image or a numeric id.
    pub groups: Vec<String>,
    /// Whether a small init process reaps orphans and forwards signals.
    pub init: bool,
    pub tty: bool,
    pub open_stdin: bool,
    /// The mounts, in the order in which the user listed them.
    pub mounts: Vec<Mount>,
    /// The secrets and configs that are mounted as files.
    pub files: Vec<FileMount>,
    /// Additional lines for `/etc/hosts`.
    pub hosts: Vec<ExtraHost>,
    pub dns: Dns,
    /// Capabilities added to the default set, in the runtime's spelling.
    pub capabilities_added: Vec<String>,
    pub capabilities_dropped: Vec<String>,
    pub ulimits: Vec<Ulimit>,
    /// Kernel parameters for the container's own namespaces.
    pub sysctls: BTreeMap<String, String>,
    /// Whether setuid programs may gain privileges. Unlike in Docker, this is off by default.
    pub new_privileges: bool,
    /// Whether the seccomp filter is disabled.
    pub unfiltered: bool,
    /// The log rotation limits, or `None` for the runtime's defaults.
    pub log: Option<Log>,
    /// Whether the container uses the network namespace of its node.
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub host_network: bool,
    /// The generic resources that each task reserves. They are part of the revision, because they set its environment.
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub generic_resources: super::generic::Reservations,
    /// The options of named volumes that are mounted from elsewhere, such as NFS, as for Docker's `local` driver. Any
    /// node can mount such a volume, so it does not tie the service to a node.
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub volume_options: BTreeMap<VolumeName, VolumeOptions>,
    /// The templates of volume names, such as `data-{{.Task.Slot}}`, by the name that stands for each in `mounts`.
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub volume_templates: BTreeMap<VolumeName, VolumeTemplate>,
    /// The drivers of the volumes that plugins provide, by mount target.
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub volume_drivers: BTreeMap<String, VolumeDriver>,
    /// The propagation modes of bind mounts other than `rprivate` and `rslave`, by mount target.
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub propagation: BTreeMap<String, Propagation>,
    /// The paths inside volumes that are mounted instead of the whole volume, by mount target.
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub subpaths: BTreeMap<String, String>,
    /// Makes the OOM killer prefer (up to 1000) or avoid (down to -1000) the container's processes.
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub oom_score_adj: i64,
    /// A seccomp profile in Docker's JSON format, which replaces the default filter.
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub seccomp_profile: Option<String>,
    /// The AppArmor confinement. With `None`, the container gets no profile.
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub apparmor: Option<AppArmor>,
    /// The log driver, or `None` for `json-file` without further options.
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub log_driver: Option<LogDriver>,
    /// The secrets and configs in `files` that are Go templates.
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub templated_files: BTreeSet<ObjectId>,
    /// The versions of the secrets and configs in `files`, in order of id. The core sets them when it writes a spec.
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub pins: Vec<Pin>,
    /// The architecture of the image, if it is known to run on only one. Clients do not see this field.
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub architecture: Option<String>,
    /// The user ID and group ID of each tmpfs that does not belong to root, by mount target.
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub tmpfs_owners: BTreeMap<String, (u32, u32)>,
}

/// The arguments of `mount -t TYPE -o OPTIONS DEVICE` for a volume that is mounted from elsewhere.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeOptions {
    /// The file system type, such as `nfs`. Empty or `none` for a bind mount.
    pub kind: String,
    /// The source, such as `:/export`.
    pub device: String,
    /// Comma-separated mount options, such as `addr=10.0.0.9,rw`.
    pub options: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount {
    /// The absolute path inside the container.
    pub target: String,
    pub read_only: bool,
    pub source: MountSource,
}

impl Mount {
    /// Creates a mount of a named volume at `/<name>`.
    pub fn volume(name: VolumeName) -> Self {
        let target = alloc::format!("/{name}");
        Self {
            target,
            read_only: false,
            source: MountSource::Volume { name: Some(name), no_copy: false, labels: BTreeMap::new() },
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MountSource {
    /// The absolute path of a file or directory on the task's node. The path must exist.
    Bind(String),
    Volume {
        /// `None` means an [anonymous](super::anonymous) volume.
        name: Option<VolumeName>,
        /// Whether a new volume stays empty instead of being filled from the image.
        no_copy: bool,
        /// The labels that the volume gets when it is created.
        labels: BTreeMap<String, String>,
    },
    /// A file system in memory. A tmpfs at `/dev/shm` replaces the container's default `/dev/shm`.
    Tmpfs {
        bytes_max: Option<u64>,
        /// The file mode of the root directory.
        mode: Option<u32>,
    },
    /// Like [`Self::Bind`], but later mounts and unmounts on the node propagate into the container.
    BindSlave(String),
}

/// The name of a volume. As in Docker, it consists of letters, digits, `_`, `.` and `-`, and starts with a letter or
/// digit. It has 2 to [`VOLUME_NAME_BYTES_MAX`] bytes. The name is used as a directory name and is case-sensitive.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct VolumeName(String);

/// The text is not a valid volume name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "\"{text}\" is not a valid name for a volume: use 2 to {VOLUME_NAME_BYTES_MAX} letters, digits, \"_\", \".\" and \
     \"-\", and start with a letter or digit; to mount a host path, use type=bind"
)]
pub struct VolumeNameError {
    text: String,
}

/// One line of `/etc/hosts`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExtraHost {
    pub address: IpAddr,
    /// At least one host name.
    pub names: Vec<String>,
}

/// The DNS settings of a container. The node always resolves names within the cluster itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dns {
    /// The servers for names outside the cluster. If this is empty, the node's own resolvers are used.
    pub nameservers: Vec<IpAddr>,
    /// Search domains, which are tried after the cluster's own domain.
    pub search: Vec<String>,
    /// Options for `/etc/resolv.conf`, which replace the default options.
    pub options: Vec<String>,
}

/// A per-process resource limit. -1 means unlimited.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ulimit {
    /// As in Docker: `nofile`, `nproc`, `core`, …
    pub name: String,
    pub soft: i64,
    pub hard: i64,
}

/// Log rotation limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Log {
    /// The size limit of one file, from 4 KiB to 1 GiB.
    pub file_bytes_max: Option<u64>,
    /// The number of files to keep, from 1 to 100.
    pub files_max: Option<u32>,
}

/// The log file sizes that the runtime supports, in bytes.
const LOG_FILE_BYTES: core::ops::RangeInclusive<u64> = 4 * 1024..=1 << 30;
/// The numbers of log files that the runtime supports.
const LOG_FILES: core::ops::RangeInclusive<u32> = 1..=100;

impl VolumeName {
    pub fn new(text: &str) -> Result<Self, VolumeNameError> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
        let is_valid = (2..=VOLUME_NAME_BYTES_MAX).contains(&text.len())
            && text.as_bytes().first().is_some_and(u8::is_ascii_alphanumeric)
            && text.bytes().all(is_allowed);
        if !is_valid {
            return Err(VolumeNameError { text: text.chars().take(2 * VOLUME_NAME_BYTES_MAX).collect() });
        }

        Ok(Self(text.to_string()))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for VolumeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl TryFrom<String> for VolumeName {
    type Error = VolumeNameError;

    fn try_from(text: String) -> Result<Self, VolumeNameError> {
        Self::new(&text)
    }
}

impl From<VolumeName> for String {
    fn from(name: VolumeName) -> Self {
        name.0
    }
}

impl ContainerOptions {
    /// Validates counts and paths, and rejects strings that could inject lines into files such as `/etc/hosts`.
    pub(super) fn check(&self) -> Result<(), SpecError> {
        let counts = [
            ("groups", self.groups.len()),
            ("mounts", self.mounts.len()),
            ("hosts", self.hosts.len()),
            ("host names", self.hosts.iter().map(|host| host.names.len()).max().unwrap_or_default()),
            ("nameservers", self.dns.nameservers.len()),
            ("search domains", self.dns.search.len()),
            ("DNS options", self.dns.options.len()),
            ("added capabilities", self.capabilities_added.len()),
            ("dropped capabilities", self.capabilities_dropped.len()),
            ("ulimits", self.ulimits.len()),
            ("sysctls", self.sysctls.len()),
        ];
        if let Some(&(what, count)) = counts.iter().find(|(_, count)| *count > CONTAINER_OPTIONS_MAX) {
            let reason = format!("too many ({count}); a service may have at most {CONTAINER_OPTIONS_MAX}");
            return Err(SpecError::Option { what, reason });
        }

        self.check_mounts()?;
        self.check_volume_options()?;
        self.check_drivers()?;
        self.check_runtime_options()?;
        file::check(&self.files)?;
        self.check_names()?;

        if let Some(ulimit) = self.ulimits.iter().find(|ulimit| !ulimit.is_ordered()) {
            let reason = format!(
                "{}: limits must be -1 or more, and the soft limit must not exceed the hard limit",
                ulimit.name
            );
            return Err(SpecError::Option { what: "ulimit", reason });
        }

        let log = self.log.unwrap_or_default();
        let size_fits = log.file_bytes_max.is_none_or(|bytes| LOG_FILE_BYTES.contains(&bytes));
        if !size_fits || log.files_max.is_some_and(|files| !LOG_FILES.contains(&files)) {
            let reason = "max-size must be between 4 KiB and 1 GiB, and max-file between 1 and 100".to_string();
            return Err(SpecError::Option { what: "log options", reason });
        }

        Ok(())
    }

    fn check_mounts(&self) -> Result<(), SpecError> {
        let mut targets = BTreeSet::new();
        for mount in &self.mounts {
            let target = mount.target.trim_end_matches('/');
            let bad = |reason: &str| {
                let reason = format!("{}: {reason}", mount.target.chars().take(256).collect::<String>());
                Err(SpecError::Option { what: "mount", reason })
            };

            if !is_path(&mount.target) || target.is_empty() {
                return bad("the target must be an absolute path other than /");
            }
            if !targets.insert(target) {
                return bad("two mounts have the same target");
            }
            match &mount.source {
                MountSource::Bind(source) | MountSource::BindSlave(source) if !is_path(source) => {
                    return bad("the source of a bind mount must be an absolute path");
                }
                MountSource::Tmpfs { bytes_max: Some(0), .. } => return bad("the size of a tmpfs must not be 0"),
                MountSource::Tmpfs { mode: Some(mode), .. } if *mode > 0o7777 => {
                    return bad("the mode must be at most 7777");
                }
                MountSource::Bind(_)
                | MountSource::BindSlave(_)
                | MountSource::Volume { .. }
                | MountSource::Tmpfs { .. } => {}
            }
        }

        Ok(())
    }

    fn check_names(&self) -> Result<(), SpecError> {
        let is_word = |text: &String| !text.is_empty() && !text.contains(|c: char| c.is_whitespace() || c.is_control());
        let texts: [(&'static str, &[String]); 3] =
            [("group", &self.groups), ("search domain", &self.dns.search), ("DNS option", &self.dns.options)];
        let hosts = self.hosts.iter().map(|host| ("host name", &host.names[..]));

        for (what, list) in texts.into_iter().chain(hosts) {
            if let Some(text) = list.iter().find(|text| !is_word(text)) {
                return Err(SpecError::Option { what, reason: format!("{text:?} is empty or contains whitespace") });
            }
        }

        if self.hosts.iter().any(|host| host.names.is_empty()) {
            return Err(SpecError::Option { what: "host", reason: "the host name is missing".to_string() });
        }
        Ok(())
    }

    /// Returns an upper bound on the size of the options' text, in bytes.
    pub(super) fn weight(&self) -> usize {
        let map = |map: &BTreeMap<String, String>| map.iter().map(|(k, v)| k.len() + v.len() + 16).sum::<usize>();
        let list = |list: &[String]| list.iter().map(|item| item.len() + 8).sum::<usize>();
        let mount = |mount: &Mount| {
            let source = match &mount.source {
                MountSource::Bind(path) | MountSource::BindSlave(path) => path.len(),
                MountSource::Volume { name, labels, .. } => {
                    name.as_ref().map_or(0, |name| name.as_str().len()) + map(labels)
                }
                MountSource::Tmpfs { .. } => 16,
            };
            mount.target.len() + source + 16
        };
        let lists =
            [&self.groups, &self.dns.search, &self.dns.options, &self.capabilities_added, &self.capabilities_dropped];

        lists.into_iter().map(|items| list(items)).sum::<usize>()
            + self.mounts.iter().map(mount).sum::<usize>()
            + file::weight(&self.files)
            + self.hosts.iter().map(|host| list(&host.names) + 24).sum::<usize>()
            + self.dns.nameservers.len() * 24
            + self.ulimits.iter().map(|ulimit| ulimit.name.len() + 32).sum::<usize>()
            + map(&self.sysctls)
            + self.volume_templates.values().map(VolumeTemplate::weight).sum::<usize>()
            + self.drivers_weight()
            + self.runtime_options_weight()
            + self.volume_options.iter().map(|(name, options)| name.as_str().len() + options.weight()).sum::<usize>()
    }

    /// Returns the named volumes that all tasks mount and whose data is stored on a single node. For the volumes that
    /// differ between slots, see [`Self::volumes_of_slot`].
    pub fn volumes(&self) -> impl Iterator<Item = &VolumeName> {
        self.local_volumes().filter(|name| self.varying_template(name).is_none())
    }

    /// Returns the names of the mounted volumes whose data is stored on a single node, including stand-in names.
    pub(super) fn local_volumes(&self) -> impl Iterator<Item = &VolumeName> {
        self.named_volumes().filter(|name| !self.volume_options.contains_key(*name))
    }

    pub(super) fn named_volumes(&self) -> impl Iterator<Item = &VolumeName> {
        self.mounts.iter().filter_map(|mount| match &mount.source {
            MountSource::Volume { name, .. } => name.as_ref(),
            MountSource::Bind(_) | MountSource::BindSlave(_) | MountSource::Tmpfs { .. } => None,
        })
    }

    fn check_volume_options(&self) -> Result<(), SpecError> {
        for (name, options) in &self.volume_options {
            if !self.named_volumes().any(|mounted| mounted == name) {
                return Err(SpecError::Option {
                    what: "volume",
                    reason: format!("{name}: the volume has options but is not mounted"),
                });
            }
            options.check(name)?;
        }
        Ok(())
    }
}

impl VolumeOptions {
    /// Rejects options that cannot be mounted.
    pub fn check(&self, name: &VolumeName) -> Result<(), SpecError> {
        let texts = [&self.kind, &self.device, &self.options];
        let reason = if self.device.is_empty() {
            "its options name no device"
        } else if self.weight() > VALUE_BYTES_MAX / 2 {
            "its options are too long"
        } else if texts.iter().any(|text| text.contains(char::is_control)) {
            "its options contain control characters"
        } else {
            return Ok(());
        };

        Err(SpecError::Option { what: "volume", reason: format!("{name}: {reason}") })
    }

    fn weight(&self) -> usize {
        self.kind.len() + self.device.len() + self.options.len() + 16
    }
}

impl Ulimit {
    fn is_ordered(&self) -> bool {
        let rank = |limit: i64| u64::try_from(limit).unwrap_or(u64::MAX);
        self.soft >= -1 && self.hard >= -1 && rank(self.soft) <= rank(self.hard)
    }
}

/// Returns `true` if the text is an absolute path without `.` or `..` components and without zero bytes.
pub(super) fn is_path(text: &str) -> bool {
    text.starts_with('/') && !text.contains('\0') && !text.split('/').any(|part| matches!(part, "." | ".."))
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;

    fn mount(target: &str, source: MountSource) -> ContainerOptions {
        let mount = Mount { target: target.to_string(), read_only: false, source };
        ContainerOptions { mounts: vec![mount], ..ContainerOptions::default() }
    }

    fn tmpfs() -> MountSource {
        MountSource::Tmpfs { bytes_max: None, mode: None }
    }

    #[test]
    fn volume_names_are_directory_names() {
        for good in ["db", "DB_1", "a.b-c", &"x".repeat(VOLUME_NAME_BYTES_MAX)] {
            assert_eq!(VolumeName::new(good).unwrap().as_str(), good);
        }
        for bad in ["", "a", "..", ".a", "-a", "a/b", "a b", "ä1", &"x".repeat(VOLUME_NAME_BYTES_MAX + 1)] {
            assert!(VolumeName::new(bad).is_err(), "{bad}");
            assert!(VolumeName::try_from(bad.to_string()).is_err());
        }
    }

    #[test]
    fn invalid_mount_paths_are_rejected() {
        for target in ["/", "//", "a", "", "/a/../b", "/./a", "/a\0"] {
            assert!(mount(target, tmpfs()).check().is_err(), "{target:?}");
        }
        assert!(mount("/a/", tmpfs()).check().is_ok());

        for source in ["", "a", "/a/../../etc"] {
            assert!(mount("/a", MountSource::Bind(source.to_string())).check().is_err(), "{source:?}");
        }

        let mut twice = mount("/a/", tmpfs());
        twice.mounts.push(Mount { target: "/a".to_string(), read_only: true, source: tmpfs() });
        assert!(twice.check().unwrap_err().to_string().contains("two mounts"));
    }

    #[test]
    fn line_injection_and_long_lists_are_rejected() {
        let search = |text: &str| {
            let dns = Dns { search: vec![text.to_string()], ..Dns::default() };
            ContainerOptions { dns, ..ContainerOptions::default() }.check()
        };
        assert!(search("example.org").is_ok());
        assert!(search("a\nnameserver 1.1.1.1").is_err() && search("a b").is_err() && search("").is_err());

        let groups = vec!["x".to_string(); CONTAINER_OPTIONS_MAX + 1];
        let error = ContainerOptions { groups, ..ContainerOptions::default() }.check().unwrap_err();
        assert!(error.to_string().contains("too many"), "{error}");
    }

    #[test]
    fn unlimited_is_the_highest_ulimit() {
        let ulimit = |soft, hard| Ulimit { name: "nofile".to_string(), soft, hard }.is_ordered();
        assert!(ulimit(1, 2) && ulimit(2, 2) && ulimit(5, -1) && ulimit(-1, -1));
        assert!(!ulimit(2, 1) && !ulimit(-1, 5) && !ulimit(-2, 5));
    }
}
