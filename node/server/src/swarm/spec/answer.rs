//! Serializes responses that contain specs. Fields that may hold secrets are redacted on workers, and for callers that
//! do not manage the service's stack.
//!
//! The field `Hidden` lists the redacted fields. A spec with that field cannot be written, so a client that sends a
//! redacted spec to a manager gets an error instead of deleting the values it never saw.

use std::collections::BTreeSet;

use axum::Json;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use serde_json::Value;
use shoal_api::specs::task_specs;
use shoal_cluster::intent::model::deployment::STACK_LABEL;
use shoal_cluster::intent::model::encrypted_values::is_ciphertext;
use shoal_cluster::membership::member::Role;
use shoal_cluster::{ObjectId, ServiceId};
use shoal_operations::access::Permissions;
use shoal_operations::cluster::ClusterAccess;

use crate::http::body::HIDDEN;
use crate::http::error::ApiError;

/// Container fields that workers redact.
const SECRET: [&str; 4] = ["Args", "Command", "Env", "Healthcheck"];
/// The mount field that workers redact, because the options of a share can include a password.
const SECRET_OF_MOUNTS: &str = "/VolumeOptions/DriverConfig";

/// Serializes services or tasks for a client of `node`.
pub(crate) fn answer<T: Serialize>(cluster: &ClusterAccess, specs: &T) -> Result<Json<Value>, ApiError> {
    value_of(cluster, specs).map(Json).map_err(|error| ApiError::internal(&error))
}

/// Serializes a list whose items `visit` produces one at a time. Holding thousands of items at once would use too much
/// memory.
pub(crate) fn answer_each<T: Serialize>(
    cluster: &ClusterAccess,
    visit: impl FnOnce(&mut dyn FnMut(T)),
) -> Result<Response, ApiError> {
    let mut text = vec![b'['];
    let mut written = Ok(());
    visit(&mut |item| {
        if written.is_ok() {
            if text.len() > 1 {
                text.push(b',');
            }
            written = value_of(cluster, &item).and_then(|value| serde_json::to_writer(&mut text, &value));
        }
    });

    written.map_err(|error| ApiError::internal(&error))?;
    text.push(b']');
    Ok(([(CONTENT_TYPE, "application/json")], text).into_response())
}

fn value_of<T: Serialize>(cluster: &ClusterAccess, specs: &T) -> serde_json::Result<Value> {
    let mut value = serde_json::to_value(specs)?;
    if !is_managed_by_caller(cluster, &value) {
        hide(&mut value, "your role cannot see these values");
    } else if cluster.role() == Role::Worker {
        redact(&mut value, &cluster.about.id.to_string());
    }
    Ok(value)
}

/// Returns `true` if the caller manages the stack of a service, a task or a spec.
fn is_managed_by_caller(cluster: &ClusterAccess, value: &Value) -> bool {
    let permissions = Permissions::current();
    match value["ServiceID"].as_str().and_then(ObjectId::parse) {
        Some(ObjectId(id)) => permissions.manages_service(&cluster.views(), &ServiceId(id)),
        None => permissions.manages(value.get("Spec").unwrap_or(value)["Labels"][STACK_LABEL].as_str()),
    }
}

/// Redacts fields that may hold secrets, except in the tasks that run on node `own`.
fn redact(value: &mut Value, own: &str) {
    if let Value::Array(items) = value {
        for item in items {
            redact(item, own);
        }
        return;
    }

    if value["NodeID"] != own || has_ciphertext(&value["Spec"]["ContainerSpec"]) {
        hide(value, "this node is a worker, ask a manager");
    }
}

/// Returns `true` if this node lacks the key of a container's values, as it does once the task has moved away.
fn has_ciphertext(container: &Value) -> bool {
    let lists = [&container["Args"], &container["Command"], &container["Env"], &container["Healthcheck"]["Test"]];
    let mut texts = lists.into_iter().filter_map(Value::as_array).flatten().filter_map(Value::as_str);
    texts.any(|text| text.split('=').any(is_ciphertext))
}

fn hide(value: &mut Value, reason: &str) {
    task_specs(value, &mut |task| {
        // The options of a log driver name its server, and can include a token.
        let log = task.get_mut("LogDriver").and_then(Value::as_object_mut).and_then(|driver| driver.remove("Options"));
        let Some(Value::Object(container)) = task.get_mut("ContainerSpec") else { return };

        let mut hidden: BTreeSet<&str> =
            SECRET.into_iter().filter(|field| container.remove(*field).is_some()).collect();
        if log.as_ref().and_then(Value::as_object).is_some_and(|options| !options.is_empty()) {
            hidden.insert("LogDriver.Options");
        }
        for mount in container.get_mut("Mounts").and_then(Value::as_array_mut).into_iter().flatten() {
            if let Some(driver) = mount.pointer_mut(SECRET_OF_MOUNTS) {
                *driver = Value::Null;
                hidden.insert("Mounts");
            }
        }

        if !hidden.is_empty() {
            let fields = hidden.into_iter().collect::<Vec<_>>().join(", ");
            container.insert(HIDDEN.to_owned(), format!("{fields}: {reason}").into());
        }
    });
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_local_tasks_are_not_redacted() {
        let container = json!({
            "Image": "web", "Env": ["KEY=1"], "Args": ["--key=1"], "Healthcheck": { "Test": ["CMD", "curl", "-ukey"] },
            "Mounts": [{ "Source": "data", "VolumeOptions": { "DriverConfig": { "Options": { "o": "password=1" } } } }],
        });

        let task = |node: &str| json!({ "NodeID": node, "Spec": { "ContainerSpec": container } });
        let spec = json!({ "Labels": { "Env": "kept" }, "TaskTemplate": { "ContainerSpec": container } });
        let conflict = json!({ "versions": [{ "spec": spec }, { "spec": null }] });
        let service = json!({ "Spec": spec, "PreviousSpec": spec, "Conflict": conflict });
        let mut shown = json!([task("own"), task("other"), service, [conflict]]);
        redact(&mut shown, "own");
        assert_eq!(shown[0], task("own"));

        let left = &shown[1]["Spec"]["ContainerSpec"];
        let hidden = "Args, Env, Healthcheck, Mounts: this node is a worker, ask a manager";
        let mount = json!({ "Source": "data", "VolumeOptions": { "DriverConfig": null } });
        assert_eq!(*left, json!({ "Image": "web", "Mounts": [mount], "Hidden": hidden }));

        let rest = json!([shown[1], shown[2], shown[3]]).to_string();
        assert!(!rest.contains("KEY") && !rest.contains("key") && !rest.contains("password"), "{rest}");
        assert_eq!(shown[2]["Spec"]["Labels"]["Env"], "kept");
    }

    #[test]
    fn local_task_without_its_key_is_redacted() {
        let mut task = json!({ "NodeID": "own", "Spec": { "ContainerSpec": { "Env": ["KEY=\0abc"] } } });
        redact(&mut task, "own");
        assert_eq!(task["Spec"]["ContainerSpec"], json!({ "Hidden": "Env: this node is a worker, ask a manager" }));
    }
}
