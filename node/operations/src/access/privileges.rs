//! Lists the settings of a service that reach beyond its stack.
//!
//! The patterns in this file name every field, and must not use `..`. A new field of a spec then fails to compile
//! until it is classified here. A field that is bound to `_` is harmless.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use shoal_api::access::DEPLOY_KEYS_LABEL;
use shoal_cluster::intent::model::deployment::STACK_LABEL;
use shoal_cluster::intent::model::object::BUILT_IN;
use shoal_cluster::intent::model::service::container::{ContainerOptions, Mount, MountSource, VolumeName};
use shoal_cluster::intent::model::service::file::FileMount;
use shoal_cluster::intent::model::service::network::{Endpoint, Port};
use shoal_cluster::intent::model::service::runtime::AppArmor;
use shoal_cluster::intent::model::service::volume_template::{Part, VolumeTemplate};
use shoal_cluster::intent::model::service::{ServiceSpec, TaskSpec};

use super::ownership::{Ownership, aliases};
use super::stack_of;

/// The capabilities that a task has anyway. Hardened services drop all capabilities and add some of these again.
const DEFAULT_CAPABILITIES: &[&str] =
    &["CHOWN", "DAC_OVERRIDE", "FOWNER", "FSETID", "KILL", "NET_BIND_SERVICE", "SETGID", "SETPCAP", "SETUID"];
/// The prefixes of the labels that shoal, Docker's clients and common proxies act on.
const RESERVED_PREFIXES: &[&str] = &["shoal.", "com.docker.swarm.", "com.docker.compose.", "traefik.", "caddy"];

/// What a deploy key may do with a setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Class {
    /// The setting gives access to the host. It is fixed, and it [locks](is_locked) the service.
    Host,
    /// The key cannot add, change or remove the setting.
    Fixed,
    /// The setting refers to something outside the key's stacks. The key can only keep it or remove it.
    Shared,
    /// The setting is fixed unless all of the service's host names belong to the key.
    Route,
    Harmless,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Privilege {
    pub(super) class: Class,
    /// Names the setting in messages.
    pub(super) what: String,
    /// The whole setting, for comparisons. It can be confidential.
    value: String,
}

#[derive(Default)]
struct Privileges(BTreeSet<Privilege>);

/// Returns the class of one of shoal's labels. A label that is missing here is treated as [`Class::Host`].
pub(super) fn class_of_label(key: &str) -> Option<Class> {
    Some(match key.strip_prefix("shoal.")? {
        "partition"
        | "rebalance"
        | "writers"
        | "schedule"
        | "schedule.timezone"
        | "schedule.overlap"
        | "prefer-local"
        | "sticky"
        | "ipv6"
        | "stop-delay"
        | "canary"
        | "canary.for"
        | "canary.max-error-rate"
        | "canary.min-requests"
        | "reload-signal"
        | "gpu-vendor"
        | "problems.ignore"
        | "stack.rerun"
        | "https.ejection"
        | "https.drain" => Class::Harmless,
        "https" | "https.redirect" | "https.hsts" | "https.strip-prefix" | "https.compress" | "https.keep-alive"
        | "https.access-log" => Class::Route,
        name if name.starts_with("https.header.") => Class::Route,
        "allow"
        | "https.trusted-proxies"
        | "https.proxy-protocol"
        | "https.basic-auth"
        | "new-privileges"
        | "userns"
        | "apparmor"
        | "deploy-keys" => Class::Fixed,
        "devices" | "metadata" | "api" | "privileged" | "pid" => Class::Host,
        _ => return None,
    })
}

/// Returns `true` if a deploy key must not choose the code that a service runs, because that code reaches the host.
pub(super) fn is_locked(spec: &ServiceSpec) -> bool {
    reason_for_lock(spec).is_some()
}

/// Names a setting that locks a service.
pub(super) fn reason_for_lock(spec: &ServiceSpec) -> Option<String> {
    if spec.labels.get(DEPLOY_KEYS_LABEL).is_some_and(|value| value == "trusted") {
        return None;
    }
    Privileges::of_settings(spec).0.into_iter().find(|found| found.class == Class::Host).map(|found| found.what)
}

/// Returns all settings of a spec that the key cannot choose freely.
pub(super) fn of(ownership: &Ownership<'_>, spec: &ServiceSpec) -> BTreeSet<Privilege> {
    let mut found = Privileges::of_settings(spec);
    if spec.https_routes().is_ok_and(|routes| routes.iter().all(|(route, _)| ownership.has_host(&route.host))) {
        found.0.retain(|privilege| privilege.class != Class::Route);
    }

    found.add_networks(ownership, spec);
    found.add_ports(ownership, &spec.endpoint);
    found.add_files(ownership, &spec.task.container.files);
    found.add_volumes(ownership, &spec.task.container);
    found.0
}

impl Privileges {
    fn add(&mut self, class: Class, what: impl Into<String>, value: &dyn Debug) {
        let value = format!("{value:?}");
        self.0.insert(Privilege { class, what: what.into(), value });
    }

    /// Collects the privileges that do not depend on the key.
    fn of_settings(spec: &ServiceSpec) -> Self {
        let ServiceSpec {
            labels,
            task,
            // `commands` checks the name, and `of` checks the next two fields.
            name: _,
            networks: _,
            endpoint: _,
            mode: _,
            replicas: _,
            reserved: _,
            placement: _,
            update: _,
            rollback: _,
            verbatim: _,
        } = spec;
        let TaskSpec {
            labels: container_labels,
            container,
            // The image is checked when its name is resolved.
            image: _,
            command: _,
            args: _,
            env: _,
            workdir: _,
            user: _,
            hostname: _,
            read_only: _,
            stop_signal: _,
            stop_grace_ms: _,
            health: _,
            limits: _,
            restart: _,
            force_update: _,
        } = task;

        let mut found = Self::default();
        let stack = stack_of(labels);
        found.add_labels("label", labels, stack);
        found.add_labels("container label", container_labels, stack);
        found.add_options(container, stack);
        found
    }

    fn add_labels(&mut self, noun: &str, labels: &BTreeMap<String, String>, stack: Option<&str>) {
        for (key, value) in labels {
            let folded = key.to_lowercase();
            let class = match class_of_label(key) {
                Some(Class::Harmless) => continue,
                Some(class) => class,
                None if key.starts_with("shoal.") => Class::Host,
                None if key == STACK_LABEL && Some(value.as_str()) != stack => Class::Fixed,
                None if RESERVED_PREFIXES.iter().any(|prefix| folded.starts_with(prefix)) => Class::Fixed,
                None => continue,
            };
            self.add(class, format!("the {noun} {key}"), value);
        }
    }

    fn add_options(&mut self, options: &ContainerOptions, stack: Option<&str>) {
        let ContainerOptions {
            mounts,
            capabilities_added,
            new_privileges,
            unfiltered,
            host_network,
            generic_resources,
            volume_options,
            volume_drivers,
            propagation,
            oom_score_adj,
            seccomp_profile,
            apparmor,
            log_driver,
            // `add_files` and `add_volumes` check the next three fields.
            files: _,
            volume_templates: _,
            subpaths: _,
            // The runtime accepts only the parameters of the container's own namespaces.
            sysctls: _,
            groups: _,
            init: _,
            tty: _,
            open_stdin: _,
            hosts: _,
            dns: _,
            capabilities_dropped: _,
            ulimits: _,
            log: _,
            templated_files: _,
            pins: _,
            tmpfs_owners: _,
            architecture: _,
        } = options;

        // The daemon itself opens the sockets and files in the options of other drivers.
        let logs_elsewhere =
            log_driver.as_ref().is_some_and(|log| !["json-file", "local", "none"].contains(&&*log.name));
        let settings: [(bool, Class, &str, &dyn Debug); 10] = [
            (*host_network, Class::Host, "the host network", host_network),
            (*unfiltered, Class::Host, "the unconfined seccomp mode", unfiltered),
            (seccomp_profile.is_some(), Class::Host, "the seccomp profile", seccomp_profile),
            (!propagation.is_empty(), Class::Host, "the mount propagation", propagation),
            (!volume_drivers.is_empty(), Class::Host, "the volume driver", volume_drivers),
            (*new_privileges, Class::Fixed, "the permission to gain new privileges", new_privileges),
            (!matches!(apparmor, None | Some(AppArmor::Default)), Class::Fixed, "the AppArmor profile", apparmor),
            (*oom_score_adj < 0, Class::Fixed, "the negative OOM score", oom_score_adj),
            (!generic_resources.is_empty(), Class::Fixed, "the generic resources", generic_resources),
            (logs_elsewhere, Class::Fixed, "the log driver", log_driver),
        ];
        for (is_set, class, what, value) in settings {
            if is_set {
                self.add(class, what, value);
            }
        }

        for name in capabilities_added {
            if !DEFAULT_CAPABILITIES.contains(&name.trim_start_matches("CAP_")) {
                self.add(Class::Host, format!("the capability {name}"), name);
            }
        }
        for (name, share) in volume_options {
            self.add(Class::Host, format!("the options of the volume {name}"), share);
        }
        for mount in mounts {
            let Mount { source, target: _, read_only: _ } = mount;
            match source {
                MountSource::Bind(path) | MountSource::BindSlave(path) => {
                    self.add(Class::Host, format!("the bind mount of {path}"), mount);
                }
                MountSource::Volume { labels, name: _, no_copy: _ } => self.add_labels("volume label", labels, stack),
                MountSource::Tmpfs { bytes_max: _, mode: _ } => {}
            }
        }
    }

    fn add_networks(&mut self, ownership: &Ownership<'_>, spec: &ServiceSpec) {
        if spec.networks.is_empty() {
            self.add(Class::Shared, format!("the shared network {BUILT_IN}"), &());
        }

        for attachment in &spec.networks {
            let network = &attachment.network;
            let is_own = ownership.has_network(network);
            if !is_own {
                self.add(Class::Shared, format!("the shared network {network}"), &());
            }
            for alias in aliases(attachment) {
                if !is_own || ownership.is_alias_contested(network, &alias) {
                    self.add(Class::Shared, format!("the shared network {network} with the alias {alias}"), &());
                }
            }
        }
    }

    fn add_ports(&mut self, ownership: &Ownership<'_>, endpoint: &Endpoint) {
        let Endpoint { ports, mode: _ } = endpoint;
        for port @ Port { published, protocol, target, mode, name: _ } in ports {
            if !ownership.scope.ports.contains(published) {
                self.add(
                    Class::Fixed,
                    format!("the published port {published}:{target}"),
                    &(protocol, mode, port.address()),
                );
            }
        }
    }

    fn add_files(&mut self, ownership: &Ownership<'_>, files: &[FileMount]) {
        for FileMount { kind, id, name, target: _, uid: _, gid: _, mode: _ } in files {
            if !ownership.views.data(*kind).values().any(|data| data.id == *id && ownership.has_data(data)) {
                self.add(Class::Shared, format!("the {} {name}", kind.word()), id);
            }
        }
    }

    fn add_volumes(&mut self, ownership: &Ownership<'_>, options: &ContainerOptions) {
        for mount in &options.mounts {
            if let MountSource::Volume { name: Some(name), no_copy: _, labels: _ } = &mount.source
                && !has_volumes(ownership, options, name)
            {
                let extent = (mount.read_only, options.subpaths.get(&mount.target), options.varying_template(name));
                self.add(Class::Shared, format!("the volume {name}"), &extent);
            }
        }
    }
}

/// Returns `true` if all volumes that a name in a spec stands for belong to the key.
fn has_volumes(ownership: &Ownership<'_>, options: &ContainerOptions, name: &VolumeName) -> bool {
    let Some(template) = options.varying_template(name) else { return ownership.has_volume(name) };

    let mut existing = ownership.views.volumes.keys().filter(|volume| template.matches(volume));
    ownership.has_all_names(&prefix_of(template))
        && !may_name_slot_data(template)
        && existing.all(|volume| ownership.has_volume(volume))
        && !ownership.protected().any(|spec| may_overlap(template, &spec.task.container))
}

/// Returns `true` if a template could name an anonymous volume or a home. Such a name has at least three dots, and no
/// placeholder adds one.
fn may_name_slot_data(template: &VolumeTemplate) -> bool {
    let dots =
        template.parts.iter().map(|part| if let Part::Text(text) = part { text.matches('.').count() } else { 0 });
    dots.sum::<usize>() >= 3
}

/// Returns `true` if a template could name a volume of another service. The cluster has no record of the volumes of
/// global services, or of slots that have never run.
fn may_overlap(template: &VolumeTemplate, other: &ContainerOptions) -> bool {
    let own = prefix_of(template);
    let varying = other.volume_templates.values().filter(|theirs| theirs.varies());
    // A prefix without an underscore is outside the names of every stack.
    let mut prefixes = varying.map(prefix_of).filter(|prefix| prefix.contains('_'));
    prefixes.any(|prefix| prefix.starts_with(own.as_str()) || own.starts_with(prefix.as_str()))
        || other.volumes().any(|name| template.matches(name))
}

/// Returns the text before the first placeholder.
fn prefix_of(template: &VolumeTemplate) -> String {
    let mut prefix = String::new();
    for part in &template.parts {
        let Part::Text(text) = part else { break };
        prefix.push_str(text);
    }
    prefix
}
