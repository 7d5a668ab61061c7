//! Converts one service of a Compose file to a service spec of the Docker API.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use bollard::models::{
    EndpointSpec, ResourcesUlimits, ServiceSpec, TaskSpec, TaskSpecContainerSpec, TaskSpecLogDriver, TaskSpecResources,
    TaskSpecRestartPolicy, TaskSpecRestartPolicyConditionEnum as Condition,
};
use shoal_api::devices::{DeviceRequest, NVIDIA};
use shoal_api::extra_hosts::parse_address;
use shoal_api::services::{DEVICES, PID, PRIVILEGED, USERNS};

use super::build::{self, Build};
use super::deploy::{self, Deploy};
use super::environment::{env_files, environment};
use super::files::DataSection;
use super::mounts::{self, Volumes};
use super::network_mode::{self, NetworkMode};
use super::networks::{Networks, host_attachment};
use super::tree::{self, ComposeError, Located, invalid};
use super::unresolved::Unresolved;
use super::{
    DockerReadings, IMAGE_LABEL, NEW_PRIVILEGES, ReadContext, aliases, capabilities, devices, health, ignored, ports,
};
use crate::security::{set_apparmor, set_seccomp};

/// The top-level objects that a service can refer to.
pub(super) struct ServiceContext<'a, 'b> {
    pub(super) context: &'a ReadContext<'b>,
    pub(super) builds: &'a mut BTreeMap<String, Build>,
    pub(super) buildable: &'a mut BTreeSet<String>,
    pub(super) project_paths: &'a mut BTreeSet<String>,
    pub(super) unpulled: &'a mut BTreeSet<String>,
    pub(super) networks: &'a mut Networks,
    pub(super) volumes: &'a Volumes,
    pub(super) secrets: &'a mut DataSection,
    pub(super) configs: &'a mut DataSection,
    pub(super) docker_readings: &'a mut DockerReadings,
    pub(super) unresolved: &'a RefCell<Unresolved>,
    pub(super) warnings: &'a mut Vec<String>,
    /// The ignored settings that change nothing for their services.
    pub(super) harmless: &'a mut BTreeSet<String>,
}

/// A partially read service.
#[derive(Default)]
struct Draft {
    container: TaskSpecContainerSpec,
    deploy: Deploy,
    endpoint: EndpointSpec,
    log: Option<TaskSpecLogDriver>,
    /// The variables from environment files, in order. `env` overrides them.
    env_files: Vec<(String, Option<String>)>,
    env: Vec<(String, Option<String>)>,
    /// The `scale` key, which applies only without `deploy.replicas`.
    scale: Option<i64>,
    /// The `restart` key, which applies only without `deploy.restart_policy`.
    restart: Option<TaskSpecRestartPolicy>,
}

pub(super) fn read(
    name: &str,
    at: &Located<'_>,
    scope: &mut ServiceContext<'_, '_>,
) -> Result<ServiceSpec, ComposeError> {
    let mut draft = Draft::default();
    let mut container_name = String::new();
    let mut build = None;
    let mut may_pull = true;
    let mut device_requests = Vec::new();
    let mut has_nvidia_runtime = false;
    let mut resources = Vec::new();
    let mut errors = Vec::new();
    let covers_shared_memory = mounts::covers_shared_memory(at);
    tree::each(at, &mut errors, |key, at| {
        match key {
            "build" => build = (!at.is_null()).then_some(at),
            "pull_policy" if at.text().is_ok_and(|policy| policy == "never" || policy == "build") => may_pull = false,
            "container_name" if at.is_null() => {}
            "container_name" => container_name = at.text()?,
            "deploy" => draft.deploy = deploy::read(&at)?,
            "gpus" => device_requests = devices::gpus(&at)?,
            "runtime" if at.text().is_ok_and(|runtime| runtime == NVIDIA) => has_nvidia_runtime = true,
            "cpus" | "mem_limit" | "mem_reservation" | "pids_limit" => resources.push((key, at)),
            // Profiles have been applied, networks are read below, and the rest needs all services.
            "profiles" | "networks" | "network_mode" | "depends_on" | "links" => {}
            "secrets" => draft.container.secrets = Some(scope.secrets.secrets(&at)?),
            "configs" => draft.container.configs = Some(scope.configs.configs(&at)?),
            "volumes" => {
                let mount = |at: &Located<'_>| scope.volumes.mount(at, scope.context, scope.warnings, scope.harmless);
                let mounts = tree::collect_all(at.items()?.iter().map(mount))?;
                let paths = at.items()?.into_iter().filter_map(|at| mounts::project_path(&at, scope.context));
                scope.project_paths.extend(paths);
                draft.container.mounts.get_or_insert_default().extend(mounts::last_per_target(mounts, scope.warnings));
            }
            "shm_size" if covers_shared_memory => {
                scope.harmless.insert("`shm_size` with a mount at /dev/shm".to_owned());
            }
            "security_opt" => security(&at, &mut draft.container, scope)?,
            "env_file" => draft.env_files = env_files(name, &at, scope)?,
            "ports" => {
                draft.endpoint.ports = Some(ports::read_all(&at)?).filter(|ports| !ports.is_empty());
            }
            _ if draft.container_key(key, &at)? || draft.process_key(key, &at)? => {}
            _ => ignored::key(key, &at, scope.harmless)?,
        }
        Ok(())
    });

    errors.extend(clear_entrypoint(&mut draft.container, at).err());
    for (key, at) in resources {
        errors.extend(draft.deploy.add_resource(key, &at).err());
    }
    if let Some(at) = &build {
        let default_name = format!("{}-{name}", scope.context.stack).to_lowercase();
        // A registry's image with that name would be a stranger's.
        may_pull &= draft.container.image.is_some();
        let image = draft.container.image.get_or_insert(default_name);
        scope.buildable.insert(image.clone());
        if scope.context.build {
            errors.extend(build::add(image, at, scope.context, scope.secrets, scope.builds).err());
        }
    }

    if !may_pull {
        scope.unpulled.extend(draft.container.image.clone());
    }

    let has_image = draft.container.image.is_some();
    device_requests.append(&mut draft.deploy.devices);
    let mut spec = draft.finish(scope.context, scope.unresolved);
    spec.name = Some(scope.context.scoped(name));
    let task = spec.task_template.get_or_insert_default();
    if has_nvidia_runtime && device_requests.is_empty() {
        let env = task.container_spec.as_ref().and_then(|container| container.env.as_deref());
        device_requests.extend(DeviceRequest::of_nvidia_runtime(env.unwrap_or_default()));
    }
    for request in &mut device_requests {
        if has_nvidia_runtime && request.driver.is_empty() {
            NVIDIA.clone_into(&mut request.driver);
        }
        errors.extend(devices::add(task, request).err().map(|reason| invalid(at, reason)));
    }

    errors.extend(attach(name, at, &mut spec, scope).err());
    aliases::add_container_name(&mut spec, &container_name);

    if !has_image {
        errors.push(invalid(at, "has no image: set `image` or `build`"));
    } else if let Err(reason) = (scope.context.check)(&spec) {
        errors.push(invalid(at, reason));
    }
    tree::combine(errors)?;
    Ok(spec)
}

/// Attaches a service to the networks that its `networks` or `network_mode` selects.
fn attach(
    name: &str,
    at: &Located<'_>,
    spec: &mut ServiceSpec,
    scope: &mut ServiceContext<'_, '_>,
) -> Result<(), ComposeError> {
    let attachments = match NetworkMode::of(at)? {
        NetworkMode::Host => {
            network_mode::use_host_ports(spec, at)?;
            vec![host_attachment()]
        }
        NetworkMode::Networks | NetworkMode::Bridge => {
            let networks = at.get("networks").filter(|at| !at.is_empty());
            scope.networks.attach(name, networks.as_ref(), scope.harmless)?
        }
    };
    spec.task_template.get_or_insert_default().networks = Some(attachments);
    Ok(())
}

impl Draft {
    /// Reads `key` if it configures the container. Returns `false` for any other key.
    fn container_key(&mut self, key: &str, at: &Located<'_>) -> Result<bool, ComposeError> {
        let container = &mut self.container;
        match key {
            "image" => container.image = Some(at.text()?),
            "hostname" => container.hostname = Some(at.text()?),
            "labels" => container.labels.get_or_insert_default().extend(at.labels()?),
            "userns_mode" => label(container, USERNS, at.text()?),
            "privileged" if at.is_null() || !at.boolean()? => {}
            "privileged" => label(container, PRIVILEGED, "on".to_owned()),
            "pid" if at.text().is_ok_and(|mode| mode == "host") => label(container, PID, "host".to_owned()),
            "devices" => {
                let mappings = tree::collect_all(at.items_or_one()?.iter().map(devices::mapping))?;
                label(container, DEVICES, mappings.join(","));
            }
            "read_only" => container.read_only = Some(at.boolean()?),
            "init" => container.init = Some(at.boolean()?),
            "tty" => container.tty = Some(at.boolean()?),
            "stdin_open" => container.open_stdin = Some(at.boolean()?),
            "tmpfs" => {
                let mounts = at.items_or_one()?.iter().map(mounts::tmpfs).collect::<Result<Vec<_>, _>>()?;
                container.mounts.get_or_insert_default().extend(mounts);
            }
            "shm_size" => container.mounts.get_or_insert_default().push(mounts::shared_memory(at.bytes()?)),
            "healthcheck" => container.healthcheck = Some(health::read(at)?),
            "extra_hosts" => {
                container.hosts = Some(hosts(at)?.iter().map(|(name, address)| format!("{address} {name}")).collect());
            }
            "dns" => container.dns_config.get_or_insert_default().nameservers = Some(at.texts()?),
            "dns_search" => container.dns_config.get_or_insert_default().search = Some(at.texts()?),
            "dns_opt" => container.dns_config.get_or_insert_default().options = Some(at.texts()?),
            "sysctls" => container.sysctls = Some(at.labels()?),
            "ulimits" => container.ulimits = Some(ulimits(at)?),
            "cap_add" => container.capability_add = Some(at.texts()?),
            "cap_drop" => container.capability_drop = Some(at.texts()?),
            "group_add" => container.groups = Some(at.texts()?),
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Reads `key` if it configures the process in the container. Returns `false` for any other key.
    fn process_key(&mut self, key: &str, at: &Located<'_>) -> Result<bool, ComposeError> {
        let container = &mut self.container;
        match key {
            "command" => container.args = words(at)?,
            "entrypoint" => container.command = words(at)?,
            "environment" => self.env = at.pairs()?,
            "user" => container.user = Some(at.text()?),
            "working_dir" => container.dir = Some(at.text()?),
            "stop_signal" => container.stop_signal = Some(at.text()?),
            "stop_grace_period" => container.stop_grace_period = Some(at.nanoseconds()?),
            "oom_score_adj" => container.oom_score_adj = Some(at.integer()?),
            "logging" => self.log = Some(log(at)?),
            "scale" => self.scale = Some(at.count()?),
            "restart" => self.restart = Some(restart(at)?),
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Returns the spec, without its name and networks.
    fn finish(self, context: &ReadContext<'_>, unresolved: &RefCell<Unresolved>) -> ServiceSpec {
        let Self { mut container, deploy, mut endpoint, log, env_files, env, scale, restart } = self;
        let mut env = environment(env_files, env, context.variables);
        for entry in &mut env {
            unresolved.borrow_mut().take_from_text(entry);
        }
        container.env = Some(env);

        let (add, drop) =
            capabilities::effective(container.capability_add.as_deref(), container.capability_drop.as_deref());
        container.capability_add = Some(add).filter(|names| !names.is_empty());
        container.capability_drop = Some(drop).filter(|names| !names.is_empty());

        let labels = container.labels.take().unwrap_or_default();
        container.labels = Some(context.labelled(labels));

        let mut labels = context.labelled(deploy.labels.clone());
        labels.insert(IMAGE_LABEL.to_owned(), container.image.clone().unwrap_or_default());
        endpoint.mode = deploy.endpoint_mode;
        let has_endpoint = endpoint.mode.is_some() || endpoint.ports.is_some();
        let mode = deploy.mode(scale);

        let task = TaskSpec {
            container_spec: Some(container),
            resources: Some(TaskSpecResources {
                limits: deploy.limits,
                reservations: deploy.reservations,
                ..TaskSpecResources::default()
            }),
            restart_policy: deploy.restart.or(restart),
            placement: deploy.placement,
            log_driver: log,
            ..TaskSpec::default()
        };
        ServiceSpec {
            labels: Some(labels),
            task_template: Some(task),
            mode: Some(mode),
            update_config: deploy.update,
            rollback_config: deploy.rollback,
            endpoint_spec: has_endpoint.then_some(endpoint),
            ..ServiceSpec::default()
        }
    }
}

/// Sets a container label. shoal uses labels for the settings that Docker's service spec has no field for.
fn label(container: &mut TaskSpecContainerSpec, name: &str, value: String) {
    container.labels.get_or_insert_default().insert(name.to_owned(), value);
}

/// Reads a command. A list is used as it is, and a string is split into words.
fn words(at: &Located<'_>) -> Result<Option<Vec<String>>, ComposeError> {
    if at.is_null() {
        return Ok(None);
    }
    if at.is_list() {
        return Ok(Some(at.texts()?));
    }

    let split = super::words::split(&at.text()?).ok_or_else(|| invalid(at, "has no closing quote"))?;
    if split.has_comment {
        // Compose keeps these words, but `docker stack` drops them. They may be a password, so do not show them.
        return Err(invalid(
            at,
            "has a word that starts with #: put the word in quotes, or remove it if it is a comment",
        ));
    }
    Ok(Some(split.words))
}

/// Applies an empty `entrypoint`. In a spec, an empty list selects the image's entrypoint, and `[""]` removes it.
fn clear_entrypoint(container: &mut TaskSpecContainerSpec, service: &Located<'_>) -> Result<(), ComposeError> {
    let Some(entrypoint) = container.command.as_mut().filter(|words| words.is_empty()) else { return Ok(()) };
    if container.args.as_ref().is_none_or(Vec::is_empty) {
        return Err(invalid(service, "an empty `entrypoint` also removes the image's command: set `command` too"));
    }

    entrypoint.push(String::new());
    Ok(())
}

/// Reads `extra_hosts` as pairs of a name and an address.
pub(super) fn hosts(at: &Located<'_>) -> Result<Vec<(String, String)>, ComposeError> {
    let line = |at: &Located<'_>, name: &str, address: &str| {
        parse_address(address)
            .map(|address| (name.to_owned(), address.to_string()))
            .map_err(|reason| invalid(at, reason))
    };
    if !at.is_list() {
        let host = |(name, address): (String, Option<String>)| line(at, &name, &address.unwrap_or_default());
        return at.pairs()?.into_iter().map(host).collect();
    }

    let host = |at: &Located<'_>| {
        let text = at.text()?;
        let split = text.split_once('=').or_else(|| text.split_once(':'));
        let (name, address) = split.ok_or_else(|| invalid(at, "expected NAME=ADDRESS"))?;
        line(at, name, address)
    };
    at.items()?.iter().map(host).collect()
}

fn ulimits(at: &Located<'_>) -> Result<Vec<ResourcesUlimits>, ComposeError> {
    let mut ulimits = Vec::new();
    for (name, at) in at.entries()? {
        let mut ulimit = ResourcesUlimits { name: Some(name.to_owned()), soft: None, hard: None };
        if at.is_map() {
            for (key, at) in at.entries()? {
                match key {
                    "soft" => ulimit.soft = Some(at.integer()?),
                    "hard" => ulimit.hard = Some(at.integer()?),
                    _ => return Err(at.unknown()),
                }
            }
        } else {
            ulimit.soft = Some(at.integer()?);
            ulimit.hard = ulimit.soft;
        }
        ulimits.push(ulimit);
    }
    Ok(ulimits)
}

fn security(
    at: &Located<'_>,
    container: &mut TaskSpecContainerSpec,
    scope: &mut ServiceContext<'_, '_>,
) -> Result<(), ComposeError> {
    for at in at.items()? {
        let option = at.text()?;
        let privileges = container.privileges.get_or_insert_default();
        match option.split_once([':', '=']).unwrap_or((&option, "true")) {
            ("no-new-privileges", "true") => privileges.no_new_privileges = Some(true),
            ("no-new-privileges", "false") => privileges.no_new_privileges = Some(false),
            ("seccomp", filter) => {
                set_seccomp(container, filter, scope.context.read).map_err(|reason| invalid(&at, reason))?
            }
            // Tasks get no AppArmor profile by default, and never get SELinux labels.
            ("apparmor", "unconfined") => {}
            ("label", label) if lifts_selinux_confinement(label) => {}
            ("label", _) => return Err(invalid(&at, "is not supported: tasks get no SELinux labels, so remove it")),
            ("apparmor", profile) => set_apparmor(container, profile),
            _ => {
                return Err(invalid(&at, "is not supported: remove it, or use seccomp, apparmor or no-new-privileges"));
            }
        }
    }

    // Nodes use the label instead of the field, because Docker clients send `false` by default.
    if container.privileges.as_ref().is_some_and(|privileges| privileges.no_new_privileges == Some(false)) {
        label(container, NEW_PRIVILEGES, true.to_string());
    }
    Ok(())
}

fn lifts_selinux_confinement(label: &str) -> bool {
    matches!(label, "disable" | "type:spc_t" | "type:container_runtime_t" | "type:unconfined_t")
}

fn log(at: &Located<'_>) -> Result<TaskSpecLogDriver, ComposeError> {
    // A node fills in the default driver. Do the same, so that an unchanged file does not cause an update.
    let mut driver = TaskSpecLogDriver { name: Some("json-file".to_owned()), options: None };
    for (key, at) in at.entries()? {
        match key {
            "driver" => driver.name = Some(at.text()?),
            "options" => driver.options = Some(at.labels()?),
            _ => return Err(at.unknown()),
        }
    }
    Ok(driver)
}

/// Reads the `restart` key of a Compose file that was written for a single machine.
fn restart(at: &Located<'_>) -> Result<TaskSpecRestartPolicy, ComposeError> {
    let text = at.text()?;
    let (word, attempts) = text.split_once(':').map_or((text.as_str(), None), |(word, count)| (word, Some(count)));
    let condition = match word {
        "no" | "false" => Condition::NONE,
        "always" | "unless-stopped" => Condition::ANY,
        "on-failure" => Condition::ON_FAILURE,
        _ => return Err(invalid(at, format!("{text:?} is not one of no, always, on-failure[:TIMES], unless-stopped"))),
    };

    let attempts =
        attempts.map(|count| count.parse().map_err(|_| invalid(at, "expected on-failure:TIMES"))).transpose()?;
    Ok(TaskSpecRestartPolicy { condition: Some(condition), max_attempts: attempts, ..TaskSpecRestartPolicy::default() })
}
