//! Defines the container spec, which describes how a container runs.
//!
//! The daemon writes the spec to `spec.json` in the bundle, and the shim applies it. Every field except the ID, the
//! layers and the command has a usable default, so a newer daemon can adopt containers created by an older daemon.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

/// The complete configuration of a container. Only its limits and tuning can change after `create`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerSpec {
    /// The container's name on this node: 1 to 64 characters from `a-z A-Z 0-9 _ . -`, not starting with a dot.
    pub id: String,
    /// Metadata that the daemon reads back after a restart. This crate does not interpret it.
    pub labels: BTreeMap<String, String>,
    /// The absolute paths of 1 to 500 unpacked layers, lowest first. The layers are never modified.
    pub layers: Vec<PathBuf>,
    /// The command and its arguments. The command is looked up in `PATH` unless it contains a slash.
    pub args: Vec<String>,
    /// Variables as `NAME=value`. If a name repeats, the last value wins. `PATH`, `HOME` and `HOSTNAME` have defaults.
    pub env: Vec<String>,
    /// The absolute working directory in the container, which is created if missing. The default is `/`.
    pub cwd: String,
    /// `uid`, `uid:gid`, `name` or `name:group`. Names are looked up in the image. The default is root.
    pub user: String,
    /// Supplementary groups, as numbers or as names from the image.
    pub groups: Vec<String>,
    /// The container's host name. The default is the first 12 characters of the ID.
    pub hostname: String,
    /// Contents of `/etc/resolv.conf`.
    pub resolv_conf: String,
    /// Entries to add to `/etc/hosts` after the `localhost` entries.
    pub hosts: Vec<(IpAddr, String)>,
    /// Whether the container uses the network namespace and the `/etc/hosts` of the host.
    #[serde(with = "named")]
    pub host_network: bool,
    pub readonly_rootfs: bool,
    /// Whether an init process reaps orphans and forwards signals to the command (Docker's `--init`).
    pub init: bool,
    /// Whether the command gets a terminal. All output then goes to `stdout`.
    pub tty: bool,
    /// Whether standard input stays open for [`attach`](super::Runtime::attach). Otherwise it is empty.
    pub stdin: bool,
    /// Mounts. They are created in the order of their targets' depth, and otherwise in this order.
    pub mounts: Vec<Mount>,
    /// The targets of [`MountSource::BindSlave`] mounts through which the container's own mounts also reach the host
    /// (`rshared` propagation).
    #[serde(with = "named")]
    pub shared_mounts: Vec<String>,
    /// The paths inside volumes that are mounted instead of the whole volume, by mount target.
    #[serde(with = "named")]
    pub subpaths: BTreeMap<String, String>,
    /// The size of `/dev/shm` in bytes. The default is 64 MiB, as in Docker.
    pub shm_bytes: Option<u64>,
    /// Host devices that the container may use.
    pub devices: Vec<Device>,
    /// Namespaced kernel parameters, such as `net.core.somaxconn`.
    pub sysctls: BTreeMap<String, String>,
    /// Per-process limits (setrlimit(2)). They are capped at the daemon's own hard limits.
    pub ulimits: Vec<Ulimit>,
    /// The host UID of the container's root user, which starts a range of 65,536 IDs reserved for this container. If
    /// `None`, the container has no user namespace and uses the host's IDs.
    pub user_namespace: Option<u32>,
    pub privileges: Privileges,
    pub limits: Limits,
    /// The value of `/proc/PID/oom_score_adj`, from -1000 to 1000.
    #[serde(with = "named")]
    pub oom_score_adj: i64,
    pub log: LogLimits,
    #[serde(with = "named")]
    pub log_storage: LogStorage,
    /// The parent cgroup relative to the root of the hierarchy, such as `shoal/<node>`. Each daemon on a host needs
    /// its own parent.
    pub cgroup_parent: String,
    /// Stops the container if its daemon is down for too long. If `None`, the container keeps running.
    pub lease: Option<Lease>,
    /// An existing directory of the caller that holds the writable layer and the log. It outlives the container, so
    /// the next container with this directory continues with both. If `None`, they are removed with the container.
    #[serde(with = "named")]
    pub storage: Option<PathBuf>,
    /// Whether the files in `storage` may be damaged by a host crash. Writes are then never synced, which is faster.
    #[serde(with = "named")]
    pub is_disposable: bool,
    #[serde(with = "named")]
    pub namespaces: Namespaces,
    /// Whether the container gets all capabilities, the host's devices and a writable `/sys`, and is not confined.
    #[serde(with = "named")]
    pub privileged: bool,
    /// The NIS domain name.
    #[serde(with = "named")]
    pub domainname: String,
    /// Further devices that the container may use, such as `c 189:* rwm`.
    #[serde(with = "named")]
    pub device_rules: Vec<String>,
    /// Whether the sensitive paths in `/proc` and `/sys` are neither hidden nor read-only.
    #[serde(with = "named")]
    pub unmasked: bool,
    /// Further options of [`MountSource::Tmpfs`] mounts, such as `exec` or `uid=33`, by mount target.
    #[serde(with = "named")]
    pub tmpfs_options: BTreeMap<String, Vec<String>>,
    #[serde(with = "named")]
    pub tuning: Tuning,
    /// Whether `cgroup_parent` belongs to someone else. Otherwise it is removed together with its last container.
    #[serde(with = "named")]
    pub keeps_cgroup_parent: bool,
    /// The [`etc_directory`](super::Runtime::etc_directory) of another container, whose files this container shares.
    #[serde(with = "named")]
    pub shared_etc: Option<PathBuf>,
    /// Whether two of Docker's defaults apply: `CAP_MKNOD` is granted if the host can restrict devices, and a tmpfs
    /// gets the mode of the directory that it covers.
    #[serde(with = "named")]
    pub has_docker_defaults: bool,
    /// Further flags of bind mounts, such as `nosuid`, by mount target.
    #[serde(with = "named")]
    pub bind_flags: BTreeMap<String, Vec<String>>,
    /// Programs that prepare the container, such as a GPU vendor's hooks. They run as root on the host.
    #[serde(with = "named")]
    pub hooks: Vec<Hook>,
    /// The targets of the devices that belong to the container's user, instead of their owner on the host.
    #[serde(with = "named")]
    pub user_devices: Vec<String>,
    /// The attributes of device nodes that differ from the host's nodes, by target.
    #[serde(with = "named")]
    pub device_files: BTreeMap<String, DeviceFile>,
}

/// The mode and the owner of a device node in a container. Missing values are taken from the host's node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceFile {
    pub mode: Option<u32>,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
}

impl ContainerSpec {
    /// Puts the mounts in the order of their creation, so that no mount hides a mount below it.
    pub(super) fn sort_mounts(&mut self) {
        self.mounts.sort_by_key(|mount| Path::new(&mount.target).components().count());
    }

    /// Maps a UID or GID in the container to the corresponding ID on the host.
    pub(super) fn host_id(&self, id: u32) -> u32 {
        self.user_namespace.unwrap_or(0).saturating_add(id)
    }

    /// Returns the path of the writable layer or the log. It is relative to the bundle if the spec has no storage.
    pub(super) fn stored(&self, name: &str) -> PathBuf {
        self.storage.as_ref().map_or_else(|| name.into(), |storage| storage.join(name))
    }

    pub(super) fn network(&self) -> Namespace {
        if self.host_network { Namespace::Host } else { self.namespaces.network }
    }
}

/// The namespaces that a container can share. Its mount namespace is always private.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Namespaces {
    /// [`ContainerSpec::host_network`] overrides this field.
    pub network: Namespace,
    pub pid: Namespace,
    /// A shared IPC namespace includes `/dev/shm` and `/dev/mqueue`.
    pub ipc: Namespace,
    pub uts: Namespace,
    pub cgroup: Namespace,
}

/// The source of one of a container's namespaces.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Namespace {
    #[default]
    Private,
    Host,
    /// The namespace of the process with this host PID.
    Of(i32),
}

/// Resource settings in addition to [`Limits`], in the units of Docker's options. `None` means the default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Tuning {
    /// The relative CPU weight. The default is 1024.
    pub cpu_shares: Option<u64>,
    /// The scheduling period in microseconds.
    pub cpu_period: Option<u64>,
    /// Microseconds of CPU time per period. [`Limits::nano_cpus`] overrides the quota and the period.
    pub cpu_quota: Option<u64>,
    /// The soft memory limit in bytes.
    pub memory_reservation: Option<u64>,
    /// From 0 to 100. Only cgroup v1 has this setting.
    pub swappiness: Option<u64>,
    /// The relative block I/O weight, from 10 to 1000.
    pub blkio_weight: Option<u64>,
    /// The limit on memory plus swap in bytes, or -1 for unlimited swap. The default is twice the memory limit.
    pub memory_swap: Option<i64>,
    /// The CPUs to run on, such as `0-2,5`.
    pub cpuset_cpus: Option<String>,
    /// The memory nodes to allocate from.
    pub cpuset_mems: Option<String>,
    /// Whether processes wait at the memory limit instead of being killed. Only cgroup v1 has this setting.
    pub oom_kill_disable: bool,
    pub throttles: Vec<Throttle>,
}

/// A rate limit for one block device.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Throttle {
    pub kind: ThrottleKind,
    /// The path of the device on the host.
    pub device: PathBuf,
    /// Bytes or operations per second.
    pub rate: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ThrottleKind {
    ReadBps,
    WriteBps,
    ReadIops,
    WriteIops,
}

/// Limits how long a container keeps running without its daemon.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// Absolute path of the file that the daemon touches every second. It should not be on a disk, which can stall.
    pub file: PathBuf,
    /// The container is stopped if the file is not touched for this many milliseconds, including time in suspend.
    pub timeout_ms: u64,
    /// The container's stop signal.
    pub signal: i32,
    /// Milliseconds between the end of the timeout and SIGKILL.
    pub grace_ms: u64,
}

/// Changes to a container's default privileges.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Privileges {
    /// Capabilities to add, such as `NET_ADMIN` or `CAP_NET_ADMIN`. `ALL` adds every capability that the host allows.
    pub cap_add: Vec<String>,
    /// Capabilities to remove, in the same format. `ALL` removes every capability that `cap_add` does not name.
    pub cap_drop: Vec<String>,
    /// Whether setuid programs may gain privileges. Unlike in Docker, this is off by default.
    pub new_privileges: bool,
    /// Whether the container runs without the seccomp filter.
    pub unfiltered: bool,
    /// A seccomp profile in Docker's JSON format, which replaces the default filter.
    #[serde(with = "named")]
    pub seccomp_profile: Option<String>,
    #[serde(with = "named")]
    pub apparmor: AppArmor,
}

/// The AppArmor profile of a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum AppArmor {
    /// No profile is applied.
    #[default]
    Inherited,
    /// This crate's own profile, if the host has AppArmor.
    BuiltIn,
    /// A profile that must be loaded on the host.
    Named(String),
}

/// A mount in a container's root file system.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount {
    /// The absolute path in the container. It is created if missing.
    pub target: String,
    pub readonly: bool,
    pub source: MountSource,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MountSource {
    /// An existing file or directory on the host, including its submounts.
    Bind(PathBuf),
    /// A bind mount that also receives later mounts and unmounts from the host (`rslave` propagation).
    BindSlave(PathBuf),
    /// A directory that the daemon manages. As in Docker, an empty volume is first filled with the image's files at
    /// the target, with their owners and modes, if `copy` is set.
    Volume {
        /// The directory on the host. It must exist.
        directory: PathBuf,
        /// Whether an empty volume is filled from the image.
        copy: bool,
        /// A file system to use instead of `directory`. The shim mounts it using the host's network, and keeps it
        /// mounted for the lifetime of the container.
        #[serde(with = "named", default)]
        from: Option<FileSystem>,
    },
    /// An in-memory file system that is discarded when the container exits.
    Tmpfs {
        /// The size in bytes. The default is half of the host's memory. The container's memory limit also applies.
        bytes_max: Option<u64>,
        /// The mode of the root directory. The default is 1777, or see [`ContainerSpec::has_docker_defaults`].
        mode: Option<u32>,
    },
}

/// Serializes a field only in formats with field names, such as `spec.json`.
///
/// This is for fields added after the first release. Nodes of different releases exchange container specs in a
/// positional binary format, which has no room for new fields.
pub(crate) mod named {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(crate) fn serialize<F: Serialize, S: Serializer>(field: &F, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() { field.serialize(serializer) } else { serializer.serialize_unit() }
    }

    pub(crate) fn deserialize<'de, F, D>(deserializer: D) -> Result<F, D::Error>
    where
        F: Deserialize<'de> + Default,
        D: Deserializer<'de>,
    {
        if deserializer.is_human_readable() { F::deserialize(deserializer) } else { Ok(F::default()) }
    }
}

/// A file system to mount, described by the arguments of `mount -t KIND -o OPTIONS DEVICE`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileSystem {
    /// The file system type, such as `nfs`. It is empty or `none` when the options contain `bind`.
    pub kind: String,
    /// The device or remote path, such as `:/export`.
    pub device: String,
    /// Comma-separated mount options. A host name in `addr=` is resolved before mounting.
    pub options: String,
}

/// A host device to expose in a container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Device {
    /// Absolute path on the host.
    pub host: PathBuf,
    /// Absolute path in the container, below `/dev`.
    pub target: String,
    /// A combination of `r`, `w` and `m` (mknod).
    pub access: String,
}

/// A program that the OCI runtime runs with the container's state as its input. If it fails, the start fails.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hook {
    pub stage: HookStage,
    /// The absolute path of the program.
    pub path: PathBuf,
    /// The arguments, starting with the program's name.
    pub args: Vec<String>,
    pub env: Vec<String>,
    pub timeout_s: Option<u32>,
}

/// The stages of the OCI runtime spec, in order. There is no `poststop`, because the shim removes containers itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum HookStage {
    Prestart,
    CreateRuntime,
    CreateContainer,
    StartContainer,
    Poststart,
}

/// A per-process resource limit. See setrlimit(2).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ulimit {
    /// Docker's name for the limit, such as `nofile`, `nproc` or `core`.
    pub name: String,
    /// The limit that the kernel enforces. `u64::MAX` means unlimited.
    pub soft: u64,
    /// The highest value to which a process may raise its soft limit. `u64::MAX` means unlimited.
    pub hard: u64,
}

/// Limits on a container's resources, enforced by the kernel. `None` means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Limits {
    /// Memory in bytes, including page cache. Above this limit the OOM killer kills a process in the container.
    pub memory_bytes: Option<u64>,
    /// CPU time in billionths of one CPU, as in Docker. The minimum is 1,000,000 (0.001 CPUs).
    pub nano_cpus: Option<u64>,
    /// Number of processes and threads.
    pub pids_max: Option<u64>,
    /// Whether to ignore a limit whose cgroup controller is missing on this host. Otherwise the container is rejected.
    pub where_possible: bool,
}

/// Limits on the output that is kept on disk. Full files are rotated, and the oldest file is deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogLimits {
    /// Size of one file in bytes, 4 KiB to 1 GiB. Default 10 MiB.
    pub file_bytes_max: u64,
    /// Number of files, including the one being written, 1 to 100. Default 2.
    pub files_max: u32,
}

impl Default for LogLimits {
    fn default() -> Self {
        Self { file_bytes_max: 10 * 1024 * 1024, files_max: 2 }
    }
}

/// How a container's output is stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogStorage {
    #[default]
    Plain,
    /// Rotated files are compressed with gzip.
    Compressed,
    /// The output is not stored. Attached clients still receive it.
    Discarded,
}

/// A command to run in a running container, as with `docker exec`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExecSpec {
    /// The command and its arguments. See [`ContainerSpec::args`].
    pub args: Vec<String>,
    /// Variables as `NAME=value`, added to the container's environment. A name alone removes the variable.
    pub env: Vec<String>,
    /// The absolute working directory in the container. The default is the container's working directory.
    pub cwd: String,
    /// The user, in the format of [`ContainerSpec::user`]. The default is the container's user.
    pub user: String,
    /// Whether the command gets a terminal. All output then goes to a single stream.
    pub tty: bool,
    /// Whether the command gets all of the host's capabilities and no seccomp filter. `CAP_MKNOD` is included only
    /// if the host can restrict access to devices.
    pub privileged: bool,
}

/// The size of a terminal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WindowSize {
    pub rows: u16,
    pub columns: u16,
}
