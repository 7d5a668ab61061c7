//! Reads the `deploy` section of a service: its mode, resources, placement, and restart and update policies.

use std::collections::HashMap;

use bollard::models::{
    EndpointSpecModeEnum, Limit, ResourceObject, ServiceSpecMode, ServiceSpecModeReplicated,
    ServiceSpecModeReplicatedJob, ServiceSpecRollbackConfig,
    ServiceSpecRollbackConfigFailureActionEnum as OnFailedRollback,
    ServiceSpecRollbackConfigOrderEnum as RollbackOrder, ServiceSpecUpdateConfig,
    ServiceSpecUpdateConfigFailureActionEnum as OnFailedUpdate, ServiceSpecUpdateConfigOrderEnum as UpdateOrder,
    TaskSpecPlacement, TaskSpecPlacementPreferences, TaskSpecPlacementSpread, TaskSpecRestartPolicy,
    TaskSpecRestartPolicyConditionEnum as Condition,
};
use shoal_api::devices::DeviceRequest;
use shoal_api::units::parse_cpus;

use super::tree::{self, ComposeError, Located, invalid};

/// The contents of a `deploy` section. `None` means that Docker's default applies.
#[derive(Debug, Default)]
pub(super) struct Deploy {
    mode: Option<String>,
    pub(super) replicas: Option<i64>,
    /// The labels of the service, as opposed to the labels of its containers.
    pub(super) labels: HashMap<String, String>,
    pub(super) update: Option<ServiceSpecUpdateConfig>,
    pub(super) rollback: Option<ServiceSpecRollbackConfig>,
    pub(super) limits: Option<Limit>,
    pub(super) reservations: Option<ResourceObject>,
    pub(super) devices: Vec<DeviceRequest>,
    pub(super) restart: Option<TaskSpecRestartPolicy>,
    pub(super) placement: Option<TaskSpecPlacement>,
    pub(super) endpoint_mode: Option<EndpointSpecModeEnum>,
}

/// The contents of `update_config` or `rollback_config`, which have the same keys.
#[derive(Default)]
struct Change {
    parallelism: Option<i64>,
    delay: Option<i64>,
    failure_action: Option<String>,
    monitor: Option<i64>,
    max_failure_ratio: Option<f64>,
    order: Option<String>,
}

pub(super) fn read(at: &Located<'_>) -> Result<Deploy, ComposeError> {
    let mut deploy = Deploy::default();
    let mut errors = Vec::new();
    tree::each(at, &mut errors, |key, at| {
        match key {
            "mode" => deploy.mode = Some(one_of(&at, &["replicated", "global", "replicated-job", "global-job"])?),
            "replicas" => deploy.replicas = Some(at.count()?),
            "labels" => deploy.labels = at.labels()?,
            "update_config" => deploy.update = Some(update(&at)?),
            "rollback_config" => deploy.rollback = Some(rollback(&at)?),
            "resources" => resources(&at, &mut deploy)?,
            "restart_policy" => deploy.restart = Some(restart(&at)?),
            "placement" => deploy.placement = Some(placement(&at)?),
            "endpoint_mode" => {
                deploy.endpoint_mode = Some(match one_of(&at, &["vip", "dnsrr"])?.as_str() {
                    "vip" => EndpointSpecModeEnum::VIP,
                    _ => EndpointSpecModeEnum::DNSRR,
                });
            }
            _ => return Err(at.unknown()),
        }
        Ok(())
    });
    tree::combine(errors)?;

    if deploy.replicas.is_some() && deploy.mode.as_deref().is_some_and(|mode| mode.starts_with("global")) {
        return Err(invalid(at, "a global service has one task on each node: remove `replicas`"));
    }
    Ok(deploy)
}

impl Deploy {
    /// Applies the resource keys of a service that are outside `deploy`, unless `deploy` sets the same resource.
    pub(super) fn add_resource(&mut self, key: &str, at: &Located<'_>) -> Result<(), ComposeError> {
        let value = match key {
            _ if at.is_null() || at.integer() == Ok(-1) => 0,
            "cpus" => parse_cpus(&at.text()?).map_err(|reason| invalid(at, reason))?,
            "pids_limit" => at.count()?,
            _ => at.bytes()?,
        };
        // 0 and -1 mean that there is no limit.
        if value == 0 {
            return Ok(());
        }

        let resource = match key {
            "cpus" => &mut self.limits.get_or_insert_default().nano_cpus,
            "pids_limit" => &mut self.limits.get_or_insert_default().pids,
            "mem_limit" => &mut self.limits.get_or_insert_default().memory_bytes,
            _ => &mut self.reservations.get_or_insert_default().memory_bytes,
        };
        resource.get_or_insert(value);
        Ok(())
    }

    /// Returns the service mode for the API. `replicas` is the fallback if the section has no replica count.
    pub(super) fn mode(&self, replicas: Option<i64>) -> ServiceSpecMode {
        let replicas = self.replicas.or(replicas);
        let mut mode = ServiceSpecMode::default();
        match self.mode.as_deref() {
            Some("global") => mode.global = Some(HashMap::new()),
            Some("global-job") => mode.global_job = Some(HashMap::new()),
            Some("replicated-job") => {
                let replicas = replicas.or(Some(1));
                let job = ServiceSpecModeReplicatedJob { max_concurrent: replicas, total_completions: replicas };
                mode.replicated_job = Some(job);
            }
            Some(_) | None => {
                mode.replicated = Some(ServiceSpecModeReplicated { replicas: Some(replicas.unwrap_or(1)) })
            }
        }
        mode
    }
}

fn one_of(at: &Located<'_>, words: &[&str]) -> Result<String, ComposeError> {
    let word = at.text()?.to_ascii_lowercase();
    if words.contains(&word.as_str()) {
        Ok(word)
    } else {
        Err(invalid(at, format!("{word:?} is not one of {}", words.join(", "))))
    }
}

fn change(at: &Located<'_>, actions: &[&str]) -> Result<Change, ComposeError> {
    let mut change = Change::default();
    for (key, at) in at.entries()? {
        match key {
            "parallelism" => change.parallelism = Some(at.count()?),
            "delay" => change.delay = Some(at.nanoseconds()?),
            "failure_action" => change.failure_action = Some(one_of(&at, actions)?),
            "monitor" => change.monitor = Some(at.nanoseconds()?),
            "max_failure_ratio" => change.max_failure_ratio = Some(at.fraction()?),
            "order" => change.order = Some(one_of(&at, &["stop-first", "start-first"])?),
            _ => return Err(at.unknown()),
        }
    }
    Ok(change)
}

fn update(at: &Located<'_>) -> Result<ServiceSpecUpdateConfig, ComposeError> {
    let change = change(at, &["pause", "continue", "rollback"])?;
    Ok(ServiceSpecUpdateConfig {
        parallelism: change.parallelism.or(Some(1)),
        delay: change.delay,
        failure_action: change.failure_action.map(|action| match action.as_str() {
            "continue" => OnFailedUpdate::CONTINUE,
            "rollback" => OnFailedUpdate::ROLLBACK,
            _ => OnFailedUpdate::PAUSE,
        }),
        monitor: change.monitor,
        max_failure_ratio: change.max_failure_ratio,
        order: change
            .order
            .map(|order| if order == "start-first" { UpdateOrder::START_FIRST } else { UpdateOrder::STOP_FIRST }),
    })
}

fn rollback(at: &Located<'_>) -> Result<ServiceSpecRollbackConfig, ComposeError> {
    let change = change(at, &["pause", "continue"])?;
    Ok(ServiceSpecRollbackConfig {
        parallelism: change.parallelism.or(Some(1)),
        delay: change.delay,
        failure_action: change.failure_action.map(|action| match action.as_str() {
            "continue" => OnFailedRollback::CONTINUE,
            _ => OnFailedRollback::PAUSE,
        }),
        monitor: change.monitor,
        max_failure_ratio: change.max_failure_ratio,
        order: change
            .order
            .map(|order| if order == "start-first" { RollbackOrder::START_FIRST } else { RollbackOrder::STOP_FIRST }),
    })
}

fn resources(at: &Located<'_>, deploy: &mut Deploy) -> Result<(), ComposeError> {
    for (key, at) in at.entries()? {
        let mut cpus = None;
        let mut memory = None;
        let mut pids = None;
        let mut generic_resources = None;
        let is_reservation = key == "reservations";
        for (key, at) in at.entries()? {
            match key {
                "cpus" => cpus = Some(parse_cpus(&at.text()?).map_err(|reason| invalid(&at, reason))?),
                "memory" => memory = Some(at.bytes()?),
                "pids" => pids = Some(at.count()?),
                "devices" if is_reservation => deploy.devices = super::devices::reservations(&at)?,
                "generic_resources" if is_reservation => generic_resources = Some(super::generic::read(&at)?),
                _ => return Err(at.unknown()),
            }
        }

        match key {
            "limits" => deploy.limits = Some(Limit { nano_cpus: cpus, memory_bytes: memory, pids }),
            "reservations" if pids.is_some() => return Err(invalid(&at, "processes cannot be reserved, only limited")),
            "reservations" => {
                let reserved = ResourceObject { nano_cpus: cpus, memory_bytes: memory, generic_resources };
                deploy.reservations = Some(reserved);
            }
            _ => return Err(at.unknown()),
        }
    }
    Ok(())
}

fn restart(at: &Located<'_>) -> Result<TaskSpecRestartPolicy, ComposeError> {
    let mut restart = TaskSpecRestartPolicy::default();
    for (key, at) in at.entries()? {
        match key {
            "condition" => {
                restart.condition = Some(match one_of(&at, &["none", "on-failure", "any"])?.as_str() {
                    "none" => Condition::NONE,
                    "on-failure" => Condition::ON_FAILURE,
                    _ => Condition::ANY,
                });
            }
            "delay" => restart.delay = Some(at.nanoseconds()?),
            "max_attempts" => restart.max_attempts = Some(at.count()?),
            "window" => restart.window = Some(at.nanoseconds()?),
            _ => return Err(at.unknown()),
        }
    }
    Ok(restart)
}

fn placement(at: &Located<'_>) -> Result<TaskSpecPlacement, ComposeError> {
    let mut placement = TaskSpecPlacement::default();
    for (key, at) in at.entries()? {
        match key {
            "constraints" => placement.constraints = Some(at.texts()?),
            "preferences" => {
                let preferences = at.items()?.iter().map(preference).collect::<Result<_, _>>()?;
                placement.preferences = Some(preferences);
            }
            "max_replicas_per_node" => placement.max_replicas = Some(at.count()?),
            _ => return Err(at.unknown()),
        }
    }
    Ok(placement)
}

fn preference(at: &Located<'_>) -> Result<TaskSpecPlacementPreferences, ComposeError> {
    let mut spread = None;
    for (key, at) in at.entries()? {
        match key {
            "spread" => spread = Some(TaskSpecPlacementSpread { spread_descriptor: Some(at.text()?) }),
            _ => return Err(at.unknown()),
        }
    }
    Ok(TaskSpecPlacementPreferences { spread })
}
