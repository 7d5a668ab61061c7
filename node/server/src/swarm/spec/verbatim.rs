//! Preserves the client's spelling of fields that shoal normalises.
//!
//! For example, shoal stores `a == b` as `a==b`, `10m` as a byte count and 5 ns as 1 ms. A tool that reads back a
//! value that differs from what it wrote would update the service on every run.
//!
//! No list names these fields. The request is compared with its converted form, so a new field is preserved too.

use bollard::models::ServiceSpec as DockerSpec;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use shoal_api::specs::with_path_names;
use shoal_cluster::intent::model::verbatim::Verbatim;

use crate::http::json::is_zero_or_empty;

/// The fields for which Docker returns an explicit zero or `false` that shoal does not store.
const EXPLICIT_ZEROS: [&str; 2] = ["Init", "Window"];
/// The fields that are preserved as a whole: the maps, whose keys are not field names, and a list that shoal sorts.
const WHOLE: [&str; 4] = ["Labels", "Options", "Sysctls", "GenericResources"];

/// Returns the fields whose normalised value differs from the given value, each with both values.
pub(super) fn keep(given: &DockerSpec, shown: &DockerSpec) -> Verbatim {
    let given = with_path_names(&without_resolved_fields(given.clone(), shown));
    let shown = with_path_names(shown);
    let mut written = shown.clone();
    overlay(&mut written, &given);

    let mut verbatim = Verbatim::new();
    record_differences("", &shown, &written, &mut verbatim);
    verbatim
}

/// Removes the fields that must show what the node has made of them.
fn without_resolved_fields(mut given: DockerSpec, shown: &DockerSpec) -> DockerSpec {
    // As in Docker, networks appear in the task template, and by their IDs.
    given.networks = None;
    let Some(task) = &mut given.task_template else { return given };
    let shown_networks = shown.task_template.as_ref().and_then(|task| task.networks.as_ref());
    task.networks.take_if(|networks| Some(networks.len()) != shown_networks.map(Vec::len));
    for network in task.networks.iter_mut().flatten() {
        network.target = None;
    }

    let Some(container) = &mut task.container_spec else { return given };
    // A client that wrote the name back without the digest would move the service to the tag's newest image.
    container.image.take_if(|image| !image.contains('@'));
    if let Some(privileges) = &mut container.privileges {
        privileges.no_new_privileges = None;
    }

    // The ID selects the object, so another name must not disguise it.
    for secret in container.secrets.iter_mut().flatten() {
        secret.secret_name = None;
    }
    for config in container.configs.iter_mut().flatten() {
        config.config_name = None;
    }
    given
}

/// Writes the given values over the normalised values. Defaults that the node has filled in remain.
fn overlay(shown: &mut Value, given: &Value) {
    match (shown, given) {
        (Value::Object(shown), Value::Object(given)) => {
            for (name, value) in given {
                let has_parts = !WHOLE.contains(&name.as_str());
                if has_parts && value.is_object() {
                    overlay(shown.entry(name).or_insert_with(|| json!({})), value);
                } else if has_parts && value.is_array() && !is_zero_or_empty(value) {
                    overlay(shown.entry(name).or_insert(Value::Null), value);
                } else if EXPLICIT_ZEROS.contains(&name.as_str()) || !is_unset(value) {
                    shown.insert(name.clone(), value.clone());
                }
            }
        }
        (Value::Array(shown), Value::Array(given)) if shown.len() == given.len() => {
            for (shown, given) in shown.iter_mut().zip(given) {
                overlay(shown, given);
            }
        }
        (shown, given) => shown.clone_from(given),
    }
}

/// Returns `true` for the values that Docker omits from a spec.
fn is_unset(value: &Value) -> bool {
    is_zero_or_empty(value) || matches!(value, Value::Null | Value::Bool(false))
}

/// Records the differences by JSON pointer. A list is recorded as a whole, because after a rollback an index could
/// refer to another item.
fn record_differences(parent: &str, shown: &Value, written: &Value, verbatim: &mut Verbatim) {
    for (name, written) in written.as_object().into_iter().flatten() {
        let field = format!("{parent}/{name}");
        match shown.get(name) {
            Some(shown) if shown == written => {}
            Some(shown) if shown.is_object() && !WHOLE.contains(&name.as_str()) => {
                record_differences(&field, shown, written, verbatim);
            }
            shown => {
                verbatim.insert(field, json!([shown, written]).to_string());
            }
        }
    }
}

/// Restores the given values in the part of a spec at `prefix`. A field whose normalised value has changed since, for
/// example after a rollback, is left unchanged.
pub(super) fn restore<T: Serialize + DeserializeOwned>(part: T, prefix: &str, verbatim: &Verbatim) -> T {
    if verbatim.is_empty() {
        return part;
    }

    let mut value = with_path_names(&part);
    for (field, both) in verbatim {
        if let Some((parent, name)) = field.strip_prefix(prefix).and_then(|field| field.rsplit_once('/'))
            && let Ok((shown, given)) = serde_json::from_str::<(Option<Value>, Value)>(both)
            && let Some(Value::Object(parent)) = value.pointer_mut(parent)
            && parent.get(name) == shown.as_ref()
        {
            parent.insert(name.to_owned(), given);
        }
    }

    shoal_api::lenient::read_model(value).unwrap_or(part)
}
