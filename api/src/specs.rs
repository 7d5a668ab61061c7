//! Finds the task specs and container specs in the JSON of a request or a response.

use serde::Serialize;
use serde_json::{Map, Value};

/// The fields that can contain container specs, including the specs in a conflict. Other fields are not searched,
/// because a label can have any name.
const PARENTS: [&str; 6] = ["Spec", "PreviousSpec", "TaskTemplate", "Conflict", "versions", "spec"];

/// Returns the JSON from which the stored paths of a spec's verbatim fields are derived.
///
/// Docker's field `Healthcheck` is named `HealthCheck` in these paths. Do not show them to users.
pub fn with_path_names(spec: &impl Serialize) -> Value {
    let mut value = serde_json::to_value(spec).unwrap_or_default();
    containers(&mut value, &mut |container| {
        if let Some(check) = container.remove("Healthcheck") {
            container.insert("HealthCheck".to_owned(), check);
        }
    });
    value
}

/// Calls `each` for every container spec in a service, a task, a spec or a list of them.
pub fn containers(value: &mut Value, each: &mut impl FnMut(&mut Map<String, Value>)) {
    task_specs(value, &mut |task| {
        if let Some(Value::Object(container)) = task.get_mut("ContainerSpec") {
            each(container);
        }
    });
}

/// Calls `each` for every task spec in a service, a task, a spec or a list of them.
pub fn task_specs(value: &mut Value, each: &mut impl FnMut(&mut Map<String, Value>)) {
    match value {
        Value::Array(items) => {
            for item in items {
                task_specs(item, each);
            }
        }
        Value::Object(fields) => {
            for parent in PARENTS {
                if let Some(below) = fields.get_mut(parent) {
                    task_specs(below, each);
                }
            }
            if fields.contains_key("ContainerSpec") {
                each(fields);
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn renames_only_the_health_check_field() {
        let spec = |name: &str| {
            json!({
                "Labels": { "Healthcheck": "a" },
                "TaskTemplate": { "ContainerSpec": { "Image": "web", name: { "Retries": 2 } } },
            })
        };
        assert_eq!(with_path_names(&spec("Healthcheck")), spec("HealthCheck"));
    }
}
