//! Creates a container from its spec: prepares the mounts, files and streams, and then calls the OCI runtime.
//!
//! This module runs in the shim's private mount namespace, with the bundle as the working directory.

use std::collections::BTreeMap;
use std::env;
use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use nix::fcntl::OFlag;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::stat::fstat;
use nix::unistd::pipe2;

use super::super::cgroup::{Cgroup, Resources};
use super::super::console::ConsoleSocket;
use super::super::identity::Identity;
use super::super::oci::{self, HostFacts};
use super::super::oci_runtime::{InitProcess, OciRuntime, Streams};
use super::super::protocol::Failure;
use super::super::rootfs::{self, Root};
use super::super::user::{self, User};
use super::super::user_namespace::{self, UserNamespace};
use super::super::{
    AppArmor, ContainerSpec, FailureKind, Mount, MountSource, Namespace, Tuning, apparmor, bundle, capabilities,
    classic_mounts, copy_up, dev_mounts, etc, hooks, network,
};
use super::shared_mounts::SharedMounts;
use super::{devices, share, subpath};

/// A created container and the resources that the shim holds for it.
pub(super) struct Container {
    pub(super) spec: ContainerSpec,
    pub(super) host: HostFacts,
    pub(super) init_process: InitProcess,
    pub(super) namespace: Option<Rc<UserNamespace>>,
    /// The output streams and their names: either two pipes or the terminal.
    pub(super) outputs: Vec<(OwnedFd, &'static str)>,
    /// The write end of standard input, while it is open.
    pub(super) stdin: Option<OwnedFd>,
    pub(super) terminal: Option<OwnedFd>,
}

impl Container {
    /// Starts the command. The daemon has added the network interfaces by now.
    pub(super) fn start(&mut self) -> Result<(), Failure> {
        network::set_interface_sysctls(self.init_process.pid.as_raw(), &self.spec.sysctls)
            .map_err(Failure::doing(FailureKind::Host, "set a sysctl"))?;
        self.init_process.start()
    }
}

pub(super) fn create(
    spec: &ContainerSpec,
    shared: SharedMounts,
    cgroup: &Cgroup,
    oci_runtime: &OciRuntime,
) -> Result<Container, Failure> {
    oci_runtime.check(spec)?;
    let mut spec = spec.clone();
    spec.sort_mounts();
    if spec.privileged {
        grant_all_privileges(&mut spec);
    }
    share::mount_all(&mut spec)?;
    subpath::mount_all(&mut spec)?;

    let namespace = create_user_namespace(&spec)?.map(Rc::new);
    let user = prepare_rootfs(&mut spec, namespace.as_deref())?;
    let devices = devices::find_all(&spec)?;
    mount_runtime_state().map_err(Failure::doing(FailureKind::Host, "mount a tmpfs for the container's state"))?;

    cgroup.create().map_err(Failure::doing(FailureKind::Host, "create the container's cgroup"))?;
    let mut spec = with_supported_limits(&spec, cgroup)?;
    let mut host = host(cgroup).map_err(Failure::doing(FailureKind::Host, "read the limits of the daemon"))?;
    host.has_device_controller = devices::restrict(&mut spec, &devices, cgroup)?;
    if spec.has_docker_defaults && host.has_device_controller {
        capabilities::add_mknod(&mut spec.privileges);
    }
    host.apparmor_profile = apparmor::prepare(&spec.privileges.apparmor)?;
    if oci_runtime.accepts_cgroup_view() && cgroup.has_v1() {
        host.cgroup_view = Some(mount_cgroup_view(cgroup, spec.privileged)?);
    }
    if let Some(namespace) = &namespace {
        map_mounts(&mut spec, namespace)?;
        host.network = Some(namespace.network());
    }
    etc::add_mounts(&mut spec).map_err(Failure::doing(FailureKind::Rootfs, "mount the files in /etc"))?;

    let failed = Failure::doing(FailureKind::Host, "write the container's configuration");
    let mut config = oci::config(&spec, &user, &devices, &host, oci_runtime.installs_filter());
    let is_native = *oci_runtime == OciRuntime::Native;
    // In these cases we switch users ourselves. libcontainer does not enter our user namespace, install our seccomp
    // filter without no-new-privileges, or change the owner of a terminal.
    let identity = if is_native && (namespace.is_some() || spec.privileges.new_privileges || spec.tty) {
        Some(Identity::defer(&mut config["process"], &spec, &user, &host, namespace.as_ref()).map_err(&failed)?)
    } else {
        None
    };
    if is_native {
        hooks::wrap(&mut config, &absolute("")?);
    }
    let are_mounts_deferred = is_native && classic_mounts::are_needed();
    if are_mounts_deferred {
        classic_mounts::defer(&mut config, &open_root(&spec)?)?;
    }
    fs::write(bundle::CONFIG, config.to_string()).map_err(failed)?;

    let (streams, ends) = open_streams(&spec, spec.host_id(user.uid))
        .map_err(Failure::doing(FailureKind::Host, "open the pipes of the container"))?;
    let created = oci_runtime.create(&spec, streams, identity).map_err(hooks::explain);
    let created =
        created.map_err(|failure| classic_mounts::failure().filter(|_| are_mounts_deferred).unwrap_or(failure));

    if host.cgroup_view.is_some() {
        // The container now has its own copy of this mount.
        let _ = umount2(bundle::CGROUPS, MntFlags::MNT_DETACH);
    }
    let _ = fs::write("/proc/self/oom_score_adj", host.oom_score_adj.to_string());
    let (init_process, terminal) = created?;

    if spec.tuning != Tuning::default() {
        let applied = Resources { limits: spec.limits, tuning: &Tuning::default() };
        cgroup.update(applied, Resources { tuning: &spec.tuning, ..applied }).map_err(Failure::host)?;
    }

    dev_mounts::attach(&spec, init_process.pid.as_raw())?;
    shared.attach(init_process.pid.as_raw())?;
    if spec.network() == Namespace::Private {
        network::bring_up_loopback(init_process.pid.as_raw())
            .map_err(Failure::doing(FailureKind::Host, "bring up the loopback interface"))?;
    }
    let container = assemble(spec, host, init_process, ends, terminal)
        .map_err(Failure::doing(FailureKind::Host, "take over the streams of the container"))?;
    Ok(Container { namespace, ..container })
}

/// Applies the options that `privileged` implies. Profiles that the spec names still apply.
fn grant_all_privileges(spec: &mut ContainerSpec) {
    spec.unmasked = true;

    let privileges = &mut spec.privileges;
    privileges.cap_add = vec!["ALL".to_owned()];
    privileges.cap_drop.clear();
    privileges.unfiltered |= privileges.seccomp_profile.is_none();
    if privileges.apparmor == AppArmor::BuiltIn {
        privileges.apparmor = AppArmor::Inherited;
    }
}

pub(super) fn create_user_namespace(spec: &ContainerSpec) -> Result<Option<UserNamespace>, Failure> {
    let namespace = spec.user_namespace.map(UserNamespace::new).transpose();
    namespace.map_err(Failure::doing(FailureKind::Host, "create a user namespace"))
}

/// Replaces the sources of bind mounts and volumes with ID-mapped mounts for the user namespace.
pub(super) fn map_mounts(spec: &mut ContainerSpec, namespace: &UserNamespace) -> Result<(), Failure> {
    create_nested_mount_points(&spec.mounts);
    for (number, mount) in spec.mounts.iter_mut().enumerate() {
        if let MountSource::Bind(path) | MountSource::Volume { directory: path, .. } = &mut mount.source {
            let name = format!("{}-{number}", bundle::MOUNT);
            namespace.mount_mapped(path, &name)?;
            *path = absolute(&name)?;
        }
    }
    Ok(())
}

/// Creates the mount points that are inside volumes. The host's root user cannot create them in an ID-mapped mount.
fn create_nested_mount_points(mounts: &[Mount]) {
    for inner in mounts {
        let target = Path::new(&inner.target);
        let enclosing = mounts.iter().filter(|outer| outer.target != inner.target && target.starts_with(&outer.target));
        let Some(outer) = enclosing.max_by_key(|outer| outer.target.len()) else { continue };

        if let MountSource::Volume { directory, .. } = &outer.source
            && let Ok(top) = File::open(directory)
            && let Ok(path) = target.strip_prefix(&outer.target)
        {
            let is_file =
                matches!(&inner.source, MountSource::Bind(from) | MountSource::BindSlave(from) if !from.is_dir());
            // The path may lead out of the volume through a link. The OCI runtime reports a missing mount point.
            let _ = Root::new(top.into(), 0).create_mount_point(&path.to_string_lossy(), !is_file);
        }
    }
}

/// Mounts a tmpfs for the OCI runtime's state, which is written often and read only by this shim.
fn mount_runtime_state() -> io::Result<()> {
    bundle::create_private_dir(Path::new(bundle::LIBCONTAINER))?;
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    Ok(mount(Some("tmpfs"), bundle::LIBCONTAINER, Some("tmpfs"), flags, Some("mode=700,size=4m"))?)
}

fn mount_cgroup_view(cgroup: &Cgroup, is_writable: bool) -> Result<PathBuf, Failure> {
    let failed = Failure::doing(FailureKind::Host, "mount the container's cgroups");
    bundle::create_private_dir(Path::new(bundle::CGROUPS)).map_err(&failed)?;
    cgroup.mount_view(Path::new(bundle::CGROUPS), is_writable).map_err(&failed)?;
    absolute(bundle::CGROUPS)
}

/// The shim's ends of a container's pipes.
struct PipeEnds {
    outputs: Vec<(OwnedFd, &'static str)>,
    stdin: Option<OwnedFd>,
}

fn open_streams(spec: &ContainerSpec, owner: u32) -> io::Result<(Streams, PipeEnds)> {
    if spec.tty {
        let ends = PipeEnds { outputs: Vec::new(), stdin: None };
        return Ok((Streams::Console(ConsoleSocket::bind(bundle::CONSOLE)?), ends));
    }

    let (stdout, stdout_end) = pipe2(OFlag::O_CLOEXEC)?;
    let (stderr, stderr_end) = pipe2(OFlag::O_CLOEXEC)?;
    let (stdin_end, stdin) = if spec.stdin {
        let (read_end, write_end) = pipe2(OFlag::O_CLOEXEC)?;
        (read_end, Some(write_end))
    } else {
        (File::open("/dev/null")?.into(), None)
    };

    let ends = PipeEnds { outputs: vec![(stdout, "stdout"), (stderr, "stderr")], stdin };
    let streams = Streams::Pipes { stdin: stdin_end, stdout: stdout_end, stderr: stderr_end };
    streams.set_owner(owner)?;
    Ok((streams, ends))
}

fn assemble(
    spec: ContainerSpec,
    host: HostFacts,
    init_process: InitProcess,
    mut ends: PipeEnds,
    terminal: Option<OwnedFd>,
) -> io::Result<Container> {
    if let Some(terminal) = &terminal {
        ends.outputs.push((terminal.try_clone()?, "stdout"));
        ends.stdin = if spec.stdin { Some(terminal.try_clone()?) } else { None };
    }
    Ok(Container { spec, host, init_process, namespace: None, outputs: ends.outputs, stdin: ends.stdin, terminal })
}

/// Mounts the layers, and prepares files, directories and volumes as Docker does. Returns the user to run as.
fn prepare_rootfs(spec: &mut ContainerSpec, namespace: Option<&UserNamespace>) -> Result<User, Failure> {
    rootfs::mount_layers(spec, namespace)?;
    let root = open_root(spec)?;
    etc::write(&root, spec).map_err(Failure::doing(FailureKind::Rootfs, "write /etc in the container"))?;
    if spec.has_docker_defaults {
        inherit_tmpfs_modes(&root, &mut spec.mounts);
    }

    root.create_dir(&spec.cwd).map_err(|errno| {
        let reason = errno.desc().to_lowercase();
        Failure::new(FailureKind::WorkingDirectory, format!("working directory {:?}: {reason}", spec.cwd))
    })?;
    for mount in &spec.mounts {
        prepare_mount(&root, &mount.target, &mount.source)?;
    }
    // This comes after the volumes are filled, because only an empty volume gets the image's files.
    create_mounted_working_directory(spec);

    resolve_user(&root, spec, &spec.user, &spec.groups)
}

/// Creates the working directory in the writable volume or bind mount that covers it, as Docker does.
fn create_mounted_working_directory(spec: &ContainerSpec) {
    let cwd = Path::new(&spec.cwd);
    // The mounts are sorted, so the innermost one comes last.
    let Some(mount) = spec.mounts.iter().rfind(|mount| cwd.starts_with(&mount.target)) else { return };

    if let MountSource::Bind(top) | MountSource::BindSlave(top) | MountSource::Volume { directory: top, .. } =
        &mount.source
        && !mount.readonly
        && let Ok(path) = cwd.strip_prefix(&mount.target)
        && let Ok(root) = Root::open(&top.to_string_lossy(), 0)
    {
        // The path may lead out of the mount through a link. The OCI runtime reports a missing directory.
        let _ = root.create_dir(&path.to_string_lossy());
    }
}

/// Gives each tmpfs without a mode the mode of the directory that it covers.
fn inherit_tmpfs_modes(root: &Root, mounts: &mut [Mount]) {
    for mount in mounts {
        if let MountSource::Tmpfs { mode: mode @ None, .. } = &mut mount.source
            && let Some(directory) = root.directory(&mount.target)
        {
            *mode = fstat(directory).ok().map(|status| status.st_mode & 0o7777);
        }
    }
}

pub(super) fn open_root(spec: &ContainerSpec) -> Result<Root, Failure> {
    Root::open(bundle::ROOTFS, spec.host_id(0))
        .map_err(Failure::doing(FailureKind::Rootfs, "open the root file system of the container"))
}

pub(super) fn resolve_user(root: &Root, spec: &ContainerSpec, user: &str, groups: &[String]) -> Result<User, Failure> {
    let group = root.read_text("/etc/group");
    let resolved = user::resolve(user, &root.read_text("/etc/passwd"), &group).and_then(|mut user| {
        user::add_groups(&mut user, groups, &group)?;
        Ok(user)
    });
    let user = resolved.map_err(|message| Failure::new(FailureKind::User, message))?;

    if spec.user_namespace.is_some() {
        user_namespace::check(&user)?;
    }
    Ok(user)
}

pub(super) fn prepare_mount(root: &Root, target: &str, source: &MountSource) -> Result<(), Failure> {
    let missing = |what: &str, path: &Path| {
        Failure::new(FailureKind::Mount, format!("{what} {} does not exist on this node", path.display()))
    };

    match source {
        MountSource::Bind(path) | MountSource::BindSlave(path) if !path.exists() => {
            Err(missing("the bind source", path))
        }
        MountSource::Bind(_) | MountSource::BindSlave(_) | MountSource::Tmpfs { .. } => Ok(()),
        MountSource::Volume { directory, .. } if !directory.is_dir() => {
            Err(missing("the volume's directory", directory))
        }
        MountSource::Volume { directory, copy, .. } => {
            root.create_link_target(target).map_err(|errno| {
                Failure::new(FailureKind::Mount, format!("cannot create the directory that {target} links to: {errno}"))
            })?;

            // There is nothing to copy if the target is missing from the image or is not a directory.
            let Some(inside) = root.directory(target).filter(|_| *copy) else { return Ok(()) };
            let failed =
                |error| Failure::new(FailureKind::Mount, format!("cannot fill the volume at {target}: {error}"));
            copy_up::fill(&inside, directory, root.owner).map_err(failed)
        }
    }
}

/// Rejects limits that this host cannot enforce, or removes them if the spec sets `where_possible`.
fn with_supported_limits(spec: &ContainerSpec, cgroup: &Cgroup) -> Result<ContainerSpec, Failure> {
    let mut spec = spec.clone();
    let limits = &mut spec.limits;
    let where_possible = limits.where_possible;
    let drop_if_missing = |limit: &mut Option<u64>, controller: &str| {
        if limit.is_none() || cgroup.group_with(controller).is_some() {
            return Ok(());
        }
        if where_possible {
            *limit = None;
            return Ok(());
        }
        Err(Failure::host(format!(
            "the limit on {controller} cannot be enforced: this node's cgroups have no {controller} controller; \
             enable the controller in the kernel, remove the limit, or start the node with --limits-where-possible"
        )))
    };

    drop_if_missing(&mut limits.memory_bytes, "memory")?;
    drop_if_missing(&mut limits.nano_cpus, "cpu")?;
    drop_if_missing(&mut limits.pids_max, "pids")?;
    Ok(spec)
}

/// Makes this shim one of the OOM killer's last choices, because its container would die with it. Returns the score
/// that is in force, which stays unchanged without `CAP_SYS_RESOURCE`.
fn avoid_oom_killer() -> io::Result<i32> {
    let _ = fs::write("/proc/self/oom_score_adj", "-998");
    Ok(fs::read_to_string("/proc/self/oom_score_adj")?.trim().parse().unwrap_or_default())
}

fn host(cgroup: &Cgroup) -> io::Result<HostFacts> {
    let status = fs::read_to_string("/proc/self/status")?;
    let permitted = status.lines().find_map(|line| line.strip_prefix("CapPrm:")).unwrap_or_default();

    Ok(HostFacts {
        capabilities: u64::from_str_radix(permitted.trim(), 16).unwrap_or_default(),
        ulimits: hard_limits(),
        oom_score_adj: avoid_oom_killer()?,
        cgroup_paths: cgroup.paths_inside(),
        cgroup_view: None,
        network: None,
        has_device_controller: false,
        apparmor_profile: None,
        has_swap_limit: cgroup.has_swap_limit(),
        thermal_paths: thermal_paths(),
    })
}

fn thermal_paths() -> Vec<String> {
    let processors = std::fs::read_dir("/sys/devices/system/cpu").into_iter().flatten().flatten();
    let paths = processors.map(|processor| processor.path().join("thermal_throttle"));
    paths.filter(|path| path.exists()).map(|path| path.display().to_string()).collect()
}

#[expect(unsafe_code, reason = "nix supports only some of the resource limits")]
fn hard_limits() -> BTreeMap<&'static str, u64> {
    let mut limits = BTreeMap::new();
    for (name, resource) in oci::ULIMITS {
        let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
        // SAFETY: The pointer refers to a valid `rlimit`, which the kernel fills in.
        if unsafe { libc::getrlimit(resource, &raw mut limit) } == 0 {
            limits.insert(name, limit.rlim_max);
        }
    }
    limits
}

/// Returns the absolute path of a file in the bundle, for programs that change their working directory.
pub(super) fn absolute(name: &str) -> Result<PathBuf, Failure> {
    let here = env::current_dir().map_err(Failure::doing(FailureKind::Host, "find the bundle"))?;
    Ok(here.join(name))
}
