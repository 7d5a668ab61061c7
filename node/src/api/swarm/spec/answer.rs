//! Answers with specs: spelt as Docker spells them, and on a worker without what may be secret.
//!
//! What a worker leaves out is named in the field `Hidden`. No service can be written with that field, so whoever
//! takes such a spec to a manager is refused there, instead of taking away what he was not shown.

use std::collections::BTreeSet;

use axum::Json;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use serde_json::Value;
use shoal_cluster::membership::member::Role;

use super::spelling::{containers, of_docker};
use crate::api::NodeHandle;
use crate::api::http::error::ApiError;

/// What only managers show of a container.
const SECRET: [&str; 4] = ["Args", "Command", "Env", "Healthcheck"];
/// The same of a mount: a share may need a password.
const SECRET_OF_MOUNTS: &str = "/VolumeOptions/DriverConfig";
/// The field that names what is left out.
const HIDDEN: &str = "Hidden";

/// Returns the answer to a client of `node` that asks for services or tasks.
pub(crate) fn answer<T: Serialize>(node: &NodeHandle, specs: &T) -> Result<Json<Value>, ApiError> {
    value_of(node, specs).map(Json).map_err(|error| ApiError::internal(&error))
}

/// Returns the answer to a client that asks for a list, whose items `visit` hands over one by one: thousands would
/// take much memory at once.
pub(crate) fn answer_each<T: Serialize>(
    node: &NodeHandle,
    visit: impl FnOnce(&mut dyn FnMut(T)),
) -> Result<Response, ApiError> {
    let mut text = vec![b'['];
    let mut written = Ok(());
    visit(&mut |item| {
        if written.is_ok() {
            text.extend((text.len() > 1).then_some(b','));
            written = value_of(node, &item).and_then(|value| serde_json::to_writer(&mut text, &value));
        }
    });
    written.map_err(|error| ApiError::internal(&error))?;
    text.push(b']');
    Ok(([(CONTENT_TYPE, "application/json")], text).into_response())
}

/// Refuses a spec that was read on a worker, which has left something out.
pub(crate) fn check_whole(spec: &mut Value) -> Result<(), ApiError> {
    let mut is_whole = true;
    containers(spec, &mut |container| is_whole &= !container.contains_key(HIDDEN));
    let text = "this spec was read on a worker, and lacks what ContainerSpec.Hidden names: read it on a manager";
    if is_whole { Ok(()) } else { Err(ApiError::BadRequest(text.to_owned())) }
}

fn value_of<T: Serialize>(node: &NodeHandle, specs: &T) -> serde_json::Result<Value> {
    let mut value = serde_json::to_value(specs)?;
    of_docker(&mut value);
    if node.role() == Role::Worker {
        hide(&mut value, &node.about.id.to_string());
    }
    Ok(value)
}

/// Takes out what may be secret, but of the tasks of node `own`.
fn hide(value: &mut Value, own: &str) {
    if let Value::Array(items) = value {
        return items.iter_mut().for_each(|item| hide(item, own));
    }
    if value["NodeID"] == own {
        return;
    }
    containers(value, &mut |container| {
        let mut hidden: BTreeSet<&str> =
            SECRET.into_iter().filter(|field| container.remove(*field).is_some()).collect();
        for mount in container.get_mut("Mounts").and_then(Value::as_array_mut).into_iter().flatten() {
            if let Some(driver) = mount.pointer_mut(SECRET_OF_MOUNTS) {
                *driver = Value::Null;
                hidden.insert("Mounts");
            }
        }
        if !hidden.is_empty() {
            let fields = hidden.into_iter().collect::<Vec<_>>().join(", ");
            container.insert(HIDDEN.to_owned(), format!("{fields}: this node is a worker, ask a manager").into());
        }
    });
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_tasks_of_the_own_node_are_shown_whole() {
        let container = json!({
            "Image": "web", "Env": ["KEY=1"], "Args": ["--key=1"], "Healthcheck": { "Test": ["CMD", "curl", "-ukey"] },
            "Mounts": [{ "Source": "data", "VolumeOptions": { "DriverConfig": { "Options": { "o": "password=1" } } } }],
        });
        let task = |node: &str| json!({ "NodeID": node, "Spec": { "ContainerSpec": container } });
        let spec = json!({ "Labels": { "Env": "kept" }, "TaskTemplate": { "ContainerSpec": container } });
        let conflict = json!({ "versions": [{ "spec": spec }, { "spec": null }] });
        let service = json!({ "Spec": spec, "PreviousSpec": spec, "Conflict": conflict });
        let mut shown = json!([task("own"), task("other"), service, [conflict]]);
        hide(&mut shown, "own");
        assert_eq!(shown[0], task("own"));
        let left = &shown[1]["Spec"]["ContainerSpec"];
        let hidden = "Args, Env, Healthcheck, Mounts: this node is a worker, ask a manager";
        let mount = json!({ "Source": "data", "VolumeOptions": { "DriverConfig": null } });
        assert_eq!(*left, json!({ "Image": "web", "Mounts": [mount], "Hidden": hidden }));
        let rest = json!([shown[1], shown[2], shown[3]]).to_string();
        assert!(!rest.contains("KEY") && !rest.contains("key") && !rest.contains("password"), "{rest}");
        assert_eq!(shown[2]["Spec"]["Labels"]["Env"], "kept");
    }
}
