//! The OCI runtime spec (`config.json`) of a container: Docker's defaults, narrowed where the host allows less.
//!
//! Input: a [`ContainerSpec`] and what the shim found out (user, devices, limits and capabilities of its own). Output:
//! JSON. Stricter than Docker's default: no `CAP_MKNOD` and no-new-privileges, unless asked for.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde_json::{Value, json};

use super::user::User;
use super::{ContainerSpec, ExecSpec, Limits, Mount, MountSource, Ulimit, WindowSize, bundle, capabilities, seccomp};

/// Docker's `PATH` for images that set none.
const DEFAULT_PATH: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Docker's `TERM` for a container with a terminal.
const DEFAULT_TERM: &str = "TERM=xterm";

/// The group `tty`, which may write to terminals.
const TERMINALS: u32 = 5;

/// Docker's size of `/dev/shm`, in bytes.
const SHM_BYTES: u64 = 64 * 1024 * 1024;

/// Open files: soft and hard, as systemd gives to services; Docker has moved to the same.
const OPEN_FILES: (u64, u64) = (1024, 524_288);

/// Length of one CPU scheduling period, in microseconds; the kernel's default.
const CPU_PERIOD_US: u64 = 100_000;

const MASKED_PATHS: [&str; 12] = [
    "/proc/acpi",
    "/proc/asound",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/sys/devices/virtual/powercap",
    "/sys/firmware",
];

const READONLY_PATHS: [&str; 5] = ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];

/// The limits of a process that have a name in Docker, with their numbers for getrlimit(2).
pub(super) const ULIMITS: [(&str, libc::__rlimit_resource_t); 15] = [
    ("as", libc::RLIMIT_AS),
    ("core", libc::RLIMIT_CORE),
    ("cpu", libc::RLIMIT_CPU),
    ("data", libc::RLIMIT_DATA),
    ("fsize", libc::RLIMIT_FSIZE),
    ("locks", libc::RLIMIT_LOCKS),
    ("memlock", libc::RLIMIT_MEMLOCK),
    ("msgqueue", libc::RLIMIT_MSGQUEUE),
    ("nice", libc::RLIMIT_NICE),
    ("nofile", libc::RLIMIT_NOFILE),
    ("nproc", libc::RLIMIT_NPROC),
    ("rss", libc::RLIMIT_RSS),
    ("rtprio", libc::RLIMIT_RTPRIO),
    ("sigpending", libc::RLIMIT_SIGPENDING),
    ("stack", libc::RLIMIT_STACK),
];

/// What the shim found out about its host and its own privileges. A container cannot get more.
#[derive(Clone, Debug, Default)]
pub(super) struct HostFacts {
    /// Bit set of the shim's permitted capabilities.
    pub(super) capabilities: u64,
    /// The shim's hard limits, by the names of [`ULIMITS`].
    pub(super) ulimits: BTreeMap<&'static str, u64>,
    /// `oom_score_adj` of the shim; a negative one is not handed on to containers.
    pub(super) oom_score_adj: i32,
    /// Where cgroup hierarchies appear inside, innermost first; all are made read-only.
    pub(super) cgroup_paths: Vec<String>,
    /// A read-only directory with what the container sees of the cgroups. `None`: the OCI runtime mounts them.
    pub(super) cgroup_view: Option<PathBuf>,
    /// The network namespace to join. `None`: the container gets a new one.
    pub(super) network: Option<PathBuf>,
    /// Whether cgroups can hold a list of devices, as in v1.
    pub(super) device_list: bool,
    /// Whether the kernel limits a container's swap.
    pub(super) counts_swap: bool,
    /// Where processors tell how often they were too hot, and so what other containers do.
    pub(super) thermal_paths: Vec<String>,
}

/// A device of the host, as the shim found it.
#[derive(Clone, Debug)]
pub(super) struct FoundDevice {
    pub(super) target: String,
    pub(super) access: String,
    /// `c` or `b`.
    pub(super) kind: &'static str,
    pub(super) major: u64,
    pub(super) minor: u64,
    pub(super) mode: u32,
    pub(super) uid: u32,
    pub(super) gid: u32,
}

/// Returns the host name inside: as given, or the id's beginning, as in Docker.
pub(super) fn hostname(spec: &ContainerSpec) -> String {
    if spec.hostname.is_empty() { spec.id.chars().take(12).collect() } else { spec.hostname.clone() }
}

/// Builds `config.json`. With `filter`, it holds the system call filter, for OCI runtimes that install it themselves.
pub(super) fn config(
    spec: &ContainerSpec,
    user: &User,
    devices: &[FoundDevice],
    host: &HostFacts,
    filter: bool,
) -> Value {
    let kinds = ["pid", "mount", "ipc", "uts", "cgroup"].into_iter();
    let mut namespaces: Vec<Value> = kinds.map(|kind| json!({ "type": kind })).collect();
    namespaces.push(match &host.network {
        Some(path) => json!({ "type": "network", "path": path }),
        None => json!({ "type": "network" }),
    });
    let masked: Vec<&str> = MASKED_PATHS.into_iter().chain(host.thermal_paths.iter().map(String::as_str)).collect();
    let mut read_only: Vec<String> = READONLY_PATHS.iter().map(|path| (*path).to_owned()).collect();
    if host.cgroup_view.is_none() {
        read_only.extend(host.cgroup_paths.iter().cloned());
    }
    let process = process(spec, user, host);
    let mut linux = json!({
        "cgroupsPath": format!("/{}/{}", spec.cgroup_parent.trim_matches('/'), spec.id),
        "namespaces": namespaces,
        "resources": resources(spec.limits, devices, host),
        "maskedPaths": masked,
        "readonlyPaths": read_only,
        "sysctl": sysctls(spec),
        "devices": devices.iter().map(|found| device(spec, found)).collect::<Vec<_>>(),
    });
    if filter && !spec.privileges.unfiltered {
        linux["seccomp"] = seccomp::profile(&capability_names(&process));
    }
    json!({
        "ociVersion": "1.0.2",
        "root": { "path": bundle::ROOTFS, "readonly": spec.readonly_rootfs },
        "hostname": hostname(spec),
        "process": process,
        "mounts": mounts(spec, host),
        "linux": linux,
    })
}

/// Builds the `process` of a further command in a running container.
pub(super) fn exec_process(
    spec: &ContainerSpec,
    exec: &ExecSpec,
    size: Option<WindowSize>,
    user: &User,
    host: &HostFacts,
) -> Value {
    let mut joined = spec.clone();
    joined.args.clone_from(&exec.args);
    joined.env.extend(exec.env.iter().cloned());
    joined.tty = exec.tty;
    if !exec.cwd.is_empty() {
        joined.cwd.clone_from(&exec.cwd);
    }
    if exec.privileged {
        joined.privileges.cap_add = vec!["ALL".to_owned()];
        // Without a device list in the kernel, whoever may make devices can read the host's disks.
        joined.privileges.cap_drop = if host.device_list { Vec::new() } else { vec!["MKNOD".to_owned()] };
        joined.privileges.new_privileges = true;
    }
    let mut process = process(&joined, user, host);
    if let Some(WindowSize { rows, columns }) = size.filter(|_| exec.tty) {
        process["consoleSize"] = json!({ "height": rows, "width": columns });
    }
    process
}

fn process(spec: &ContainerSpec, user: &User, host: &HostFacts) -> Value {
    let bounding = capabilities::bounding(&spec.privileges, host.capabilities);
    let held: &[String] = if user.uid == 0 { &bounding } else { &[] };
    let mut process = json!({
        "terminal": spec.tty,
        "user": { "uid": user.uid, "gid": user.gid, "umask": 0o022, "additionalGids": user.groups },
        "args": spec.args,
        "env": environment(spec, &user.home),
        "cwd": if spec.cwd.is_empty() { "/" } else { &spec.cwd },
        "noNewPrivileges": !spec.privileges.new_privileges,
        "capabilities": {
            "bounding": bounding, "effective": held, "permitted": held, "inheritable": [], "ambient": [],
        },
        "rlimits": rlimits(&spec.ulimits, host),
    });
    if host.oom_score_adj < 0 {
        process["oomScoreAdj"] = json!(0);
    }
    process
}

fn capability_names(process: &Value) -> Vec<String> {
    let bounding = process["capabilities"]["bounding"].as_array();
    bounding.into_iter().flatten().filter_map(|name| name.as_str().map(str::to_owned)).collect()
}

fn rlimits(ulimits: &[Ulimit], host: &HostFacts) -> Vec<Value> {
    let open_files = Ulimit { name: "nofile".to_owned(), soft: OPEN_FILES.0, hard: OPEN_FILES.1 };
    let default = if ulimits.iter().any(|ulimit| ulimit.name == open_files.name) { None } else { Some(&open_files) };
    let limit = |ulimit: &Ulimit| {
        let most = host.ulimits.get(ulimit.name.as_str()).copied().unwrap_or(u64::MAX);
        let hard = ulimit.hard.min(most);
        let name = format!("RLIMIT_{}", ulimit.name.to_ascii_uppercase());
        json!({ "type": name, "soft": ulimit.soft.min(hard), "hard": hard })
    };
    ulimits.iter().chain(default).map(limit).collect()
}

fn environment(spec: &ContainerSpec, home: &str) -> Vec<String> {
    let has = |name: &str| spec.env.iter().any(|entry| entry.split('=').next() == Some(name));
    let mut environment = Vec::new();
    if !has("PATH") {
        environment.push(DEFAULT_PATH.to_owned());
    }
    if !has("HOSTNAME") {
        environment.push(format!("HOSTNAME={}", hostname(spec)));
    }
    if !has("HOME") {
        environment.push(format!("HOME={home}"));
    }
    if spec.tty && !has("TERM") {
        environment.push(DEFAULT_TERM.to_owned());
    }
    environment.extend(spec.env.iter().cloned());
    environment
}

fn resources(limits: Limits, devices: &[FoundDevice], host: &HostFacts) -> Value {
    let mut resources = json!({});
    if host.device_list {
        let allowed = devices.iter().map(
            |found| json!({ "allow": true, "type": found.kind, "major": found.major, "minor": found.minor, "access": found.access }),
        );
        let rules: Vec<Value> = std::iter::once(json!({ "allow": false, "access": "rwm" })).chain(allowed).collect();
        resources["devices"] = json!(rules);
    }
    if let Some(bytes) = limits.memory_bytes {
        resources["memory"] = json!({ "limit": i64::try_from(bytes).unwrap_or(i64::MAX) });
        if host.counts_swap {
            // Memory and swap together, as in Docker. Otherwise what exceeds the limit would go to the host's swap.
            resources["memory"]["swap"] = json!(i64::try_from(bytes.saturating_mul(2)).unwrap_or(i64::MAX));
        }
    }
    if let Some(nano) = limits.nano_cpus {
        // The kernel gives no less than a millisecond of a period.
        let period_us = if nano < 10_000_000 { 10 * CPU_PERIOD_US } else { CPU_PERIOD_US };
        let quota_us = nano.saturating_mul(period_us) / 1_000_000_000;
        resources["cpu"] = json!({ "quota": i64::try_from(quota_us).unwrap_or(i64::MAX), "period": period_us });
    }
    if let Some(pids) = limits.pids_max {
        resources["pids"] = json!({ "limit": i64::try_from(pids).unwrap_or(i64::MAX) });
    }
    resources
}

/// Describes the device node to make. It has the same owner inside as on the host.
fn device(spec: &ContainerSpec, found: &FoundDevice) -> Value {
    json!({
        "path": found.target, "type": found.kind, "major": found.major, "minor": found.minor,
        "fileMode": found.mode & 0o777, "uid": spec.host_id(found.uid), "gid": spec.host_id(found.gid),
    })
}

fn sysctls(spec: &ContainerSpec) -> BTreeMap<String, String> {
    let mut sysctls: BTreeMap<String, String> =
        [("net.ipv4.ip_unprivileged_port_start", "0"), ("net.ipv4.ping_group_range", "0 2147483647")]
            .into_iter()
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect();
    sysctls.extend(spec.sysctls.clone());
    sysctls
}

fn mounts(spec: &ContainerSpec, host: &HostFacts) -> Vec<Value> {
    let mount = |destination: &str, kind: &str, options: &[&str]| json!({ "destination": destination, "type": kind, "source": kind, "options": options });
    let terminals = format!("gid={}", spec.host_id(TERMINALS));
    let shm_size = format!("size={}", spec.shm_bytes.unwrap_or(SHM_BYTES));
    let mut mounts = vec![
        mount("/proc", "proc", &["nosuid", "noexec", "nodev"]),
        mount("/dev", "tmpfs", &["nosuid", "strictatime", "mode=755", "size=65536k"]),
        mount("/dev/pts", "devpts", &["nosuid", "noexec", "newinstance", "ptmxmode=0666", "mode=0620", &terminals]),
        mount("/sys", "sysfs", &["nosuid", "noexec", "nodev", "ro"]),
        match &host.cgroup_view {
            Some(view) => json!({
                "destination": "/sys/fs/cgroup", "type": "bind", "source": view,
                "options": ["rbind", "rprivate", "nosuid", "noexec", "nodev", "ro"],
            }),
            None => mount("/sys/fs/cgroup", "cgroup", &["nosuid", "noexec", "nodev", "relatime", "ro"]),
        },
        mount("/dev/mqueue", "mqueue", &["nosuid", "noexec", "nodev"]),
        mount("/dev/shm", "tmpfs", &["nosuid", "noexec", "nodev", "mode=1777", &shm_size]),
    ];
    mounts.extend(spec.mounts.iter().map(own_mount));
    if spec.user_namespace.is_some() {
        // The host's root makes them, and is nobody in the user namespace.
        for mount in mounts.iter_mut().filter(|mount| mount["type"] == "tmpfs") {
            let owner = ["uid", "gid"].map(|id| json!(format!("{id}={}", spec.host_id(0))));
            mount["options"].as_array_mut().into_iter().for_each(|options| options.extend(owner.clone()));
        }
    }
    mounts
}

fn own_mount(mount: &Mount) -> Value {
    let mut options: Vec<String> = Vec::new();
    let (kind, source) = match &mount.source {
        MountSource::Bind(path) | MountSource::BindSlave(path) | MountSource::Volume { directory: path, .. } => {
            let follows = matches!(mount.source, MountSource::BindSlave(_));
            options.extend(["rbind", if follows { "rslave" } else { "rprivate" }].map(str::to_owned));
            if mount.readonly {
                // Also for mounts below it.
                options.push("rro".to_owned());
            }
            ("bind", path.display().to_string())
        }
        MountSource::Tmpfs { bytes_max, mode } => {
            options.extend(["nosuid", "nodev", "noexec"].map(str::to_owned));
            options.push(format!("mode={:o}", mode.unwrap_or(0o1777)));
            options.extend(bytes_max.map(|bytes| format!("size={bytes}")));
            ("tmpfs", "tmpfs".to_owned())
        }
    };
    if mount.readonly {
        options.push("ro".to_owned());
    }
    json!({ "destination": mount.target, "type": kind, "source": source, "options": options })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(capabilities: u64) -> HostFacts {
        HostFacts { capabilities, ulimits: [("nofile", 20_000)].into(), ..HostFacts::default() }
    }

    fn built(spec: &ContainerSpec, user: &User, capabilities: u64) -> Value {
        config(spec, user, &[], &host(capabilities), false)
    }

    #[test]
    fn a_container_gets_no_more_than_its_host_has() {
        let spec = ContainerSpec { id: "one".to_owned(), ..ContainerSpec::default() };
        let config = built(&spec, &User::default(), 0b11);
        assert_eq!(config["process"]["capabilities"]["bounding"], json!(["CAP_CHOWN", "CAP_DAC_OVERRIDE"]));
        assert_eq!(config["process"]["rlimits"][0]["hard"], json!(20_000));
    }

    #[test]
    fn a_user_other_than_root_holds_no_capability() {
        let spec = ContainerSpec { id: "one".to_owned(), ..ContainerSpec::default() };
        let config = built(&spec, &User { uid: 7, ..User::default() }, u64::MAX);
        assert_eq!(config["process"]["capabilities"]["effective"], json!([]));
        assert_eq!(config["process"]["capabilities"]["permitted"], json!([]));
    }

    #[test]
    fn devices_have_the_same_owners_in_a_user_namespace() {
        let (target, access) = ("/dev/kvm".to_owned(), "rw".to_owned());
        let kvm = FoundDevice { target, access, kind: "c", major: 10, minor: 232, mode: 0o660, uid: 0, gid: 104 };
        for (user_namespace, owners) in [(None, [0, 104]), (Some(1_000_000), [1_000_000, 1_000_104])] {
            let spec = ContainerSpec { id: "one".to_owned(), user_namespace, ..ContainerSpec::default() };
            let devices = std::slice::from_ref(&kvm);
            let made = &config(&spec, &User::default(), devices, &host(0), false)["linux"]["devices"][0];
            assert_eq!(json!([made["uid"], made["gid"]]), json!(owners));
        }
    }

    /// On a host with swap a task got as much memory as that had.
    #[test]
    fn swap_is_bounded_with_memory_where_the_kernel_counts_it() {
        let limits = Limits { memory_bytes: Some(16), ..Limits::default() };
        for (counts_swap, expected) in [(true, json!({ "limit": 16, "swap": 32 })), (false, json!({ "limit": 16 }))] {
            let host = HostFacts { counts_swap, ..host(u64::MAX) };
            assert_eq!(resources(limits, &[], &host)["memory"], expected);
        }
    }

    #[test]
    fn a_privileged_command_makes_devices_only_where_a_list_bounds_them() {
        let spec = ContainerSpec { id: "one".to_owned(), ..ContainerSpec::default() };
        let command = ExecSpec { args: vec!["sh".to_owned()], privileged: true, ..ExecSpec::default() };
        for device_list in [false, true] {
            let host = HostFacts { device_list, ..host(u64::MAX) };
            let held = capability_names(&exec_process(&spec, &command, None, &User::default(), &host));
            assert!(held.contains(&"CAP_SYS_ADMIN".to_owned()));
            assert_eq!(held.contains(&"CAP_MKNOD".to_owned()), device_list);
        }
    }

    #[test]
    fn the_environment_of_the_spec_wins_over_the_defaults() {
        let env = vec!["PATH=/only".to_owned(), "A=b=c".to_owned()];
        let spec = ContainerSpec { id: "abcdefghijklmnop".to_owned(), env, ..ContainerSpec::default() };
        assert_eq!(environment(&spec, "/root"), ["HOSTNAME=abcdefghijkl", "HOME=/root", "PATH=/only", "A=b=c"]);
    }
}
