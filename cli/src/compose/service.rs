//! One service: from its keys in the file to its spec in Docker's API.

use std::collections::BTreeSet;

use bollard::models::{
    EndpointSpec, ResourcesUlimits, ServiceSpec, TaskSpec, TaskSpecContainerSpec, TaskSpecContainerSpecPrivileges,
    TaskSpecContainerSpecPrivilegesSeccomp, TaskSpecContainerSpecPrivilegesSeccompModeEnum as Seccomp,
    TaskSpecLogDriver, TaskSpecResources, TaskSpecRestartPolicy, TaskSpecRestartPolicyConditionEnum as Condition,
};
use shoal_api::extra_hosts::parse_address;
use shoal_node::{DEVICES, USERNS};

use super::deploy::{self, Deploy};
use super::environment::{env_files, environment};
use super::files::Blobs;
use super::mounts::{self, Volumes};
use super::networks::Networks;
use super::tree::{self, At, ComposeError, wrong};
use super::{IMAGE_LABEL, NEW_PRIVILEGES, Surroundings, health, ignored, ports};

/// What a service may refer to.
pub(super) struct Around<'a, 'b> {
    pub(super) surroundings: &'a Surroundings<'b>,
    pub(super) networks: &'a mut Networks,
    pub(super) volumes: &'a Volumes,
    pub(super) secrets: &'a mut Blobs,
    pub(super) configs: &'a mut Blobs,
    pub(super) warnings: &'a mut Vec<String>,
}

/// A service as far as it has been read.
#[derive(Default)]
struct Draft {
    container: TaskSpecContainerSpec,
    deploy: Deploy,
    endpoint: EndpointSpec,
    log: Option<TaskSpecLogDriver>,
    /// From environment files, in order; what the service itself says comes after.
    env_files: Vec<(String, Option<String>)>,
    env: Vec<(String, Option<String>)>,
    /// `scale`, of account where `deploy.replicas` is not given.
    scale: Option<i64>,
    /// `restart`, of account where `deploy.restart_policy` is not given.
    restart: Option<TaskSpecRestartPolicy>,
}

/// Reads the service of this name.
pub(super) fn read(name: &str, at: &At<'_>, around: &mut Around<'_, '_>) -> Result<ServiceSpec, ComposeError> {
    let (mut draft, mut networks, mut refused) = (Draft::default(), None, Vec::new());
    tree::each(at, &mut refused, |key, at| {
        match key {
            "deploy" => draft.deploy = deploy::read(&at)?,
            "networks" => networks = (!at.is_null()).then_some(at),
            "secrets" => draft.container.secrets = Some(around.secrets.secrets(&at)?),
            "configs" => draft.container.configs = Some(around.configs.configs(&at)?),
            "volumes" => {
                let mount = |at: &At<'_>| around.volumes.mount(at, around.surroundings, around.warnings);
                let mounts = tree::all(at.items()?.iter().map(mount))?;
                draft.container.mounts.get_or_insert_default().extend(mounts);
            }
            "security_opt" => {
                let privileges = security(name, &at, around.warnings)?;
                // Nodes heed the label: Docker's clients send `false` when nobody has said anything.
                if privileges.no_new_privileges == Some(false) {
                    label(&mut draft.container, NEW_PRIVILEGES, true.to_string());
                }
                draft.container.privileges = Some(privileges);
            }
            "env_file" => draft.env_files = env_files(&at, around.surroundings)?,
            "ports" => {
                let ports = tree::all(at.items()?.iter().map(|at| ports::read(at, around.warnings)))?;
                draft.endpoint.ports = Some(ports.concat()).filter(|ports| !ports.is_empty());
            }
            _ if draft.container_key(key, &at)? || draft.process_key(key, &at)? => {}
            _ => ignored::key(&format!("service {name}"), key, &at, around.warnings)?,
        }
        Ok(())
    });
    let has_image = draft.container.image.is_some();
    let attachments = around.networks.attach(name, networks.as_ref(), around.warnings).map_err(|why| refused.push(why));
    let mut spec = draft.finish(around.surroundings);
    spec.name = Some(around.surroundings.scoped(name));
    spec.task_template.get_or_insert_default().networks = attachments.ok();
    refused.extend(match has_image {
        true => (around.surroundings.check)(&spec).err().map(|why| wrong(at, why)),
        false => Some(wrong(at, "has no image: build it, load it with `shoal image load` and name it here")),
    });
    tree::none(refused).map(|()| spec)
}

impl Draft {
    /// Takes a key that says what the container is. Returns `true` if it was one.
    fn container_key(&mut self, key: &str, at: &At<'_>) -> Result<bool, ComposeError> {
        let container = &mut self.container;
        match key {
            "image" => container.image = Some(at.text()?),
            "hostname" => container.hostname = Some(at.text()?),
            "labels" => container.labels.get_or_insert_default().extend(at.labels()?),
            "userns_mode" => label(container, USERNS, at.text()?),
            "devices" => label(container, DEVICES, at.texts()?.join(",")),
            "read_only" => container.read_only = Some(at.truth()?),
            "init" => container.init = Some(at.truth()?),
            "tty" => container.tty = Some(at.truth()?),
            "stdin_open" => container.open_stdin = Some(at.truth()?),
            "tmpfs" => {
                let mounts = at.items_or_one()?.iter().map(mounts::tmpfs).collect::<Result<Vec<_>, _>>()?;
                container.mounts.get_or_insert_default().extend(mounts);
            }
            "shm_size" => container.mounts.get_or_insert_default().push(mounts::shared_memory(at.bytes()?)),
            "healthcheck" => container.health_check = Some(health::read(at)?),
            "extra_hosts" => container.hosts = Some(hosts(at)?),
            "dns" => container.dns_config.get_or_insert_default().nameservers = Some(at.texts()?),
            "dns_search" => container.dns_config.get_or_insert_default().search = Some(at.texts()?),
            "dns_opt" => container.dns_config.get_or_insert_default().options = Some(at.texts()?),
            "sysctls" => container.sysctls = Some(at.labels()?),
            "ulimits" => container.ulimits = Some(ulimits(at)?),
            "cap_add" => container.capability_add = Some(capabilities(at)?),
            "cap_drop" => container.capability_drop = Some(capabilities(at)?),
            "group_add" => container.groups = Some(at.texts()?),
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Takes a key that says what runs in it, and how. Returns `true` if it was one.
    fn process_key(&mut self, key: &str, at: &At<'_>) -> Result<bool, ComposeError> {
        let container = &mut self.container;
        match key {
            "command" => container.args = words(at)?,
            "entrypoint" => container.command = words(at)?,
            "environment" => self.env = at.pairs()?,
            "user" => container.user = Some(at.text()?),
            "working_dir" => container.dir = Some(at.text()?),
            "stop_signal" => container.stop_signal = Some(at.text()?),
            "stop_grace_period" => container.stop_grace_period = Some(at.nanoseconds()?),
            "logging" => self.log = Some(log(at)?),
            "scale" => self.scale = Some(at.count()?),
            "restart" => self.restart = Some(restart(at)?),
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Returns the spec, but for its name and networks.
    fn finish(self, surroundings: &Surroundings<'_>) -> ServiceSpec {
        let Self { mut container, deploy, mut endpoint, log, env_files, env, scale, restart } = self;
        container.env = Some(environment(env_files, env, surroundings.variables));
        let labels = container.labels.take().unwrap_or_default();
        container.labels = Some(surroundings.labelled(labels));
        let mut labels = surroundings.labelled(deploy.labels.clone());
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

/// Asks by a label what Docker's words for services cannot say.
fn label(container: &mut TaskSpecContainerSpec, name: &str, value: String) {
    container.labels.get_or_insert_default().insert(name.to_owned(), value);
}

/// Returns a command's words: a list as it is, a text split as a shell would.
fn words(at: &At<'_>) -> Result<Option<Vec<String>>, ComposeError> {
    if at.is_null() {
        return Ok(None);
    }
    if at.is_list() {
        return Ok(Some(at.texts()?));
    }
    let text = at.text()?;
    super::words::split(&text).map(Some).ok_or_else(|| wrong(at, "has a quote that does not end"))
}

/// Returns capabilities in the words and the order of Docker's client.
fn capabilities(at: &At<'_>) -> Result<Vec<String>, ComposeError> {
    let names = at.texts()?.into_iter().map(|name| name.to_uppercase());
    let full: BTreeSet<_> = names
        .map(|name| if name == "ALL" || name.starts_with("CAP_") { name } else { format!("CAP_{name}") })
        .collect();
    Ok(full.into_iter().collect())
}

fn hosts(at: &At<'_>) -> Result<Vec<String>, ComposeError> {
    let line = |at: &At<'_>, name: &str, address: &str| {
        parse_address(address).map(|address| format!("{address} {name}")).map_err(|reason| wrong(at, reason))
    };
    if !at.is_list() {
        let host = |(name, address): (String, Option<String>)| line(at, &name, &address.unwrap_or_default());
        return at.pairs()?.into_iter().map(host).collect();
    }
    let host = |at: &At<'_>| {
        let text = at.text()?;
        let split = text.split_once('=').or_else(|| text.split_once(':'));
        let (name, address) = split.ok_or_else(|| wrong(at, "expected NAME=ADDRESS"))?;
        line(at, name, address)
    };
    at.items()?.iter().map(host).collect()
}

fn ulimits(at: &At<'_>) -> Result<Vec<ResourcesUlimits>, ComposeError> {
    let ulimit = |(name, at): (&str, At<'_>)| {
        let (mut soft, mut hard) = (None, None);
        if at.is_map() {
            for (key, at) in at.entries()? {
                match key {
                    "soft" => soft = Some(at.integer()?),
                    "hard" => hard = Some(at.integer()?),
                    _ => return Err(at.unknown()),
                }
            }
        } else {
            (soft, hard) = (Some(at.integer()?), Some(at.integer()?));
        }
        Ok(ResourcesUlimits { name: Some(name.to_owned()), soft, hard })
    };
    at.entries()?.into_iter().map(ulimit).collect()
}

fn security(
    name: &str,
    at: &At<'_>,
    warnings: &mut Vec<String>,
) -> Result<TaskSpecContainerSpecPrivileges, ComposeError> {
    let mut privileges = TaskSpecContainerSpecPrivileges::default();
    for at in at.items()? {
        let option = at.text()?;
        match option.split_once([':', '=']).unwrap_or((&option, "true")) {
            ("no-new-privileges", "true") => privileges.no_new_privileges = Some(true),
            ("no-new-privileges", "false") => privileges.no_new_privileges = Some(false),
            ("seccomp", "unconfined") => {
                let unconfined =
                    TaskSpecContainerSpecPrivilegesSeccomp { mode: Some(Seccomp::UNCONFINED), profile: None };
                privileges.seccomp = Some(unconfined);
            }
            // What asks for less than the default cannot make it worse.
            ("apparmor", "unconfined") | ("label", "disable") => {
                warnings
                    .push(format!("service {name}: `security_opt: {option}` is ignored: no such profile is applied"));
            }
            _ => return Err(at.unknown()),
        }
    }
    Ok(privileges)
}

fn log(at: &At<'_>) -> Result<TaskSpecLogDriver, ComposeError> {
    // Nodes have one driver, and name it.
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

/// Reads the `restart` of files that were not written for a cluster.
fn restart(at: &At<'_>) -> Result<TaskSpecRestartPolicy, ComposeError> {
    let text = at.text()?;
    let (word, attempts) = text.split_once(':').map_or((text.as_str(), None), |(word, count)| (word, Some(count)));
    let condition = match word {
        "no" | "false" => Condition::NONE,
        "always" | "unless-stopped" => Condition::ANY,
        "on-failure" => Condition::ON_FAILURE,
        _ => return Err(wrong(at, format!("{text:?} is none of no, always, on-failure[:TIMES], unless-stopped"))),
    };
    let attempts =
        attempts.map(|count| count.parse().map_err(|_| wrong(at, "expected on-failure:TIMES"))).transpose()?;
    Ok(TaskSpecRestartPolicy { condition: Some(condition), max_attempts: attempts, ..TaskSpecRestartPolicy::default() })
}
