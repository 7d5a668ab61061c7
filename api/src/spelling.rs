//! Translates the one field name that differs between Docker Engine and the `bollard` models.
//!
//! Docker Engine and its clients write `Healthcheck`. The models follow the API specification, which has
//! `HealthCheck`. Without the translation, clients that look for Docker's spelling would miss the health check.

use serde_json::{Map, Value};

/// The spelling of Docker Engine and its clients.
const DOCKER: &str = "Healthcheck";
/// The spelling of the models.
const MODELS: &str = "HealthCheck";
/// The fields that can contain container specs, including the specs in a conflict. Other fields are not searched,
/// because a label can have any name.
const PARENTS: [&str; 6] = ["Spec", "PreviousSpec", "TaskTemplate", "Conflict", "versions", "spec"];

/// Applies Docker's spelling to a service, a task, a spec or a list of them. Returns `true` if anything changed.
pub fn of_docker(value: &mut Value) -> bool {
    rename(value, MODELS, DOCKER)
}

/// Applies the models' spelling to a service, a task, a spec or a list of them. Returns `true` if anything changed.
pub fn to_model_spelling(value: &mut Value) -> bool {
    rename(value, DOCKER, MODELS)
}

fn rename(value: &mut Value, from: &str, to: &str) -> bool {
    let mut changed = false;
    containers(value, &mut |container| {
        if let Some(check) = container.remove(from) {
            container.insert(to.to_owned(), check);
            changed = true;
        }
    });
    changed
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
        let service = |spelling: &str| {
            json!({ "Spec": {
                "Labels": { "Healthcheck": "a", "HealthCheck": "b" },
                "TaskTemplate": { "ContainerSpec": { "Image": "web", spelling: { "Retries": 2 } } },
            } })
        };

        let mut list = json!([service("HealthCheck"), service("Healthcheck"), {}]);
        assert!(of_docker(&mut list));
        assert_eq!(list, json!([service("Healthcheck"), service("Healthcheck"), {}]));
        assert!(to_model_spelling(&mut list) && !to_model_spelling(&mut list));
        assert_eq!(list[0], service("HealthCheck"));
    }
}
