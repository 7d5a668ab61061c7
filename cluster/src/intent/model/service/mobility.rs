//! Determines whether shoal may move the healthy tasks of a service by itself.
//!
//! See `docs/internals/placement.md#which-services-move`.

use super::container::{ContainerOptions, MountSource};
use super::mounts::{MountClass, is_within};
use super::runtime::AppArmor;
use super::{Mode, REBALANCE_LABEL, Service, ServiceSpec, TaskSpec};
use crate::intent::model::update::Verdict;

/// What is known about moving a healthy task to another node. Later variants are more restrictive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Mobility {
    /// Placement checks everything that the task needs, or the operator has decided with [`REBALANCE_LABEL`].
    Free,
    /// The task uses something that another host may lack, or that may differ there. It is not rebalanced.
    NeedsHost,
}

impl Service {
    /// Returns the most restrictive mobility of the revisions that slots may still start under this verdict.
    pub(crate) fn mobility(&self, verdict: Verdict) -> Mobility {
        if self.spec.mode != Mode::Replicated || self.spec.labels.contains_key(REBALANCE_LABEL) {
            return Mobility::Free;
        }
        self.in_use(verdict).map(ServiceSpec::mobility).max().unwrap_or(Mobility::Free)
    }

    /// Returns `true` if format 18, which has no claims for host paths and anonymous volumes, pins the slots instead.
    pub(crate) fn is_pinned_in_format_18(&self, verdict: Verdict) -> bool {
        self.spec.mode == Mode::Replicated
            && !self.spec.labels.contains_key(REBALANCE_LABEL)
            && self.in_use(verdict).any(|spec| spec.task.leaves_data_in_format_18())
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
        if self.task.runs_on_any_host() && !self.endpoint.is_on_hosts() {
            // Clients reach a `mode=host` port at the address of one node, and it may be in use on another.
            Mobility::Free
        } else {
            Mobility::NeedsHost
        }
    }
}

impl TaskSpec {
    /// Repeats the rule of release 0.5.0, because the nodes of both releases must compute the same plan.
    fn leaves_data_in_format_18(&self) -> bool {
        self.container.mounts.iter().any(|mount| {
            let path = match &mount.source {
                MountSource::Volume { name: None, .. } => return true,
                MountSource::Volume { name: Some(name), .. } => {
                    self.container.volume_options.get(name).map(|options| &options.device)
                }
                MountSource::Bind(path) | MountSource::BindSlave(path) if !path.ends_with(".sock") => Some(path),
                MountSource::Bind(_) | MountSource::BindSlave(_) | MountSource::Tmpfs { .. } => None,
            };
            path.is_some_and(|path| {
                let is_volatile = ["/dev", "/proc", "/run", "/sys", "/var/run"].iter().any(|it| is_within(path, it));
                !mount.read_only && path.starts_with('/') && !path.starts_with("//") && !is_volatile
            })
        })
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

        let has_only_own_mounts = mounts.iter().all(|mount| match self.container.classify(mount) {
            // Placement keeps a task with its local volumes, and nodes report the anonymous volumes that have changed.
            MountClass::NotData | MountClass::Volume(_) | MountClass::Anonymous => true,
            // A path can have other contents on each host, and only an attempt shows whether a node can mount a share.
            MountClass::HostObject | MountClass::HostFiles(_) | MountClass::HostPath(_) | MountClass::Share(_) => false,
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
            && !self.is_privileged()
            && !self.has_host_pids()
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
    use super::Mobility::{Free, NeedsHost};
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
    fn only_standard_host_paths_are_the_same_on_every_node() {
        for (path, read_only, expected) in [
            ("/srv/db", false, NeedsHost),
            ("/srv/db", true, NeedsHost),
            ("/srv/agent.sock", false, NeedsHost),
            ("/etc/localtime", false, Free),
            ("/usr/share/zoneinfo/Europe/Paris", true, Free),
            ("/etc/ssl/certs/site.pem", true, NeedsHost),
        ] {
            assert_eq!(of_mount(MountSource::Bind(path.into()), read_only), expected, "{path}");
        }

        let anonymous = MountSource::Volume { name: None, no_copy: false, labels: BTreeMap::new() };
        assert_eq!(of_mount(anonymous, false), Free);
        assert_eq!(of_mount(MountSource::Tmpfs { bytes_max: None, mode: None }, false), Free);
    }

    #[test]
    fn format_18_pins_what_release_0_5_0_pins() {
        for (path, read_only, expected) in [
            ("/srv/db", false, true),
            ("/", false, true),
            ("/etc/localtime", false, true),
            ("/srv/db", true, false),
            ("/srv/agent.sock", false, false),
            ("/run", false, false),
        ] {
            let mut task = TaskSpec::new(ImageRef { reference: "db".into(), digest: None });
            task.container.mounts.push(Mount {
                target: "/data".into(),
                read_only,
                source: MountSource::Bind(path.into()),
            });
            assert_eq!(task.leaves_data_in_format_18(), expected, "{path}");
        }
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
        assert_eq!([":/films", "//nas/films", "/srv/db"].map(of_share), [NeedsHost; 3]);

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
            ("shoal.privileged", "on", NeedsHost),
            ("shoal.privileged", "off", Free),
            ("shoal.pid", "host", NeedsHost),
            ("tier", "back", Free),
        ] {
            let labels = BTreeMap::from([(String::from(key), String::from(value))]);
            assert_eq!(mobility(|task| task.labels = labels), expected, "{key}={value}");
        }
        assert_eq!(mobility(|task| task.container.host_network = true), NeedsHost);
        assert_eq!(mobility(|task| task.container.apparmor = Some(AppArmor::Profile("mine".into()))), NeedsHost);
    }
}
