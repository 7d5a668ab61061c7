//! Translates a task's spec to the [`Settings`] that all containers have, and stores them with the container.

use std::collections::BTreeMap;
use std::net::IpAddr;

use shoal_api::extra_hosts::HOST_GATEWAY;
use shoal_cluster::intent::model::service::container::{ContainerOptions, ExtraHost, Log, Mount, MountSource};
use shoal_cluster::intent::model::service::runtime::AppArmor;
use shoal_cluster::intent::model::service::{ImageRef, TaskSpec, host_network};
use shoal_cluster::{NodeId, ServiceId, TaskId};
use shoal_containers::{ContainerSpec, LogLimits};
use shoal_images::Image;

use super::labels;
use crate::container::config::{ContainerConfig, HostConfig, LogConfig, Ulimit};
use crate::container::logs::JSON_FILE;
use crate::container::{Settings, signed};

/// The container label that stores the settings as JSON. Labels reach other nodes with the details of a task.
const LABEL: &str = "shoal.settings";
/// Larger settings are not stored, because the details of a task must fit into one frame.
const LABEL_BYTES_MAX: usize = 64 << 10;
/// Every container has shared memory at this path. A tmpfs mount here only sets its size.
pub(super) const SHARED_MEMORY: &str = "/dev/shm";

/// The names and IDs that Swarm adds to the labels of a task's container.
#[derive(Debug)]
pub struct SwarmLabels {
    pub node: NodeId,
    pub service: ServiceId,
    pub service_name: String,
    pub task: TaskId,
    pub task_name: String,
}

impl SwarmLabels {
    pub fn add_to(self, labels: &mut BTreeMap<String, String>) {
        for (name, value) in [
            ("com.docker.swarm.node.id", self.node.to_string()),
            ("com.docker.swarm.service.id", self.service.to_string()),
            ("com.docker.swarm.service.name", self.service_name),
            ("com.docker.swarm.task", String::new()),
            ("com.docker.swarm.task.id", self.task.to_string()),
            ("com.docker.swarm.task.name", self.task_name),
        ] {
            labels.insert(name.to_owned(), value);
        }
    }
}

/// Returns the settings that a service asks for, without the defaults of its image.
pub(crate) fn requested(task: &TaskSpec) -> Settings {
    let ImageRef { reference, digest } = &task.image;
    let config = ContainerConfig {
        image: digest.as_ref().map_or_else(|| reference.clone(), |digest| format!("{reference}@{digest}")),
        labels: task.labels.clone(),
        hostname: task.hostname.clone().unwrap_or_default(),
        entrypoint: (!task.command.is_empty()).then(|| task.command.clone()),
        cmd: (!task.args.is_empty()).then(|| task.args.clone()),
        env: Some(task.env.clone()),
        user: task.user.clone().unwrap_or_default(),
        working_dir: task.workdir.clone().unwrap_or_default(),
        tty: task.container.tty,
        open_stdin: task.container.open_stdin,
        healthcheck: task.health.as_ref().map(Into::into),
        stop_signal: task.stop_signal.clone().unwrap_or_default(),
        stop_timeout: Some(signed(task.stop_grace_ms.div_ceil(1_000))),
        ..ContainerConfig::default()
    };
    Settings { image_name: reference.clone(), config, host: host_config(task), ..Settings::default() }
}

fn host_config(task: &TaskSpec) -> HostConfig {
    let options = &task.container;
    let ulimits = options.ulimits.iter().map(|one| Ulimit { name: one.name.clone(), soft: one.soft, hard: one.hard });

    HostConfig {
        init: Some(options.init),
        log_config: log_config(options),
        readonly_rootfs: task.read_only,
        shm_size: options.mounts.iter().find_map(shared_memory).map_or(0, signed),
        network_mode: if options.host_network { host_network::NAME.to_owned() } else { String::new() },
        dns: Some(options.dns.nameservers.iter().map(IpAddr::to_string).collect()),
        dns_options: Some(options.dns.options.clone()),
        dns_search: Some(options.dns.search.clone()),
        extra_hosts: Some(options.hosts.iter().map(extra_host).collect()),
        // The labels of the image are merged later, so an image cannot grant itself these two options.
        privileged: task.is_privileged(),
        pid_mode: if task.has_host_pids() { "host".to_owned() } else { String::new() },
        cap_add: Some(options.capabilities_added.clone()),
        cap_drop: Some(options.capabilities_dropped.clone()),
        security_opt: Some(security_options(options)),
        group_add: Some(options.groups.clone()),
        devices: Some(labels::devices(&task.labels).collect()),
        sysctls: Some(options.sysctls.clone()),
        nano_cpus: task.limits.nano_cpus.map_or(0, signed),
        memory: task.limits.memory_bytes.map_or(0, signed),
        pids_limit: task.limits.pids_max.map(signed),
        oom_score_adj: options.oom_score_adj,
        ulimits: Some(ulimits.collect()),
        ..HostConfig::default()
    }
}

/// Returns the size of a mount that only sets the size of `/dev/shm`.
pub(super) fn shared_memory(mount: &Mount) -> Option<u64> {
    match mount.source {
        MountSource::Tmpfs { bytes_max, mode: None } if mount.target == SHARED_MEMORY && !mount.read_only => bytes_max,
        _ => None,
    }
}

fn extra_host(host: &ExtraHost) -> String {
    let names = host.names.join(" ");
    if host.address == HOST_GATEWAY { format!("{names}:host-gateway") } else { format!("{names}:{}", host.address) }
}

fn log_config(container: &ContainerOptions) -> LogConfig {
    let mut limits = container.log.unwrap_or_default();
    let mut config = match &container.log_driver {
        Some(driver) => LogConfig { driver: driver.name.clone(), options: driver.options.clone() },
        None => {
            limits.file_bytes_max.get_or_insert(LogLimits::default().file_bytes_max);
            limits.files_max.get_or_insert(LogLimits::default().files_max);
            LogConfig { driver: JSON_FILE.to_owned(), options: BTreeMap::new() }
        }
    };

    config.options.extend(limits.file_bytes_max.map(|bytes| ("max-size".to_owned(), bytes.to_string())));
    config.options.extend(limits.files_max.map(|files| ("max-file".to_owned(), files.to_string())));
    config
}

/// Unlike a standalone container, a task has `no-new-privileges` unless its service turns it off.
fn security_options(options: &ContainerOptions) -> Vec<String> {
    let mut list = Vec::new();
    if options.unfiltered {
        list.push("seccomp=unconfined".to_owned());
    } else if let Some(profile) = &options.seccomp_profile {
        list.push(format!("seccomp={profile}"));
    }

    match &options.apparmor {
        Some(AppArmor::Profile(name)) => list.push(format!("apparmor={name}")),
        Some(AppArmor::Disabled) => list.push("apparmor=unconfined".to_owned()),
        Some(AppArmor::Default) | None => {}
    }

    if !options.new_privileges {
        list.push("no-new-privileges=true".to_owned());
    }
    list
}

pub(super) fn store(settings: &Settings, spec: &mut ContainerSpec) {
    // A service's own label with this name must not pass for the settings.
    spec.labels.remove(LABEL);
    match serde_json::to_string(settings) {
        Ok(text) if text.len() <= LABEL_BYTES_MAX => drop(spec.labels.insert(LABEL.to_owned(), text)),
        _ => tracing::debug!("the settings are too large to store, so `inspect` will reconstruct them"),
    }
}

/// Returns the settings with which a task's container was created. Releases up to 0.2.0 did not store them.
pub fn stored(spec: &ContainerSpec) -> Option<Settings> {
    serde_json::from_str(spec.labels.get(LABEL)?).ok()
}

/// Derives the settings of a container that has no [`stored`] settings. The caller adds the name and Swarm's labels.
///
/// The task's revision may have left the service's history, and its image may be on other nodes only.
pub fn reconstruct(spec: &ContainerSpec, task: Option<&TaskSpec>, image: Option<&Image>) -> Settings {
    let mut settings = match task {
        Some(task) => requested(task),
        None => requested(&task_of(spec)),
    };
    settings.image_id = task.and_then(|task| task.image.digest.clone()).unwrap_or_default();
    if let Some(image) = image {
        settings.image_id = image.config_digest.to_string();
        settings.config.merge_image(image);
    }

    // The runtime's spec has the expanded templates and the values from the image.
    let config = &mut settings.config;
    config.hostname.clone_from(&spec.hostname);
    config.user.clone_from(&spec.user);
    config.working_dir.clone_from(&spec.cwd);
    config.env = Some(spec.env.clone());
    if config.command() != spec.args {
        config.entrypoint = None;
        config.cmd = Some(spec.args.clone());
    }
    settings.host.shm_size = spec.shm_bytes.map_or(0, signed);
    settings
}

/// Returns a task with the main options of a container.
fn task_of(spec: &ContainerSpec) -> TaskSpec {
    let mut task = TaskSpec::new(ImageRef { reference: String::new(), digest: None });
    task.read_only = spec.readonly_rootfs;
    task.limits.memory_bytes = spec.limits.memory_bytes;
    task.limits.nano_cpus = spec.limits.nano_cpus;
    task.limits.pids_max = spec.limits.pids_max;
    task.container = ContainerOptions {
        init: spec.init,
        tty: spec.tty,
        open_stdin: spec.stdin,
        capabilities_added: spec.privileges.cap_add.clone(),
        capabilities_dropped: spec.privileges.cap_drop.clone(),
        new_privileges: spec.privileges.new_privileges,
        unfiltered: spec.privileges.unfiltered,
        sysctls: spec.sysctls.clone(),
        log: Some(Log { file_bytes_max: Some(spec.log.file_bytes_max), files_max: Some(spec.log.files_max) }),
        ..ContainerOptions::default()
    };
    task
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::container::spec::Defaults;

    fn task() -> TaskSpec {
        let mut task = TaskSpec::new(ImageRef { reference: "web:1".to_owned(), digest: None });
        task.command = vec!["serve".to_owned()];
        task.args = vec!["--all".to_owned()];
        task.limits.memory_bytes = Some(1 << 30);
        task
    }

    #[test]
    fn settings_are_stored_unless_they_are_large() {
        let mut settings = requested(&task());
        let mut spec = ContainerSpec::default();
        store(&settings, &mut spec);
        assert_eq!(stored(&spec).as_ref(), Some(&settings));

        settings.config.labels.insert("large".to_owned(), "x".repeat(LABEL_BYTES_MAX));
        store(&settings, &mut spec);
        assert_eq!(stored(&spec), None);
    }

    #[test]
    fn settings_of_an_older_task_are_reconstructed() {
        let settings = requested(&task());
        let spec = settings.spec("task", &Defaults::default()).unwrap();
        assert!(!spec.privileges.new_privileges);
        assert_eq!(reconstruct(&spec, Some(&task()), None), settings);

        let without_revision = reconstruct(&spec, None, None);
        assert_eq!(without_revision.config.command(), ["serve", "--all"]);
        assert_eq!(without_revision.host, settings.host);
    }
}
