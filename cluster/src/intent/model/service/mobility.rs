//! Determines whether shoal may move the healthy tasks of a service by itself.
//!
//! See `docs/internals/placement.md#which-services-move`.

use super::container::{ContainerOptions, MountSource};
use super::runtime::AppArmor;
use super::{Mode, REBALANCE_LABEL, Service, ServiceSpec, TaskSpec};
use crate::intent::model::update::Verdict;

/// The paths that describe a host's own set-up. Every host has them, and a task that reads them works on any host.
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

fn is_standard(path: &str) -> bool {
    STANDARD_PATHS.contains(&path.trim_end_matches('/')) || path.starts_with("/usr/share/zoneinfo/")
}

/// What is known about moving a healthy task to another node. Later variants are more restrictive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Mobility {
    /// Placement checks everything that the task needs, or the operator has decided with [`REBALANCE_LABEL`].
    Free,
    /// The task uses something that another host may lack, or that may differ there. It is not rebalanced.
    NeedsHost,
    /// The task writes data that would stay on its host. Its slot is pinned, so it does not make room either.
    LeavesData,
}

impl Service {
    /// Returns the most restrictive mobility of the revisions that slots may still start under this verdict.
    pub(crate) fn mobility(&self, verdict: Verdict) -> Mobility {
        if self.spec.mode != Mode::Replicated || self.spec.labels.contains_key(REBALANCE_LABEL) {
            return Mobility::Free;
        }
        self.in_use(verdict).map(ServiceSpec::mobility).max().unwrap_or(Mobility::Free)
    }

    /// Returns `true` if the last update only replaces the tasks of the base, as `service update --force` does.
    pub(crate) fn is_forced_update(&self) -> bool {
        let Some(base) = self.base().map(|base| &base.spec) else { return false };
        let force_update = self.spec.task.force_update;
        force_update > base.task.force_update
            && self.spec.task == TaskSpec { force_update, ..base.task.clone() }
            && self.spec.placement.constraints == base.placement.constraints
    }
}

impl ServiceSpec {
    fn mobility(&self) -> Mobility {
        if self.task.has_anonymous_volume() || !self.task.written_host_paths().is_empty() {
            Mobility::LeavesData
        } else if self.task.runs_on_any_host() && !self.endpoint.is_on_hosts() {
            // Clients reach a `mode=host` port at the address of one node, and it may be in use on another.
            Mobility::Free
        } else {
            Mobility::NeedsHost
        }
    }
}

impl TaskSpec {
    /// Returns `true` if a task on another node would start without this task's data. System files are no such data,
    /// although they are often mounted without `:ro`.
    pub(crate) fn keeps_data_on_host(&self) -> bool {
        self.has_anonymous_volume() || self.written_host_paths().iter().any(|path| !is_standard(path))
    }

    fn has_anonymous_volume(&self) -> bool {
        self.container.mounts.iter().any(|mount| matches!(mount.source, MountSource::Volume { name: None, .. }))
    }

    /// Returns `true` if the task uses only options that are known to work alike on all eligible nodes.
    fn runs_on_any_host(&self) -> bool {
        // Every field is named, so that a new option does not compile until it has been classified.
        let ContainerOptions {
            mounts,
            host_network,
            apparmor,
            // These describe the mounts.
            volume_options: _,
            volume_templates: _,
            volume_drivers: _,
            propagation: _,
            subpaths: _,
            tmpfs_owners: _,
            // Placement checks these.
            generic_resources: _,
            architecture: _,
            // The daemon provides these on every node. It also fetches the image from the nodes that have it.
            groups: _,
            init: _,
            tty: _,
            open_stdin: _,
            files: _,
            hosts: _,
            dns: _,
            capabilities_added: _,
            capabilities_dropped: _,
            ulimits: _,
            sysctls: _,
            new_privileges: _,
            unfiltered: _,
            log: _,
            oom_score_adj: _,
            seccomp_profile: _,
            log_driver: _,
            templated_files: _,
            pins: _,
        } = &self.container;

        let has_only_own_mounts = mounts.iter().all(|mount| match &mount.source {
            MountSource::Tmpfs { .. } => true,
            // Placement keeps a task with its local volumes. Only an attempt shows whether a node can mount others.
            MountSource::Volume { name: Some(_), .. } => self.external_volume().is_none(),
            MountSource::Volume { name: None, .. } => false,
            // Any other path can have other contents on each host, even if it exists there.
            MountSource::Bind(path) | MountSource::BindSlave(path) => mount.read_only && is_standard(path),
        });
        let has_only_portable_labels = self.labels.iter().all(|(key, value)| match key.as_str() {
            "shoal.devices" => value.is_empty(),
            "shoal.apparmor" => matches!(value.as_str(), "unconfined" | "docker-default"),
            "shoal.userns" => value == "host",
            _ => true,
        });

        has_only_own_mounts
            && has_only_portable_labels
            && !host_network
            && matches!(apparmor, None | Some(AppArmor::Default | AppArmor::Disabled))
    }
}

#[cfg(test)]
mod tests {
    use alloc::collections::BTreeMap;
    use alloc::string::String;

    use super::super::ImageRef;
    use super::super::container::{Mount, VolumeName, VolumeOptions};
    use super::super::driver::VolumeDriver;
    use super::Mobility::{Free, LeavesData, NeedsHost};
    use super::*;
    use crate::name::Name;

    fn mobility(edit: impl FnOnce(&mut TaskSpec)) -> Mobility {
        let mut task = TaskSpec::new(ImageRef { reference: "db".into(), digest: None });
        edit(&mut task);
        ServiceSpec::new(Name::new("db").unwrap(), 1, task).mobility()
    }

    fn of_mount(source: MountSource, read_only: bool) -> Mobility {
        mobility(|task| task.container.mounts.push(Mount { target: "/data".into(), read_only, source }))
    }

    #[test]
    fn only_writable_host_paths_and_anonymous_volumes_leave_data() {
        for (path, read_only, expected) in [
            ("/srv/db", false, LeavesData),
            ("/", false, LeavesData),
            ("/running", false, LeavesData),
            ("/srv/db", true, NeedsHost),
            ("/srv/agent.sock", false, NeedsHost),
            ("/dev/dri", false, NeedsHost),
            ("/run", false, NeedsHost),
            ("/etc/localtime", true, Free),
            ("/etc/localtime", false, LeavesData),
            ("/usr/share/zoneinfo/Europe/Paris", true, Free),
            ("/etc/ssl/certs/site.pem", true, NeedsHost),
        ] {
            assert_eq!(of_mount(MountSource::Bind(path.into()), read_only), expected, "{path}");
            assert_eq!(of_mount(MountSource::BindSlave(path.into()), read_only), expected, "{path}");
        }

        let anonymous = MountSource::Volume { name: None, no_copy: false, labels: BTreeMap::new() };
        assert_eq!(of_mount(anonymous, false), LeavesData);
        assert_eq!(of_mount(MountSource::Tmpfs { bytes_max: None, mode: None }, false), Free);
    }

    #[test]
    fn named_volumes_depend_on_where_their_data_is() {
        let name = VolumeName::new("data").unwrap();
        let of_share = |device: &str| {
            mobility(|task| {
                let options = VolumeOptions { device: device.into(), ..VolumeOptions::default() };
                task.container.mounts.push(Mount::volume(name.clone()));
                task.container.volume_options.insert(name.clone(), options);
            })
        };
        assert_eq!([":/films", "//nas/films", "/srv/db"].map(of_share), [NeedsHost, NeedsHost, LeavesData]);

        let of_plugin = mobility(|task| {
            let driver = VolumeDriver { name: "rclone".into(), options: BTreeMap::new() };
            task.container.mounts.push(Mount::volume(name.clone()));
            task.container.volume_drivers.insert("/data".into(), driver);
        });
        assert_eq!(of_plugin, NeedsHost);
        assert_eq!(of_mount(Mount::volume(name).source, false), Free);
    }

    #[test]
    fn devices_profiles_and_the_host_network_need_the_host() {
        for (key, value, expected) in [
            ("shoal.devices", "/dev/ttyUSB0", NeedsHost),
            ("shoal.apparmor", "mine", NeedsHost),
            ("shoal.apparmor", "unconfined", Free),
            ("shoal.userns", "private", NeedsHost),
            ("tier", "back", Free),
        ] {
            let labels = BTreeMap::from([(String::from(key), String::from(value))]);
            assert_eq!(mobility(|task| task.labels = labels), expected, "{key}={value}");
        }
        assert_eq!(mobility(|task| task.container.host_network = true), NeedsHost);
        assert_eq!(mobility(|task| task.container.apparmor = Some(AppArmor::Profile("mine".into()))), NeedsHost);
    }
}
