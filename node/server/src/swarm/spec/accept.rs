//! Validates a Docker service spec and converts it to shoal's format.

use std::collections::{BTreeMap, HashMap};

use bollard::models::{
    Limit, ServiceSpec as DockerSpec, TaskSpec as DockerTaskSpec, TaskSpecContainerSpec, TaskSpecLogDriver,
    TaskSpecRestartPolicy, TaskSpecRestartPolicyConditionEnum as DockerCondition,
};
use shoal_cluster::intent::model::canary::Policy;
use shoal_cluster::intent::model::service::{
    ImageRef, Mode, Resources, RestartCondition, RestartPolicy, ServiceSpec, SpecError, TaskSpec,
};
use shoal_cluster::name::Name;
use shoal_engine::executor;
use shoal_engine::executor::template::{self, HOSTNAME_BYTES_MAX};
use shoal_engine::network::{policy, ports};
use shoal_images::Reference;

use super::uses::{self, KnownObjects};
use super::{
    NS_PER_MS, container as options, driver, generic, health, mode, mount, place, refuse, rolling, show, switches,
    verbatim, volume_names,
};
use crate::http::spec_error::AcceptError;

/// Validates and converts a spec. The image has a digest only if the client provided it.
pub(crate) fn accept(known: &KnownObjects, mut spec: DockerSpec) -> Result<ServiceSpec, AcceptError> {
    refuse::service(&spec)?;
    super::templates::check_cost(&spec)?;
    let given = spec.clone();
    switches::normalize(&mut spec)?;

    let volume_templates = volume_names::take(&mut spec)?;
    let outline = outline(&spec)?;
    check_rolling(&spec, outline.mode)?;
    let mut template = spec.task_template.unwrap_or_default();
    let (networks, host_network) = uses::networks(known, template.networks.take(), spec.networks)?;
    let endpoint = uses::endpoint(spec.endpoint_spec)?;

    ports::check_labels(&outline.labels).map_err(|(field, reason)| AcceptError::Invalid { field, reason })?;
    ports::check_sessions(&outline.labels, endpoint.ports.len())
        .map_err(|reason| AcceptError::Invalid { field: "Labels", reason })?;
    let update = rolling::update(spec.update_config)?;
    let rollback = rolling::rollback(spec.rollback_config, update.order)?;
    let mut task = task(known, outline.mode, template)?;
    task.container.host_network = host_network;
    task.container.generic_resources = generic::accept(given.task_template.as_ref())?;
    task.container.volume_templates = volume_templates;
    volume_names::check_shares(&task.container, &known.shares)?;
    let shares = task.container.volumes().filter_map(|name| Some((name.clone(), known.shares.get(name)?.clone())));
    let shares: Vec<_> = shares.collect();
    task.container.volume_options.extend(shares);
    driver::inherit(&mut task.container, &known.plugin_volumes);

    let mut spec = ServiceSpec { networks, endpoint, update, rollback, task, ..outline };
    spec.verbatim = verbatim::keep(&given, &show(&spec));
    super::defaults::record(&given, &mut spec.verbatim);
    // The spelling counts towards the size limit, but must not make a valid spec too large.
    if spec.check().is_err() {
        spec.verbatim.clear();
    }

    spec.check()?;
    executor::check(&spec.task).map_err(AcceptError::Container)?;
    for check in [executor::stop_delay::of_service, executor::drain::of_service] {
        check(&spec).map_err(|reason| AcceptError::Invalid { field: "Labels", reason })?;
    }
    policy::check(&spec.labels).map_err(|reason| AcceptError::Invalid { field: "Labels", reason })?;
    Ok(spec)
}

/// Validates a spec without a node, assuming that all referenced networks, secrets and configs exist.
///
/// # Errors
/// Returns the error that every node would return.
pub fn validate_offline(spec: &DockerSpec) -> Result<(), AcceptError> {
    accept_alone(&KnownObjects::everything(), spec).map(drop)
}

/// Like [`validate_offline`], and also makes the checks that depend on an existing service with the same name.
pub(crate) fn validate(views: &shoal_cluster::Views, spec: &DockerSpec) -> Result<ServiceSpec, AcceptError> {
    let spec = accept_ahead(views, spec)?;
    let current = views.services.named(spec.name.as_str());
    super::check_placeholders(views, current.map(|service| &service.id), &spec)?;
    Ok(spec)
}

/// Converts the spec of a service whose networks, secrets and configs a deployment has yet to create.
pub(crate) fn accept_ahead(views: &shoal_cluster::Views, spec: &DockerSpec) -> Result<ServiceSpec, AcceptError> {
    accept_alone(&KnownObjects::everything_with_volumes(views), spec)
}

fn accept_alone(known: &KnownObjects, spec: &DockerSpec) -> Result<ServiceSpec, AcceptError> {
    let spec = accept(known, spec.clone())?;
    Policy::check(None, &spec)?;
    Ok(spec)
}

/// Converts only the fields that affect placement: mode, replicas, reservations, constraints and volumes.
///
/// # Errors
/// Returns an error if one of these fields is invalid or unsupported.
pub fn accept_outline(spec: &DockerSpec) -> Result<ServiceSpec, AcceptError> {
    let mut spec = spec.clone();
    switches::normalize(&mut spec)?;
    let volume_templates = volume_names::take(&mut spec)?;
    let mut outline = outline(&spec)?;
    outline.task.container.volume_templates = volume_templates;
    Ok(outline)
}

/// Like [`accept_outline`], for a spec whose volume names contain no templates.
fn outline(spec: &DockerSpec) -> Result<ServiceSpec, AcceptError> {
    let (mode, replicas) = mode::accept(spec.mode.as_ref())?;
    let template = spec.task_template.as_ref();
    let container = template.and_then(|template| template.container_spec.as_ref());
    let image = image(container.and_then(|container| container.image.as_deref()).unwrap_or_default())?;
    let resources = template.and_then(|template| template.resources.as_ref());
    let mounts = container.and_then(|container| container.mounts.clone()).unwrap_or_default();
    let mut task = TaskSpec::new(image);
    task.container.mounts = mounts.into_iter().map(mount::accept).collect::<Result<_, _>>()?;

    Ok(ServiceSpec {
        labels: map("Labels", spec.labels.clone())?,
        mode,
        reserved: place::reserved(resources.and_then(|resources| resources.reservations.as_ref()))?,
        placement: place::placement(template.and_then(|template| template.placement.as_ref()))?,
        ..ServiceSpec::new(Name::new(spec.name.as_deref().unwrap_or_default())?, replicas, task)
    })
}

/// Rejects update and rollback settings for jobs, which restart instead of rolling.
fn check_rolling(spec: &DockerSpec, mode: Mode) -> Result<(), AcceptError> {
    let field = if spec.update_config.is_some() { "UpdateConfig" } else { "RollbackConfig" };
    if mode.is_job() && (spec.update_config.is_some() || spec.rollback_config.is_some()) {
        return Err(AcceptError::Invalid {
            field,
            reason: "a job has no rolling updates, it restarts instead".to_owned(),
        });
    }
    Ok(())
}

fn task(known: &KnownObjects, mode: Mode, spec: DockerTaskSpec) -> Result<TaskSpec, AcceptError> {
    let limits = spec.resources.and_then(|resources| resources.limits);
    let container = container(known, spec.container_spec.unwrap_or_default(), spec.log_driver)?;
    Ok(TaskSpec {
        limits: limits.as_ref().map_or(Ok(Resources::default()), resources)?,
        restart: restart(mode, &spec.restart_policy.unwrap_or_default())?,
        force_update: spec.force_update.unwrap_or_default(),
        ..container
    })
}

fn container(
    known: &KnownObjects,
    mut spec: TaskSpecContainerSpec,
    log_driver: Option<TaskSpecLogDriver>,
) -> Result<TaskSpec, AcceptError> {
    let container = options::options(known, &mut spec, log_driver)?;
    let image = image(spec.image.as_deref().unwrap_or_default())?;
    let defaults = TaskSpec::new(image);
    let grace = spec.stop_grace_period.map(|ns| milliseconds("ContainerSpec.StopGracePeriod", ns)).transpose()?;

    Ok(TaskSpec {
        command: texts("ContainerSpec.Command", spec.command)?,
        args: texts("ContainerSpec.Args", spec.args)?,
        env: env(spec.env)?,
        labels: map("ContainerSpec.Labels", spec.labels)?,
        workdir: workdir(spec.dir)?,
        user: text("ContainerSpec.User", spec.user)?,
        hostname: hostname(spec.hostname)?,
        read_only: spec.read_only.unwrap_or_default(),
        stop_signal: signal(spec.stop_signal)?,
        stop_grace_ms: grace.unwrap_or(defaults.stop_grace_ms),
        container,
        health: spec.healthcheck.map(health::accept).transpose()?.flatten(),
        ..defaults
    })
}

/// Splits `name[:tag][@digest]` and normalises the name to Docker's short form.
fn image(text: &str) -> Result<ImageRef, AcceptError> {
    if text.is_empty() {
        return Err(SpecError::NoImage.into());
    }

    let reference: Reference = text.parse()?;
    let digest = reference.digest().map(|digest| digest.to_string());
    let name = match (reference.without_digest(), &digest) {
        (Some(tagged), _) => tagged.to_string(),
        (None, Some(_)) => reference.familiar_name(),
        (None, None) => reference.to_string(),
    };

    Ok(ImageRef { reference: name, digest })
}

fn resources(limits: &Limit) -> Result<Resources, AcceptError> {
    let amount = |field, amount: Option<i64>| match u64::try_from(amount.unwrap_or_default()) {
        Ok(0) => Ok(None),
        Ok(amount) => Ok(Some(amount)),
        Err(_) => Err(AcceptError::Invalid { field, reason: "it is negative".to_owned() }),
    };

    Ok(Resources {
        nano_cpus: amount("Resources.Limits.NanoCPUs", limits.nano_cpus)?,
        memory_bytes: amount("Resources.Limits.MemoryBytes", limits.memory_bytes)?,
        pids_max: amount("Resources.Limits.Pids", limits.pids)?,
    })
}

fn restart(mode: Mode, policy: &TaskSpecRestartPolicy) -> Result<RestartPolicy, AcceptError> {
    let defaults = RestartPolicy::default();
    let condition = match policy.condition {
        None | Some(DockerCondition::EMPTY) if mode.is_job() => RestartCondition::OnFailure,
        None | Some(DockerCondition::EMPTY | DockerCondition::ANY) => RestartCondition::Any,
        Some(DockerCondition::ON_FAILURE) => RestartCondition::OnFailure,
        Some(DockerCondition::NONE) => RestartCondition::None,
    };

    let field = "RestartPolicy.MaxAttempts";
    let attempts = u64::try_from(policy.max_attempts.unwrap_or_default())
        .map_err(|_| AcceptError::Invalid { field, reason: "it is negative".to_owned() })?;
    let delay = policy.delay.map(|ns| milliseconds("RestartPolicy.Delay", ns)).transpose()?;
    let window = policy.window.map(|ns| milliseconds("RestartPolicy.Window", ns)).transpose()?;

    Ok(RestartPolicy {
        condition,
        delay_ms: delay.unwrap_or(defaults.delay_ms),
        attempts_max: (attempts > 0).then_some(attempts),
        window_ms: window.filter(|window| *window > 0),
    })
}

/// Converts nanoseconds to milliseconds. Rounds up, so that a non-zero duration stays non-zero.
pub(super) fn milliseconds(field: &'static str, ns: i64) -> Result<u64, AcceptError> {
    let ns = u64::try_from(ns).map_err(|_| AcceptError::Invalid { field, reason: "it is negative".to_owned() })?;
    Ok(ns.div_ceil(NS_PER_MS.unsigned_abs()))
}

/// Rejects zero bytes, which cannot be passed to a process.
fn check_text(field: &'static str, text: &str) -> Result<(), AcceptError> {
    if text.contains('\0') {
        return Err(AcceptError::Invalid { field, reason: "it contains a zero byte".to_owned() });
    }
    Ok(())
}

pub(super) fn text(field: &'static str, text: Option<String>) -> Result<Option<String>, AcceptError> {
    let text = text.filter(|text| !text.is_empty());
    if let Some(text) = &text {
        check_text(field, text)?;
    }
    Ok(text)
}

pub(super) fn texts(field: &'static str, list: Option<Vec<String>>) -> Result<Vec<String>, AcceptError> {
    let list = list.unwrap_or_default();
    for text in &list {
        check_text(field, text)?;
    }
    Ok(list)
}

pub(super) fn map(
    field: &'static str,
    map: Option<HashMap<String, String>>,
) -> Result<BTreeMap<String, String>, AcceptError> {
    let map: BTreeMap<_, _> = map.unwrap_or_default().into_iter().collect();
    if map.contains_key("") {
        return Err(AcceptError::Invalid { field, reason: "a label has no key".to_owned() });
    }
    Ok(map)
}

fn env(list: Option<Vec<String>>) -> Result<Vec<String>, AcceptError> {
    let field = "ContainerSpec.Env";
    let list = texts(field, list)?;
    for entry in &list {
        // The errors must not quote the value, which may be a password.
        let name = entry.split('=').next().unwrap_or_default();
        if name.is_empty() {
            let reason = "an entry has no name: write NAME=value or NAME".to_owned();
            return Err(AcceptError::Invalid { field, reason });
        }
        if template::is_template(entry) && template::sample(entry).is_err() {
            let reason = format!(
                "the variable {} has an invalid template: {}. For literal braces, write {{{{\"{{{{\"}}}}",
                crate::http::error::abbreviate(name),
                template::SUPPORTED
            );
            return Err(AcceptError::Invalid { field, reason });
        }
    }

    Ok(list)
}

fn workdir(dir: Option<String>) -> Result<Option<String>, AcceptError> {
    let field = "ContainerSpec.Dir";
    let dir = text(field, dir)?;
    match &dir {
        Some(dir) if !dir.starts_with('/') => {
            Err(AcceptError::Invalid { field, reason: "it is not an absolute path".to_owned() })
        }
        _ => Ok(dir),
    }
}

fn hostname(name: Option<String>) -> Result<Option<String>, AcceptError> {
    let field = "ContainerSpec.Hostname";
    let name = text(field, name)?;
    let Some(given) = &name else { return Ok(None) };
    let given = sample(field, given)?;

    let label = |label: &str| {
        let inner = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
        !label.is_empty() && label.len() <= 63 && !label.starts_with('-') && label.bytes().all(inner)
    };

    if given.len() > HOSTNAME_BYTES_MAX || !given.split('.').all(label) {
        return Err(AcceptError::Invalid { field, reason: "it is not a host name".to_owned() });
    }
    Ok(name)
}

/// Replaces each template with a placeholder letter for validation. The task's node expands the real values.
pub(super) fn sample(field: &'static str, text: &str) -> Result<String, AcceptError> {
    template::sample(text).map_err(|reason| AcceptError::Invalid { field, reason })
}

fn signal(name: Option<String>) -> Result<Option<String>, AcceptError> {
    let field = "ContainerSpec.StopSignal";
    let name = text(field, name)?;
    let Some(given) = &name else { return Ok(None) };
    let upper = given.to_ascii_uppercase();
    let full = if upper.starts_with("SIG") { upper } else { format!("SIG{upper}") };
    // Stored specs have the number of a real-time signal. Its name would change their revision.
    if let Some(number) = shoal_engine::container::signal::real_time_signal(given) {
        return Ok(Some(number.to_string()));
    }

    let known = full.parse::<nix::sys::signal::Signal>().is_ok()
        || given.parse::<u8>().is_ok_and(|number| (1..=64).contains(&number));

    if !known {
        return Err(AcceptError::Invalid {
            field,
            reason: "it is not a signal, expected a name like SIGTERM".to_owned(),
        });
    }
    Ok(name)
}
