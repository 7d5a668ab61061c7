//! Spelling: one field that Docker's engine and the models we parse with write differently.
//!
//! Docker's clients say `Healthcheck`, as its engine does; the models follow the API's description, `HealthCheck`.
//! Without this, a health check would be lost by programs that look for Docker's.

use serde_json::{Map, Value};

/// As Docker's engine and clients write it.
const DOCKER: &str = "Healthcheck";
/// As the models write it.
const MODELS: &str = "HealthCheck";
/// The fields below which there are containers' specs, also those of a conflict. Nowhere else: a label may have any
/// name.
const PARENTS: [&str; 6] = ["Spec", "PreviousSpec", "TaskTemplate", "Conflict", "versions", "spec"];

/// Spells a service or task, its spec, or a list of them as Docker does. Returns `true` if anything changed.
pub(super) fn of_docker(value: &mut Value) -> bool {
    rename(value, MODELS, DOCKER)
}

/// Spells the same as the models do.
pub fn of_models(value: &mut Value) -> bool {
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

/// Hands each container's spec in a service or task, its spec, or a list of them to `each`.
pub(super) fn containers(value: &mut Value, each: &mut impl FnMut(&mut Map<String, Value>)) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| containers(item, each)),
        Value::Object(fields) => {
            for parent in PARENTS {
                if let Some(below) = fields.get_mut(parent) {
                    containers(below, each);
                }
            }
            if let Some(Value::Object(container)) = fields.get_mut("ContainerSpec") {
                each(container);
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
    fn only_the_health_check_is_spelt_anew() {
        let service = |spelling: &str| {
            json!({ "Spec": {
                "Labels": { "Healthcheck": "a", "HealthCheck": "b" },
                "TaskTemplate": { "ContainerSpec": { "Image": "web", spelling: { "Retries": 2 } } },
            } })
        };
        let mut list = json!([service("HealthCheck"), service("Healthcheck"), {}]);
        assert!(of_docker(&mut list));
        assert_eq!(list, json!([service("Healthcheck"), service("Healthcheck"), {}]));
        assert!(of_models(&mut list) && !of_models(&mut list));
        assert_eq!(list[0], service("HealthCheck"));
    }
}
