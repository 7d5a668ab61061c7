//! Compares the spec of a service in a Compose file with the spec that the node returns.
//!
//! The node fills in Docker's defaults, so both specs get those defaults before the comparison, and empty values are
//! treated as absent. In case of doubt this module reports a difference. That is safe, because an update that changes
//! nothing does not restart any task.

use std::collections::BTreeSet;

use bollard::models::{
    EndpointPortConfig, Mount, MountBindOptionsPropagationEnum as Propagation, MountType, ResourcesUlimits,
    ServiceSpec, ServiceSpecUpdateConfigOrderEnum as UpdateOrder, TaskSpecContainerSpec,
    TaskSpecContainerSpecIsolationEnum as Isolation,
};
use serde_json::{Map, Value, json};
use shoal_api::paths::clean;
use shoal_cluster::intent::model::constraint::Constraint;
use shoal_cluster::plan::ports::is_chosen;
use shoal_compose::capabilities;

use super::specs::container;
use crate::commands::service::is_job;

/// The fields in which zero has a different meaning than an absent value.
const ZERO_IS_MEANINGFUL: [&str; 2] = ["Replicas", "Parallelism"];

pub(super) const ENVIRONMENT: &str = "TaskTemplate.ContainerSpec.Env";

/// Returns the names of the variables that are added, changed or removed. Their values may be passwords.
pub(super) fn changed_variables(file: &ServiceSpec, current: &ServiceSpec) -> Vec<String> {
    let [file, current] = [file, current].map(|spec| -> BTreeSet<&String> {
        container(spec).into_iter().flat_map(|container| container.env.iter().flatten()).collect()
    });
    let names: BTreeSet<&str> =
        file.symmetric_difference(&current).filter_map(|entry| entry.split('=').next()).collect();
    names.into_iter().map(str::to_owned).collect()
}

/// Returns the paths of the fields that differ, such as `TaskTemplate.ContainerSpec.Env`.
pub(in crate::commands) fn differences(file: &ServiceSpec, current: &ServiceSpec) -> Vec<String> {
    let mut differ = Vec::new();
    compare("", &canonical(&with_chosen_ports(file, current)), &canonical(current), &mut differ);
    differ
}

/// Keeps the existing form of each list that differs from the file only in order or spelling. Earlier releases and
/// Docker clients write these lists differently.
pub(in crate::commands) fn keep_equivalent_lists(file: &mut TaskSpecContainerSpec, current: &TaskSpecContainerSpec) {
    fn keep<T: Clone>(file: &mut Option<Vec<T>>, current: &Option<Vec<T>>, meaning: impl Fn(&T) -> String) {
        let meant = |list: &Option<Vec<T>>| list.iter().flatten().map(&meaning).collect::<BTreeSet<_>>();
        if meant(file) == meant(current) {
            file.clone_from(current);
        }
    }

    let effective = |spec: &TaskSpecContainerSpec| {
        capabilities::effective(spec.capability_add.as_deref(), spec.capability_drop.as_deref())
    };
    if effective(file) == effective(current) {
        file.capability_add.clone_from(&current.capability_add);
        file.capability_drop.clone_from(&current.capability_drop);
    }

    let limit = |limit: &ResourcesUlimits| {
        let name = limit.name.as_deref().unwrap_or_default().to_ascii_lowercase();
        format!("{name}={}:{}", limit.soft.unwrap_or_default(), limit.hard.unwrap_or_default())
    };
    keep(&mut file.ulimits, &current.ulimits, limit);
    keep(&mut file.env, &current.env, String::clone);
    keep_equivalent_paths(
        file.mounts.as_deref_mut().unwrap_or_default(),
        current.mounts.as_deref().unwrap_or_default(),
    );
    keep(&mut file.hosts, &current.hosts, String::clone);
    keep(&mut file.secrets, &current.secrets, |secret| format!("{secret:?}"));
    keep(&mut file.configs, &current.configs, |config| format!("{config:?}").replace("Some(\"/", "Some(\""));
}

/// Keeps the existing spelling of the paths of each mount, such as a trailing slash.
fn keep_equivalent_paths(file: &mut [Mount], current: &[Mount]) {
    let same = |one: &Option<String>, other: &Option<String>| one.as_deref().map(clean) == other.as_deref().map(clean);
    for mount in file {
        let Some(existing) = current.iter().find(|existing| same(&existing.target, &mount.target)) else { continue };
        mount.target.clone_from(&existing.target);
        if mount.typ == Some(MountType::BIND) && existing.typ == mount.typ && same(&existing.source, &mount.source) {
            mount.source.clone_from(&existing.source);
        }
    }
}

/// Copies the automatically assigned port numbers to the ports that the file publishes without a number.
fn with_chosen_ports(file: &ServiceSpec, current: &ServiceSpec) -> ServiceSpec {
    let mut file = file.clone();
    let chosen = |port: &&EndpointPortConfig| {
        let number = port.published_port.and_then(|number| u16::try_from(number).ok());
        number.is_some_and(is_chosen)
    };
    let ports = current.endpoint_spec.iter().flat_map(|spec| spec.ports.iter().flatten());
    let mut known: Vec<&EndpointPortConfig> = ports.filter(chosen).collect();

    let ports = file.endpoint_spec.iter_mut().flat_map(|spec| spec.ports.iter_mut().flatten());
    for port in ports.filter(|port| port.published_port.is_none()) {
        let same =
            |known: &&EndpointPortConfig| EndpointPortConfig { published_port: None, ..(*known).clone() } == *port;
        if let Some(place) = known.iter().position(same) {
            port.published_port = known.remove(place).published_port;
        }
    }
    file
}

/// Returns the default values that a node fills in for a spec.
fn defaults(spec: &ServiceSpec) -> Value {
    let job = is_job(spec);
    // A rollback has the order of the update.
    let order = spec.update_config.as_ref().and_then(|update| update.order);
    let change = json!({
        "Parallelism": 1,
        "Monitor": 5_000_000_000_u64,
        "FailureAction": "pause",
        "Order": if order == Some(UpdateOrder::START_FIRST) { "start-first" } else { "stop-first" },
    });
    json!({
        "TaskTemplate": {
            "ContainerSpec": { "StopGracePeriod": 10_000_000_000_u64 },
            "RestartPolicy": {
                "Condition": if job { "on-failure" } else { "any" },
                "Delay": 1_000_000_000_u64,
            },
            "Runtime": "container",
        },
        "UpdateConfig": change,
        "RollbackConfig": change,
        "EndpointSpec": { "Mode": "vip" },
    })
}

fn canonical(spec: &ServiceSpec) -> Value {
    let mut value = json!(normalize(spec.clone()));
    prune(&mut value);
    fill_defaults(&mut value, defaults(spec));
    value
}

/// Rewrites the values that have several spellings to the spelling that a node uses.
fn normalize(mut spec: ServiceSpec) -> ServiceSpec {
    if let Some(ports) = spec.endpoint_spec.as_mut().and_then(|endpoint| endpoint.ports.as_mut()) {
        ports.sort_by_key(|port| (port.published_port, port.protocol, port.target_port));
    }
    let update_ratio = spec.update_config.iter_mut().map(|config| &mut config.max_failure_ratio);
    let rollback_ratio = spec.rollback_config.iter_mut().map(|config| &mut config.max_failure_ratio);
    for ratio in update_ratio.chain(rollback_ratio).flatten() {
        // A node stores parts per million.
        *ratio = (*ratio * 1e6).round();
    }
    let Some(task) = &mut spec.task_template else { return spec };

    let test = task.container_spec.as_mut().and_then(|container| container.healthcheck.as_mut()?.test.as_mut());
    if let Some(test) = test.filter(|test| test.len() > 2 && test[0] == "CMD-SHELL") {
        test.splice(..1, ["CMD", "/bin/sh", "-c"].map(str::to_owned));
    }

    if let Some(networks) = &mut task.networks {
        networks.sort_by(|one, other| one.target.cmp(&other.target));
        for aliases in networks.iter_mut().filter_map(|network| network.aliases.as_mut()) {
            aliases.sort();
        }
    }
    // The label `shoal.new-privileges` carries this setting.
    if let Some(privileges) = task.container_spec.as_mut().and_then(|container| container.privileges.as_mut()) {
        privileges.no_new_privileges = None;
    }
    if let Some(container) = &mut task.container_spec {
        remove_explicit_defaults(container);
    }
    let constraints = task.placement.iter_mut().flat_map(|placement| placement.constraints.iter_mut().flatten());
    for text in constraints {
        if let Ok(constraint) = Constraint::try_from(text.clone()) {
            *text = constraint.to_string();
        }
    }
    let options = task.log_driver.iter_mut().flat_map(|driver| driver.options.iter_mut().flatten());
    for (_, text) in options.filter(|(option, _)| *option == "max-size") {
        if let Some(bytes) = log_bytes(text) {
            *text = bytes.to_string();
        }
    }
    spec
}

/// Removes the values without effect that other clients write, and that the node returns as they were written.
fn remove_explicit_defaults(container: &mut TaskSpecContainerSpec) {
    container.isolation.take_if(|isolation| *isolation == Isolation::DEFAULT);
    for mount in container.mounts.iter_mut().flatten() {
        mount.consistency = None;
        if let Some(bind) = &mut mount.bind_options {
            bind.propagation.take_if(|mode| *mode == Propagation::RPRIVATE);
        }
        if let Some(driver) = mount.volume_options.as_mut().and_then(|volume| volume.driver_config.as_mut()) {
            driver.name.take_if(|name| name == "local");
        }
    }
}

/// Parses a log size such as `10m`. The units are powers of 1000.
fn log_bytes(text: &str) -> Option<u64> {
    let lower = text.to_ascii_lowercase();
    let lower = lower.trim_end_matches('b');
    let unit = match lower.chars().last()? {
        'k' => 1_000,
        'm' => 1_000_000,
        'g' => 1_000_000_000,
        _ => 1,
    };
    lower.trim_end_matches(['k', 'm', 'g']).parse::<u64>().ok()?.checked_mul(unit)
}

/// Removes empty values recursively.
fn prune(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            for field in fields.values_mut() {
                prune(field);
            }
            fields.retain(|name, value| !is_empty(name, value));
        }
        Value::Array(items) => {
            for item in items {
                prune(item);
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

fn is_empty(name: &str, value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(truth) => !truth,
        Value::Number(number) => number.as_f64() == Some(0.0) && !ZERO_IS_MEANINGFUL.contains(&name),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
    }
}

/// Fills in missing fields from `defaults`, recursively.
fn fill_defaults(value: &mut Value, defaults: Value) {
    let (Value::Object(fields), Value::Object(defaults)) = (value, defaults) else { return };
    for (name, default) in defaults {
        match fields.get_mut(&name) {
            Some(existing) => fill_defaults(existing, default),
            None => {
                fields.insert(name, default);
            }
        }
    }
}

fn compare(path: &str, one: &Value, other: &Value, differ: &mut Vec<String>) {
    let (Value::Object(ones), Value::Object(others)) = (one, other) else {
        if one != other {
            differ.push(path.to_owned());
        }
        return;
    };

    // Report labels as a whole, because their keys are user-defined and can be long.
    if path.ends_with("Labels") {
        if ones != others {
            differ.push(path.to_owned());
        }
        return;
    }

    let missing = Value::Object(Map::new());
    let names: BTreeSet<&String> = ones.keys().chain(others.keys()).collect();
    for name in names {
        let below = if path.is_empty() { name.clone() } else { format!("{path}.{name}") };
        match (ones.get(name), others.get(name)) {
            (Some(one), Some(other)) => compare(&below, one, other, differ),
            (one, other) => compare(&below, one.unwrap_or(&missing), other.unwrap_or(&missing), differ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(value: Value) -> ServiceSpec {
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn explicit_defaults_of_other_clients_are_no_difference() {
        let with = |container: Value| spec(json!({ "TaskTemplate": { "ContainerSpec": container } }));
        let file = with(json!({ "Mounts": [{ "Type": "bind" }, { "Type": "volume" }] }));
        let mounts = json!([
            { "Type": "bind", "Consistency": "default", "BindOptions": { "Propagation": "rprivate" } },
            { "Type": "volume", "VolumeOptions": { "DriverConfig": { "Name": "local" } } },
        ]);
        assert!(differences(&file, &with(json!({ "Isolation": "default", "Mounts": mounts }))).is_empty());
    }

    /// Returns a spec from a Compose file and the same spec as a node returns it.
    fn pair() -> (ServiceSpec, ServiceSpec) {
        let file = json!({
            "Name": "web",
            "TaskTemplate": {
                "ContainerSpec": { "Image": "web", "Env": [], "Init": false },
                "RestartPolicy": { "Condition": "on-failure" },
                "Resources": { "Limits": { "Pids": 0 } },
                "Placement": { "Constraints": ["node.labels.disk == ssd"] },
                "LogDriver": { "Name": "json-file", "Options": { "max-size": "10m" } },
            },
            "Mode": { "Replicated": { "Replicas": 2 } },
            "UpdateConfig": { "Parallelism": 0, "Order": "start-first" },
        });
        let shown = json!({
            "Name": "web",
            "Labels": {},
            "TaskTemplate": {
                "ContainerSpec": {
                    "Image": "web",
                    "StopGracePeriod": 10_000_000_000_u64,
                    "Privileges": { "NoNewPrivileges": true },
                },
                "RestartPolicy": { "Condition": "on-failure", "Delay": 1_000_000_000, "MaxAttempts": 0 },
                "Runtime": "container",
                "Placement": { "Constraints": ["node.labels.disk==ssd"] },
                "LogDriver": { "Name": "json-file", "Options": { "max-size": "10000000" } },
            },
            "Mode": { "Replicated": { "Replicas": 2 } },
            "UpdateConfig": { "Parallelism": 0, "Delay": 0, "FailureAction": "pause", "Monitor": 5_000_000_000_u64,
                              "MaxFailureRatio": 0.0, "Order": "start-first" },
            "RollbackConfig": { "Parallelism": 1, "Delay": 0, "FailureAction": "pause", "Monitor": 5_000_000_000_u64,
                                "MaxFailureRatio": 0.0, "Order": "start-first" },
            "EndpointSpec": { "Mode": "vip" },
        });
        (spec(file), spec(shown))
    }

    #[test]
    fn defaults_and_spelling_are_ignored() {
        let (file, shown) = pair();
        assert_eq!(differences(&file, &shown), Vec::<String>::new());
    }

    #[test]
    fn rollback_order_that_the_file_no_longer_sets_is_a_difference() {
        let (file, mut shown) = pair();
        shown.rollback_config.as_mut().unwrap().order = Some("stop-first".parse().unwrap());
        assert_eq!(differences(&file, &shown), ["RollbackConfig.Order"]);
    }

    #[test]
    fn assigned_port_is_not_a_difference() {
        let port = |published: Option<u16>| json!({ "Protocol": "tcp", "TargetPort": 80, "PublishedPort": published, "PublishMode": "ingress" });
        let publishing = |ports: [Option<u16>; 2]| spec(json!({ "EndpointSpec": { "Ports": ports.map(port) } }));
        let file = publishing([Some(8080), None]);
        assert_eq!(differences(&file, &publishing([Some(8080), Some(30_123)])), Vec::<String>::new());
        assert_eq!(differences(&file, &publishing([Some(8080), Some(9_000)])), ["EndpointSpec.Ports"]);
    }

    #[test]
    fn zero_replicas_is_a_difference() {
        let (mut file, shown) = pair();
        file.mode.as_mut().unwrap().replicated.as_mut().unwrap().replicas = Some(0);
        file.update_config.as_mut().unwrap().parallelism = Some(1);
        assert_eq!(differences(&file, &shown), ["Mode.Replicated.Replicas", "UpdateConfig.Parallelism"]);
    }

    #[test]
    fn jobs_default_to_restart_on_failure() {
        let mode = json!({ "ReplicatedJob": { "MaxConcurrent": 1, "TotalCompletions": 1 } });
        let file = spec(json!({ "TaskTemplate": {}, "Mode": mode }));
        let restart = json!({ "Condition": "on-failure", "Delay": 1_000_000_000, "MaxAttempts": 0 });
        let shown = spec(json!({ "TaskTemplate": { "RestartPolicy": restart }, "Mode": mode }));
        assert_eq!(differences(&file, &shown), Vec::<String>::new());
    }

    #[test]
    fn differences_are_symmetric() {
        let (file, mut shown) = pair();
        let container = shown.task_template.as_mut().unwrap().container_spec.as_mut().unwrap();
        container.args = Some(vec!["-v".to_owned()]);
        shown.labels = Some([("com.example/a".to_owned(), "b".to_owned())].into());
        let both = ["Labels", "TaskTemplate.ContainerSpec.Args"];
        assert_eq!(differences(&file, &shown), both);
        assert_eq!(differences(&shown, &file), both);
    }
}
