//! Builds a container's OCI runtime spec (`config.json`) from Docker's defaults and the limits of the host.
//!
//! Two defaults are stricter than Docker's: containers do not get `CAP_MKNOD`, and no-new-privileges is set. The
//! [`ContainerSpec`] can override both.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::cgroup::cpu_bandwidth;
use super::dev_mounts;
use super::device_rule::{self, DeviceRule};
use super::network::is_interface_sysctl;
use super::seccomp::Filter;
use super::user::User;
use super::{ContainerSpec, ExecSpec, Limits, Mount, MountSource, Namespace, Ulimit, WindowSize, bundle, capabilities};

/// Docker's `PATH` for images that set none.
const DEFAULT_PATH: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Docker's `TERM` for a container with a terminal.
const DEFAULT_TERM: &str = "TERM=xterm";

/// The GID of the `tty` group, which may write to terminals.
const TTY_GID: u32 = 5;

/// Docker's size of `/dev/shm`, in bytes.
const SHM_BYTES: u64 = 64 * 1024 * 1024;

/// Default limits on open files. systemd uses these values for services, and Docker has adopted them.
const OPEN_FILES_SOFT: u64 = 1024;
const OPEN_FILES_HARD: u64 = 524_288;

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

/// Docker's ulimit names and their resource numbers for getrlimit(2).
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

/// Properties of the host and privileges of the shim. A container never gets more privileges than its shim has.
#[derive(Clone, Debug, Default)]
pub(super) struct HostFacts {
    /// Bit mask of the shim's permitted capabilities.
    pub(super) capabilities: u64,
    /// The shim's hard limits, keyed by the names in [`ULIMITS`].
    pub(super) ulimits: BTreeMap<&'static str, u64>,
    /// The shim's `oom_score_adj`. Containers do not inherit a negative value.
    pub(super) oom_score_adj: i32,
    /// The mount points of the cgroup hierarchies in the container, innermost first. They are all made read-only.
    pub(super) cgroup_paths: Vec<String>,
    /// A read-only directory to bind at `/sys/fs/cgroup`. If `None`, the OCI runtime mounts the hierarchies.
    pub(super) cgroup_view: Option<PathBuf>,
    /// The network namespace to join. If `None`, the container gets a new namespace.
    pub(super) network: Option<PathBuf>,
    /// Whether the container's cgroup restricts access to devices.
    pub(super) has_device_controller: bool,
    /// The loaded AppArmor profile that the container's processes get.
    pub(super) apparmor_profile: Option<String>,
    /// Whether the kernel can limit a container's swap usage.
    pub(super) has_swap_limit: bool,
    /// The CPU thermal throttling counters in sysfs. They are masked because they reveal other containers' activity.
    pub(super) thermal_paths: Vec<String>,
}

/// A host device that the spec requests, with its metadata.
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

impl FoundDevice {
    pub(super) fn rule(&self) -> DeviceRule<'_> {
        // Linux has 12 bits for the major number and 20 bits for the minor number.
        DeviceRule {
            kind: self.kind,
            major: Some(self.major as i32),
            minor: Some(self.minor as i32),
            access: &self.access,
        }
    }
}

/// Returns the container's host name. As in Docker, the default is the first 12 characters of the ID.
pub(super) fn hostname(spec: &ContainerSpec) -> String {
    if spec.hostname.is_empty() { spec.id.chars().take(12).collect() } else { spec.hostname.clone() }
}

/// Builds `config.json`. `filter` includes the seccomp profile, for OCI runtimes that install it themselves.
pub(super) fn config(
    spec: &ContainerSpec,
    user: &User,
    devices: &[FoundDevice],
    host: &HostFacts,
    filter: bool,
) -> Value {
    let mut masked: Vec<&str> = Vec::new();
    let mut read_only: Vec<&str> = Vec::new();
    if !spec.unmasked {
        masked.extend(MASKED_PATHS.into_iter().chain(host.thermal_paths.iter().map(String::as_str)));
        read_only.extend(READONLY_PATHS);
    }
    if host.cgroup_view.is_none() && !spec.privileged {
        read_only.extend(host.cgroup_paths.iter().map(String::as_str));
    }

    read_only
        .extend(spec.mounts.iter().filter(|mount| is_filled_first(spec, mount)).map(|mount| mount.target.as_str()));

    let mut rules = device_rule::of(spec);
    rules.extend(devices.iter().map(FoundDevice::rule));
    let missing = devices.iter().filter(|found| !dev_mounts::provides(spec, &found.target));

    let process = process(spec, user, host);
    let mut linux = json!({
        "cgroupsPath": format!("/{}/{}", spec.cgroup_parent.trim_matches('/'), spec.id),
        "namespaces": namespaces(spec, host),
        "resources": resources(spec.limits, &rules, host),
        "maskedPaths": masked,
        "readonlyPaths": read_only,
        "sysctl": sysctls(spec),
        "devices": missing.map(|found| device(spec, user, found)).collect::<Vec<_>>(),
    });
    if spec.privileged {
        linux["resources"]["devices"] = json!([{ "allow": true, "access": "rwm" }]);
    }
    if filter && let Some(profile) = Filter::of(&spec.privileges).oci_profile(&capability_names(&process)) {
        linux["seccomp"] = profile;
    }

    let mut config = json!({
        "ociVersion": "1.0.2",
        "root": { "path": bundle::ROOTFS, "readonly": spec.readonly_rootfs },
        "process": process,
        "mounts": mounts(spec, host),
        "linux": linux,
    });
    if spec.namespaces.uts == Namespace::Private {
        config["hostname"] = json!(hostname(spec));
    }
    if !spec.hooks.is_empty() {
        config["hooks"] = hooks(spec);
    }
    config
}

fn hooks(spec: &ContainerSpec) -> Value {
    let mut stages: BTreeMap<_, Vec<Value>> = BTreeMap::new();
    for hook in &spec.hooks {
        let mut entry = json!({ "path": hook.path, "env": hook.env });
        if !hook.args.is_empty() {
            entry["args"] = json!(hook.args);
        }
        if let Some(seconds) = hook.timeout_s {
            entry["timeout"] = json!(seconds);
        }
        stages.entry(hook.stage).or_default().push(entry);
    }
    json!(stages)
}

fn namespaces(spec: &ContainerSpec, host: &HostFacts) -> Vec<Value> {
    let entry = |kind: &str, file: &str, source| match source {
        Namespace::Private => Some(json!({ "type": kind })),
        Namespace::Host => None,
        Namespace::Of(pid) => Some(json!({ "type": kind, "path": format!("/proc/{pid}/ns/{file}") })),
    };

    let entries = [
        entry("pid", "pid", spec.namespaces.pid),
        entry("mount", "mnt", Namespace::Private),
        entry("ipc", "ipc", spec.namespaces.ipc),
        entry("uts", "uts", spec.namespaces.uts),
        entry("cgroup", "cgroup", spec.namespaces.cgroup),
        match &host.network {
            Some(path) => Some(json!({ "type": "network", "path": path })),
            None => entry("network", "net", spec.network()),
        },
    ];
    entries.into_iter().flatten().collect()
}

/// Builds the OCI `process` object for an exec command.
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
    if exec.privileged && !spec.privileged {
        joined.privileges.cap_add = vec!["ALL".to_owned()];
        // Without the `devices` controller, `CAP_MKNOD` would give access to the host's disks.
        joined.privileges.cap_drop = if host.has_device_controller { Vec::new() } else { vec!["MKNOD".to_owned()] };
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

    if spec.oom_score_adj != 0 || host.oom_score_adj < 0 {
        process["oomScoreAdj"] = json!(spec.oom_score_adj);
    }
    if let Some(profile) = &host.apparmor_profile {
        process["apparmorProfile"] = json!(profile);
    }
    process
}

fn capability_names(process: &Value) -> Vec<String> {
    let bounding = process["capabilities"]["bounding"].as_array();
    bounding.into_iter().flatten().filter_map(|name| name.as_str().map(str::to_owned)).collect()
}

fn rlimits(ulimits: &[Ulimit], host: &HostFacts) -> Vec<Value> {
    let open_files = Ulimit { name: "nofile".to_owned(), soft: OPEN_FILES_SOFT, hard: OPEN_FILES_HARD };
    let default = if ulimits.iter().any(|ulimit| ulimit.name == open_files.name) { None } else { Some(&open_files) };
    let limit = |ulimit: &Ulimit| {
        let host_limit = host.ulimits.get(ulimit.name.as_str()).copied().unwrap_or(u64::MAX);
        let hard = ulimit.hard.min(host_limit);
        let name = format!("RLIMIT_{}", ulimit.name.to_ascii_uppercase());
        json!({ "type": name, "soft": ulimit.soft.min(hard), "hard": hard })
    };
    ulimits.iter().chain(default).map(limit).collect()
}

/// Returns the variables in Docker's order. A later entry replaces an earlier one, or removes it if it has no value.
fn environment(spec: &ContainerSpec, home: &str) -> Vec<String> {
    let mut defaults = vec![DEFAULT_PATH.to_owned(), format!("HOSTNAME={}", hostname(spec))];
    if spec.tty {
        defaults.push(DEFAULT_TERM.to_owned());
    }

    let mut by_name = BTreeMap::new();
    for (position, entry) in defaults.iter().chain(&spec.env).enumerate() {
        if let Some((name, _)) = entry.split_once('=') {
            by_name.entry(name).or_insert((position, entry)).1 = entry;
        } else {
            by_name.remove(entry.as_str());
        }
    }

    let home = format!("HOME={home}");
    by_name.entry("HOME").or_insert((usize::MAX, &home));
    let by_position: BTreeMap<_, _> = by_name.into_values().collect();
    by_position.into_values().cloned().collect()
}

fn resources(limits: Limits, devices: &[DeviceRule<'_>], host: &HostFacts) -> Value {
    let mut resources = json!({});
    if host.has_device_controller {
        let mut rules = vec![json!({ "allow": false, "access": "rwm" })];
        for found in devices {
            rules.push(json!({
                "allow": true, "type": found.kind, "major": found.major, "minor": found.minor, "access": found.access,
            }));
        }
        resources["devices"] = json!(rules);
    }

    if let Some(bytes) = limits.memory_bytes {
        resources["memory"] = json!({ "limit": i64::try_from(bytes).unwrap_or(i64::MAX) });
        if host.has_swap_limit {
            // As in Docker, memory plus swap is limited to twice the memory. Otherwise swap usage would be unlimited.
            resources["memory"]["swap"] = json!(i64::try_from(bytes.saturating_mul(2)).unwrap_or(i64::MAX));
        }
    }

    if let Some(nano) = limits.nano_cpus {
        let (quota_us, period_us) = cpu_bandwidth(nano);
        resources["cpu"] = json!({ "quota": i64::try_from(quota_us).unwrap_or(i64::MAX), "period": period_us });
    }

    if let Some(pids) = limits.pids_max {
        resources["pids"] = json!({ "limit": i64::try_from(pids).unwrap_or(i64::MAX) });
    }
    resources
}

/// Describes a device node to create. By default, its owner and mode are the same as on the host.
fn device(spec: &ContainerSpec, user: &User, found: &FoundDevice) -> Value {
    let uid = if user.uid != 0 && spec.user_devices.contains(&found.target) { user.uid } else { found.uid };
    let file = spec.device_files.get(&found.target).copied().unwrap_or_default();
    json!({
        "path": found.target, "type": found.kind, "major": found.major, "minor": found.minor,
        "fileMode": file.mode.unwrap_or(found.mode) & 0o777,
        "uid": spec.host_id(file.uid.unwrap_or(uid)), "gid": spec.host_id(file.gid.unwrap_or(found.gid)),
    })
}

fn sysctls(spec: &ContainerSpec) -> BTreeMap<String, String> {
    let mut sysctls: BTreeMap<String, String> =
        [("net.ipv4.ip_unprivileged_port_start", "0"), ("net.ipv4.ping_group_range", "0 2147483647")]
            .into_iter()
            .filter(|_| spec.network() == Namespace::Private)
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect();
    if !spec.domainname.is_empty() && spec.namespaces.uts == Namespace::Private {
        // Older OCI runtimes ignore the `domainname` field.
        sysctls.insert("kernel.domainname".to_owned(), spec.domainname.clone());
    }
    sysctls.extend(spec.sysctls.clone());
    sysctls.retain(|name, _| !is_interface_sysctl(name));
    sysctls
}

fn mounts(spec: &ContainerSpec, host: &HostFacts) -> Vec<Value> {
    let mount = |destination: &str, kind: &str, options: &[&str]| json!({ "destination": destination, "type": kind, "source": kind, "options": options });
    let terminals = format!("gid={}", spec.host_id(TTY_GID));
    let shm_size = format!("size={}", spec.shm_bytes.unwrap_or(SHM_BYTES));
    let access = if spec.privileged { "rw" } else { "ro" };

    let mut mounts = vec![
        mount("/proc", "proc", &["nosuid", "noexec", "nodev"]),
        mount("/dev", "tmpfs", &["nosuid", "strictatime", "mode=755", "size=65536k"]),
        mount("/dev/pts", "devpts", &["nosuid", "noexec", "newinstance", "ptmxmode=0666", "mode=0620", &terminals]),
        mount("/sys", "sysfs", &["nosuid", "noexec", "nodev", access]),
        match &host.cgroup_view {
            Some(view) => json!({
                "destination": "/sys/fs/cgroup", "type": "bind", "source": view,
                "options": ["rbind", "rprivate", "nosuid", "noexec", "nodev", access],
            }),
            None => mount("/sys/fs/cgroup", "cgroup", &["nosuid", "noexec", "nodev", "relatime", access]),
        },
        mount("/dev/mqueue", "mqueue", &["nosuid", "noexec", "nodev"]),
        match spec.namespaces.ipc {
            Namespace::Host => json!({
                "destination": "/dev/shm", "type": "bind", "source": "/dev/shm", "options": ["rbind", "rprivate"],
            }),
            _ => mount("/dev/shm", "tmpfs", &["nosuid", "noexec", "nodev", "mode=1777", &shm_size]),
        },
    ];
    for mount in &spec.mounts {
        let mut requested = requested_mount(spec, mount);
        if let Some(path) = dev_mounts::staging_path(mount) {
            requested["destination"] = json!(path);
        }
        mounts.push(requested);
    }

    if spec.user_namespace.is_some() {
        // The host's root creates these mounts, and would appear as `nobody` in the user namespace.
        let owner = ["uid", "gid"].map(|id| json!(format!("{id}={}", spec.host_id(0))));
        for mount in mounts.iter_mut().filter(|mount| mount["type"] == "tmpfs") {
            if let Some(options) = mount["options"].as_array_mut() {
                // Later options win, so a requested owner still applies.
                options.splice(..0, owner.clone());
            }
        }
    }
    mounts
}

pub(super) fn requested_mount(spec: &ContainerSpec, mount: &Mount) -> Value {
    let mut options: Vec<String> = Vec::new();
    let (kind, source) = match &mount.source {
        MountSource::Bind(path) | MountSource::BindSlave(path) | MountSource::Volume { directory: path, .. } => {
            let follows = matches!(mount.source, MountSource::BindSlave(_));
            options.extend(["rbind", if follows { "rslave" } else { "rprivate" }].map(str::to_owned));
            options.extend(spec.bind_flags.get(&mount.target).into_iter().flatten().cloned());
            if mount.readonly {
                // Make submounts read-only too.
                options.push("rro".to_owned());
            }
            ("bind", path.display().to_string())
        }
        MountSource::Tmpfs { bytes_max, mode } => {
            options.extend(["nosuid", "nodev", "noexec"].map(str::to_owned));
            options.push(format!("mode={:o}", mode.unwrap_or(0o1777)));
            if let Some(bytes) = bytes_max {
                options.push(format!("size={bytes}"));
            }
            for option in spec.tmpfs_options.get(&mount.target).into_iter().flatten() {
                add_tmpfs_option(spec, &mut options, option);
            }
            ("tmpfs", "tmpfs".to_owned())
        }
    };

    if mount.readonly && !is_filled_first(spec, mount) {
        options.push("ro".to_owned());
    }
    json!({ "destination": mount.target, "type": kind, "source": source, "options": options })
}

/// Returns `true` for a read-only tmpfs that needs mount points, and so becomes read-only after all mounts are made.
fn is_filled_first(spec: &ContainerSpec, mount: &Mount) -> bool {
    let is_below = |other: &Mount| other.target != mount.target && Path::new(&other.target).starts_with(&mount.target);
    mount.readonly && matches!(mount.source, MountSource::Tmpfs { .. }) && spec.mounts.iter().any(is_below)
}

fn add_tmpfs_option(spec: &ContainerSpec, options: &mut Vec<String>, option: &str) {
    let number = option.split_once('=').and_then(|(name, value)| Some((name, value.parse::<u32>().ok()?)));
    match (option, number) {
        ("exec" | "suid" | "dev", _) => options.retain(|default| default.strip_prefix("no") != Some(option)),
        (_, Some((name @ ("uid" | "gid"), id))) => options.push(format!("{name}={}", spec.host_id(id))),
        _ => options.push(option.to_owned()),
    }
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
    fn privileges_are_capped_by_the_host() {
        let spec = ContainerSpec { id: "one".to_owned(), ..ContainerSpec::default() };
        let config = built(&spec, &User::default(), 0b11);
        assert_eq!(config["process"]["capabilities"]["bounding"], json!(["CAP_CHOWN", "CAP_DAC_OVERRIDE"]));
        assert_eq!(config["process"]["rlimits"][0]["hard"], json!(20_000));
    }

    #[test]
    fn non_root_user_has_no_capabilities() {
        let spec = ContainerSpec { id: "one".to_owned(), ..ContainerSpec::default() };
        let config = built(&spec, &User { uid: 7, ..User::default() }, u64::MAX);
        assert_eq!(config["process"]["capabilities"]["effective"], json!([]));
        assert_eq!(config["process"]["capabilities"]["permitted"], json!([]));
    }

    #[test]
    fn device_owner_is_kept_in_user_namespace() {
        let target = "/dev/kvm".to_owned();
        let access = "rw".to_owned();
        let kvm = FoundDevice { target, access, kind: "c", major: 10, minor: 232, mode: 0o660, uid: 0, gid: 104 };

        for (user_namespace, owners) in [(None, [0, 104]), (Some(1_000_000), [1_000_000, 1_000_104])] {
            let spec = ContainerSpec { id: "one".to_owned(), user_namespace, ..ContainerSpec::default() };
            let devices = std::slice::from_ref(&kvm);
            let made = &config(&spec, &User::default(), devices, &host(0), false)["linux"]["devices"][0];
            assert_eq!(json!([made["uid"], made["gid"]]), json!(owners));
        }
    }

    #[test]
    fn memory_limit_also_limits_swap() {
        let limits = Limits { memory_bytes: Some(16), ..Limits::default() };
        for (has_swap_limit, expected) in [(true, json!({ "limit": 16, "swap": 32 })), (false, json!({ "limit": 16 }))]
        {
            let host = HostFacts { has_swap_limit, ..host(u64::MAX) };
            assert_eq!(resources(limits, &[], &host)["memory"], expected);
        }
    }

    #[test]
    fn privileged_mknod_needs_device_controller() {
        let spec = ContainerSpec { id: "one".to_owned(), ..ContainerSpec::default() };
        let command = ExecSpec { args: vec!["sh".to_owned()], privileged: true, ..ExecSpec::default() };
        for has_device_controller in [false, true] {
            let host = HostFacts { has_device_controller, ..host(u64::MAX) };
            let held = capability_names(&exec_process(&spec, &command, None, &User::default(), &host));
            assert!(held.contains(&"CAP_SYS_ADMIN".to_owned()));
            assert_eq!(held.contains(&"CAP_MKNOD".to_owned()), has_device_controller);
        }
    }

    #[test]
    fn spec_environment_overrides_defaults() {
        let env = vec!["PATH=/only".to_owned(), "A=b=c".to_owned()];
        let spec = ContainerSpec { id: "abcdefghijklmnop".to_owned(), env, ..ContainerSpec::default() };
        assert_eq!(environment(&spec, "/root"), ["PATH=/only", "HOSTNAME=abcdefghijkl", "A=b=c", "HOME=/root"]);
    }
}
