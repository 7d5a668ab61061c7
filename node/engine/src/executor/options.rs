//! Translates a service's container options into the runtime's container spec.

use std::path::{Path, PathBuf};

use shoal_cluster::intent::model::service::TaskSpec;
use shoal_cluster::intent::model::service::container::{
    ContainerOptions, ExtraHost, Mount, MountSource, Ulimit, VolumeOptions,
};
use shoal_cluster::intent::model::service::runtime::AppArmor;
use shoal_containers::{self as runtime, ContainerSpec, Limits, Privileges};

use super::{files, labels};
use crate::container::docker_paths;
use crate::container::logs::{LogContext, LogOptions};

/// Every container has shared memory at this path. A tmpfs mount here only sets its size.
const SHARED_MEMORY: &str = "/dev/shm";

/// Rejects container options that are invalid on every node.
///
/// Anything that depends on the node, such as a host path or a user name, is checked when the task starts.
pub fn check(task: &TaskSpec) -> Result<(), String> {
    let mut spec = ContainerSpec {
        id: "check".to_owned(),
        layers: vec![PathBuf::from("/layer")],
        args: vec!["command".to_owned()],
        cgroup_parent: "shoal".to_owned(),
        ..ContainerSpec::default()
    };
    apply(task, &mut spec, Path::new("/files"), |_, _| PathBuf::from("/volume"))?;
    LogContext::check(&LogOptions::parse(&task.container)?)?;
    spec.check().map_err(|error| error.to_string())
}

/// Returns the host paths and devices that a task requires, except for templated paths and Docker's own paths.
pub fn host_paths(task: &TaskSpec) -> impl Iterator<Item = PathBuf> {
    let bind_paths = task.container.mounts.iter().filter_map(|mount| match &mount.source {
        MountSource::Bind(path) | MountSource::BindSlave(path) => Some(path),
        MountSource::Volume { .. } | MountSource::Tmpfs { .. } => None,
    });
    let plain = bind_paths.filter(|path| !path.contains("{{") && !docker_paths::has_substitute(Path::new(path)));
    plain
        .map(|path| Path::new(path).components().collect())
        .chain(labels::devices(&task.labels).map(|device| device.host))
}

/// Applies a task's options to its container spec.
///
/// `secrets` is the directory with the task's secrets and configs. `directory` returns the path of a volume, given the
/// index of the mount and the volume's name, if it has one.
pub(super) fn apply(
    task: &TaskSpec,
    spec: &mut ContainerSpec,
    secrets: &Path,
    directory: impl Fn(usize, Option<&str>) -> PathBuf,
) -> Result<(), String> {
    let options = &task.container;
    spec.readonly_rootfs = task.read_only;
    spec.limits = Limits {
        memory_bytes: task.limits.memory_bytes,
        nano_cpus: task.limits.nano_cpus,
        pids_max: task.limits.pids_max,
        ..Limits::default()
    };
    spec.groups.clone_from(&options.groups);
    spec.host_network = options.host_network;
    spec.init = options.init;
    spec.tty = options.tty;
    spec.stdin = options.open_stdin;
    spec.hosts.extend(options.hosts.iter().map(|ExtraHost { address, names }| (*address, names.join(" "))));

    spec.shm_bytes = options.mounts.iter().find_map(shared_memory);
    let mounts = options.mounts.iter().enumerate().filter(|(_, mount)| shared_memory(mount).is_none());
    spec.mounts = mounts.map(|(number, mount)| runtime_mount(options, mount, |name| directory(number, name))).collect();
    spec.mounts.extend(files::mounts(&options.files, secrets));
    spec.subpaths.clone_from(&options.subpaths);
    let shared = options.propagation.iter().filter(|(_, mode)| mode.is_shared());
    spec.shared_mounts = shared.map(|(target, _)| target.clone()).collect();

    spec.ulimits = options.ulimits.iter().map(ulimit).collect();
    spec.sysctls.clone_from(&options.sysctls);
    spec.privileges = privileges(options);
    spec.oom_score_adj = options.oom_score_adj;

    let log = LogOptions::parse(options)?;
    spec.log = log.limits;
    spec.log_storage = log.storage;
    labels::apply(&task.labels, spec)
}

/// Returns the size of a mount that only sets the size of `/dev/shm`.
fn shared_memory(mount: &Mount) -> Option<u64> {
    match mount.source {
        MountSource::Tmpfs { bytes_max, mode: None } if mount.target == SHARED_MEMORY && !mount.read_only => bytes_max,
        MountSource::Tmpfs { .. } | MountSource::Bind(_) | MountSource::BindSlave(_) | MountSource::Volume { .. } => {
            None
        }
    }
}

fn runtime_mount(
    options: &ContainerOptions,
    mount: &Mount,
    directory: impl Fn(Option<&str>) -> PathBuf,
) -> runtime::Mount {
    // As in Docker, a trailing slash is ignored even if the source is a file.
    let source = match &mount.source {
        MountSource::Bind(path) => runtime::MountSource::Bind(Path::new(path).components().collect()),
        MountSource::BindSlave(path) => runtime::MountSource::BindSlave(Path::new(path).components().collect()),
        MountSource::Volume { name, no_copy, labels: _ } => {
            let directory = directory(name.as_ref().map(|name| name.as_str()));
            let from = name.as_ref().and_then(|name| options.volume_options.get(name)).map(file_system);
            runtime::MountSource::Volume { directory, copy: !no_copy, from }
        }
        MountSource::Tmpfs { bytes_max, mode } => runtime::MountSource::Tmpfs { bytes_max: *bytes_max, mode: *mode },
    };
    runtime::Mount { target: mount.target.clone(), readonly: mount.read_only, source }
}

fn file_system(volume: &VolumeOptions) -> runtime::FileSystem {
    let VolumeOptions { kind, device, options } = volume.clone();
    runtime::FileSystem { kind, device, options }
}

fn ulimit(ulimit: &Ulimit) -> runtime::Ulimit {
    let limit = |limit: i64| u64::try_from(limit).unwrap_or(u64::MAX);
    runtime::Ulimit { name: ulimit.name.clone(), soft: limit(ulimit.soft), hard: limit(ulimit.hard) }
}

fn privileges(options: &ContainerOptions) -> Privileges {
    Privileges {
        cap_add: options.capabilities_added.clone(),
        cap_drop: options.capabilities_dropped.clone(),
        new_privileges: options.new_privileges,
        unfiltered: options.unfiltered,
        seccomp_profile: options.seccomp_profile.clone(),
        apparmor: match &options.apparmor {
            None | Some(AppArmor::Disabled) => runtime::AppArmor::Inherited,
            Some(AppArmor::Default) => runtime::AppArmor::BuiltIn,
            Some(AppArmor::Profile(name)) => runtime::AppArmor::Named(name.clone()),
        },
    }
}

#[cfg(test)]
mod tests {
    use shoal_cluster::intent::model::service::ImageRef;
    use shoal_cluster::intent::model::service::container::VolumeName;

    use super::*;

    fn task(change: impl Fn(&mut ContainerOptions)) -> TaskSpec {
        let mut task = TaskSpec::new(ImageRef { reference: "web:1".to_owned(), digest: None });
        change(&mut task.container);
        task
    }

    fn tmpfs(target: &str, bytes_max: Option<u64>) -> Mount {
        Mount { target: target.to_owned(), read_only: false, source: MountSource::Tmpfs { bytes_max, mode: None } }
    }

    #[test]
    fn invalid_options_are_rejected_early() {
        assert_eq!(check(&task(|_| ())), Ok(()));

        let named = |name: &str| vec![name.to_owned()];
        let error_of = |task: TaskSpec| check(&task).unwrap_err();
        assert!(error_of(task(|options| options.capabilities_added = named("FLY"))).contains("FLY"));
        let sysctl = ("kernel.panic".to_owned(), "1".to_owned());
        assert!(error_of(task(|options| options.sysctls = [sysctl.clone()].into())).contains("kernel.panic"));
        assert!(error_of(task(|options| options.mounts = vec![tmpfs("/proc/x", None)])).contains("/proc/x"));
        let ulimit = Ulimit { name: "nope".to_owned(), soft: 1, hard: 1 };
        assert!(error_of(task(|options| options.ulimits = vec![ulimit.clone()])).contains("nope"));

        let labelled = |label: &str, value: &str| {
            let mut task = task(|_| ());
            task.labels.insert(label.to_owned(), value.to_owned());
            task
        };
        assert!(error_of(labelled(labels::USERNS, "mine")).contains("neither private nor host"));
        assert!(error_of(labelled(labels::DEVICES, "/dev/fuse:/etc/fuse")).contains("below /dev"));
        assert!(error_of(labelled(labels::DEVICES, "/dev/fuse:x")).contains("must be a combination of r, w and m"));
    }

    #[test]
    fn tmpfs_at_dev_shm_sets_its_size() {
        let mut spec = ContainerSpec::default();
        let mounts = vec![tmpfs("/a", None), tmpfs(SHARED_MEMORY, Some(1 << 20))];
        apply(&task(|options| options.mounts.clone_from(&mounts)), &mut spec, Path::new("/files"), |_, _| {
            PathBuf::new()
        })
        .unwrap();

        assert_eq!((spec.shm_bytes, spec.mounts.len()), (Some(1 << 20), 1));
    }

    #[test]
    fn volumes_keep_their_mount_index() {
        let volume = |name: Option<&str>| MountSource::Volume {
            name: name.map(|name| VolumeName::new(name).unwrap()),
            no_copy: name.is_none(),
            labels: Default::default(),
        };
        let at = |target: &str, source| Mount { target: target.to_owned(), read_only: false, source };
        let mounts = vec![tmpfs(SHARED_MEMORY, Some(9)), at("/a", volume(Some("data"))), at("/b", volume(None))];
        let mut spec = ContainerSpec::default();
        let directory = |number: usize, name: Option<&str>| PathBuf::from(format!("/{number}{}", name.unwrap_or("-")));
        apply(&task(|options| options.mounts.clone_from(&mounts)), &mut spec, Path::new("/files"), directory).unwrap();

        let source =
            |directory: &str, copy| runtime::MountSource::Volume { directory: directory.into(), copy, from: None };
        assert_eq!(spec.mounts[0].source, source("/1data", true));
        assert_eq!(spec.mounts[1].source, source("/2-", false));
    }
}
