//! Converts shoal's service spec to Docker's format.

use std::collections::{BTreeMap, HashMap};

use bollard::models::{
    Limit, ServiceSpec as DockerSpec, TaskSpec as DockerTaskSpec, TaskSpecContainerSpec, TaskSpecResources,
    TaskSpecRestartPolicy, TaskSpecRestartPolicyConditionEnum as DockerCondition,
};
use shoal_cluster::intent::model::service::{
    Resources, RestartCondition, RestartPolicy, Service, ServiceSpec, TaskSpec,
};
use shoal_engine::container::signed;
use shoal_operations::describe::names::image_text;

use super::{NS_PER_MS, container as options, defaults, generic, health, log, mode, place, rolling, uses, verbatim};

pub(crate) fn show(spec: &ServiceSpec) -> DockerSpec {
    let rolls = !spec.mode.is_job();
    let shown = DockerSpec {
        name: Some(spec.name.to_string()),
        labels: Some(map(&spec.labels)),
        task_template: Some(template(spec, &spec.task)),
        mode: Some(mode::show(spec)),
        update_config: rolls.then(|| rolling::show_update(&spec.update)),
        rollback_config: rolls.then(|| rolling::show_rollback(&spec.rollback)),
        endpoint_spec: Some(uses::show_endpoint(&spec.endpoint)),
        ..DockerSpec::default()
    };

    verbatim::restore(shown, "", &spec.verbatim)
}

/// Returns the `Spec` of a task. It omits the same defaults as the service does, because clients compare it with the
/// service's template to find the tasks that are up to date.
pub(crate) fn show_spec_of_task(service: &Service, task: &TaskSpec) -> DockerTaskSpec {
    let spec = &service.spec;
    let written = verbatim::restore(template(spec, &spec.task), "/TaskTemplate", &spec.verbatim);

    let mut shown = verbatim::restore(template(spec, task), "/TaskTemplate", &spec.verbatim);
    defaults::hide_task_defaults(&mut shown, &written, &spec.verbatim);
    shown
}

fn template(spec: &ServiceSpec, task: &TaskSpec) -> DockerTaskSpec {
    let mut template = show_task(task);
    template.networks = uses::show_networks(&spec.networks, task.container.host_network);
    template.placement = Some(place::show_placement(&spec.placement));
    template.resources.get_or_insert_default().reservations = place::show_reserved(&spec.reserved);
    if let Some(resources) = generic::show(&task.container.generic_resources) {
        template.resources.get_or_insert_default().reservations.get_or_insert_default().generic_resources =
            Some(resources);
    }
    template
}

/// Converts a task spec to Docker's format.
fn show_task(task: &TaskSpec) -> DockerTaskSpec {
    let mut container = TaskSpecContainerSpec {
        image: Some(image_text(&task.image)),
        labels: non_empty(map(&task.labels)),
        command: list(&task.command),
        args: list(&task.args),
        env: list(&task.env),
        dir: task.workdir.clone(),
        user: task.user.clone(),
        hostname: task.hostname.clone(),
        read_only: task.read_only.then_some(true),
        stop_signal: task.stop_signal.clone(),
        stop_grace_period: Some(nanoseconds(task.stop_grace_ms)),
        healthcheck: task.health.as_ref().map(health::show),
        ..TaskSpecContainerSpec::default()
    };

    options::show(&task.container, &mut container);
    DockerTaskSpec {
        container_spec: Some(container),
        resources: Some(TaskSpecResources { limits: limits(&task.limits), ..TaskSpecResources::default() }),
        restart_policy: Some(restart(&task.restart)),
        force_update: Some(task.force_update),
        runtime: Some("container".to_owned()),
        log_driver: log::show(&task.container),
        ..DockerTaskSpec::default()
    }
}

fn map(map: &BTreeMap<String, String>) -> HashMap<String, String> {
    map.iter().map(|(key, value)| (key.clone(), value.clone())).collect()
}

fn non_empty(map: HashMap<String, String>) -> Option<HashMap<String, String>> {
    (!map.is_empty()).then_some(map)
}

fn list(items: &[String]) -> Option<Vec<String>> {
    (!items.is_empty()).then(|| items.to_vec())
}

pub(super) fn nanoseconds(ms: u64) -> i64 {
    signed(ms).saturating_mul(NS_PER_MS)
}

fn limits(limits: &Resources) -> Option<Limit> {
    let amount = |amount: Option<u64>| amount.map(signed);
    let limit = Limit {
        nano_cpus: amount(limits.nano_cpus),
        memory_bytes: amount(limits.memory_bytes),
        pids: amount(limits.pids_max),
    };
    (limit != Limit::default()).then_some(limit)
}

fn restart(policy: &RestartPolicy) -> TaskSpecRestartPolicy {
    let condition = match policy.condition {
        RestartCondition::None => DockerCondition::NONE,
        RestartCondition::OnFailure => DockerCondition::ON_FAILURE,
        RestartCondition::Any => DockerCondition::ANY,
    };

    TaskSpecRestartPolicy {
        condition: Some(condition),
        delay: Some(nanoseconds(policy.delay_ms)),
        max_attempts: Some(policy.attempts_max.map_or(0, signed)),
        window: policy.window_ms.map(nanoseconds),
    }
}
