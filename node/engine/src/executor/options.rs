//! Validates a service's container options, and adds those that only tasks have to the runtime's spec.

use std::path::{Path, PathBuf};

use shoal_cluster::intent::model::service::TaskSpec;
use shoal_cluster::intent::model::service::container::{
    ContainerOptions, ExtraHost, Mount, MountSource, VolumeOptions,
};
use shoal_cluster::intent::model::service::runtime::AppArmor;
use shoal_containers::{self as runtime, ContainerSpec};

use super::settings::{self, shared_memory};
use super::{files, labels};
use crate::container::docker_paths;
use crate::container::logs::{LogContext, LogOptions};
use crate::container::spec::Defaults;

/// Rejects container options that are invalid on every node.
///
/// Anything that depends on the node, such as a host path or a user name, is checked when the task starts.
pub fn check(task: &TaskSpec) -> Result<(), String> {
    labels::check_host_access(task).map_err(|error| error.to_string())?;

    let defaults = Defaults { cgroup_parent: "shoal", ..Defaults::default() };
    let mut spec = settings::requested(task).spec("check", &defaults).map_err(|error| error.to_string())?;

    // These fields depend on the image or on templates.
    spec.layers = vec![PathBuf::from("/layer")];
    spec.args = vec!["command".to_owned()];
    spec.env.clear();
    spec.cwd.clear();
    spec.hostname.clear();
    spec.user.clear();
    // A service's profile must be JSON, so the names that `--security-opt` accepts are invalid here.
    spec.privileges.seccomp_profile.clone_from(&task.container.seccomp_profile);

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
        .chain(labels::devices(&task.labels).map(|device| device.path_on_host.into()))
}

/// Adds a task's host entries, mounts, AppArmor profile and user namespace to its container spec.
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
    spec.hosts.extend(options.hosts.iter().map(|ExtraHost { address, names }| (*address, names.join(" "))));

    let is_created = |mount: &Mount| shared_memory(mount).is_none() || options.tmpfs_owners.contains_key(&mount.target);
    let mounts = options.mounts.iter().enumerate().filter(|(_, mount)| is_created(mount));
    spec.mounts = mounts.map(|(number, mount)| runtime_mount(options, mount, |name| directory(number, name))).collect();
    spec.mounts.extend(files::mounts(&options.files, secrets));
    spec.subpaths.clone_from(&options.subpaths);
    for (target, (uid, gid)) in &options.tmpfs_owners {
        spec.tmpfs_options.insert(target.clone(), vec![format!("uid={uid}"), format!("gid={gid}")]);
    }
    let shared = options.propagation.iter().filter(|(_, mode)| mode.is_shared());
    spec.shared_mounts = shared.map(|(target, _)| target.clone()).collect();

    // For `--security-opt`, `docker-default` means the built-in profile, which a node without AppArmor skips. A
    // profile that a service names is always required.
    if let Some(AppArmor::Profile(name)) = &options.apparmor {
        spec.privileges.apparmor = runtime::AppArmor::Named(name.clone());
    }

    labels::apply(&task.labels, spec)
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

#[cfg(test)]
mod tests {
    use shoal_cluster::intent::model::service::ImageRef;
    use shoal_cluster::intent::model::service::container::{Ulimit, VolumeName};

    use super::settings::SHARED_MEMORY;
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
    fn access_to_the_host_is_opt_in_and_checked() {
        let spec_of = |task: &TaskSpec| settings::requested(task).spec("task", &Defaults::default()).unwrap();
        for (label, on, off) in [(labels::PRIVILEGED, "on", "off"), (labels::PID, "host", "private")] {
            let mut task = task(|_| ());
            for value in [off, on] {
                task.labels.insert(label.to_owned(), value.to_owned());
                assert_eq!(check(&task), Ok(()));

                let spec = spec_of(&task);
                let granted = [spec.privileged, spec.namespaces.pid == runtime::Namespace::Host];
                assert_eq!(granted, [value == "on", value == "host"], "{label}={value}");
            }

            task.labels.insert(labels::USERNS.to_owned(), "private".to_owned());
            assert!(check(&task).unwrap_err().contains("user namespace"), "{label}");
            task.labels.insert(label.to_owned(), "true".to_owned());
            assert!(check(&task).unwrap_err().contains(&format!("must be {on} or {off}")), "{label}");
        }

        let mut hardened = task(|options| options.capabilities_dropped = vec!["ALL".to_owned()]);
        hardened.labels.insert(labels::PRIVILEGED.to_owned(), "on".to_owned());
        assert!(check(&hardened).unwrap_err().contains("dropped capabilities"));
    }

    #[test]
    fn tmpfs_at_dev_shm_sets_its_size() {
        let task = task(|options| options.mounts = vec![tmpfs("/a", None), tmpfs(SHARED_MEMORY, Some(1 << 20))]);
        let mut spec = settings::requested(&task).spec("task", &Defaults::default()).unwrap();
        apply(&task, &mut spec, Path::new("/files"), |_, _| PathBuf::new()).unwrap();

        assert_eq!((spec.shm_bytes, spec.mounts.len()), (Some(1 << 20), 1));
    }

    #[test]
    fn named_apparmor_profile_is_not_replaced() {
        let task = task(|options| options.apparmor = Some(AppArmor::Profile("docker-default".to_owned())));
        let mut spec = settings::requested(&task).spec("task", &Defaults::default()).unwrap();
        apply(&task, &mut spec, Path::new("/files"), |_, _| PathBuf::new()).unwrap();

        assert_eq!(spec.privileges.apparmor, runtime::AppArmor::Named("docker-default".to_owned()));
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
