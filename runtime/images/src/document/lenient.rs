//! Rewrites an image configuration that Docker accepts into the form that the OCI specification requires.
//!
//! Docker reads `null` and missing fields as empty values, and a command that is a string as a list with one item. It
//! ignores the letter case of field names. Only the parsed document changes. The stored blob and its digest stay the
//! same.

use oci_spec::image::{Arch, Os};
use serde_json::{Map, Value, json};

/// The fields of `config` that affect a container or a build.
const CONFIG_FIELDS: &[&str] = &[
    "Cmd",
    "Entrypoint",
    "Env",
    "ExposedPorts",
    "Healthcheck",
    "Labels",
    "OnBuild",
    "Shell",
    "StopSignal",
    "User",
    "Volumes",
    "WorkingDir",
];
const HEALTH_FIELDS: &[&str] = &["Interval", "Retries", "StartInterval", "StartPeriod", "Test", "Timeout"];

/// Normalises a configuration. Values of the wrong type are left for the parser to reject.
pub(super) fn normalise(document: &mut Value) {
    let Some(document) = document.as_object_mut() else { return };
    set_default(document, "architecture", json!(Arch::default()));
    set_default(document, "os", json!(Os::Linux));

    if let Some(Value::Object(rootfs)) = document.get_mut("rootfs") {
        set_default(rootfs, "type", json!("layers"));
        set_default(rootfs, "diff_ids", json!([]));
    }
    replace_nulls(document.get_mut("history"), &json!({}));

    let Some(Value::Object(config)) = document.get_mut("config") else { return };
    correct_case(config, CONFIG_FIELDS);
    if let Some(Value::Object(health)) = config.get_mut("Healthcheck") {
        correct_case(health, HEALTH_FIELDS);
    }

    for name in ["Cmd", "Entrypoint", "OnBuild", "Shell"] {
        if let Some(command) = config.get_mut(name).filter(|command| command.is_string()) {
            *command = Value::Array(vec![command.take()]);
        }
        replace_nulls(config.get_mut(name), &json!(""));
    }

    replace_nulls(config.get_mut("ExposedPorts"), &json!({}));
    replace_nulls(config.get_mut("Volumes"), &json!({}));
    replace_nulls(config.get_mut("Labels"), &json!(""));
    if let Some(Value::Array(variables)) = config.get_mut("Env") {
        variables.retain(|variable| !variable.is_null());
    }
}

/// Renames the fields that differ from one of `names` only in letter case, unless that name is present too.
fn correct_case(object: &mut Map<String, Value>, names: &[&str]) {
    for &name in names {
        let written = object.keys().find(|key| key.eq_ignore_ascii_case(name)).cloned();
        if !object.contains_key(name)
            && let Some(value) = written.and_then(|key| object.remove(&key))
        {
            object.insert(name.to_owned(), value);
        }
    }
}

/// Sets a field that is missing, `null` or an empty string.
fn set_default(object: &mut Map<String, Value>, name: &str, default: Value) {
    if object.get(name).is_none_or(|value| value.is_null() || value.as_str() == Some("")) {
        object.insert(name.to_owned(), default);
    }
}

/// Replaces each `null` among the items of a list or the values of an object.
fn replace_nulls(collection: Option<&mut Value>, empty: &Value) {
    let values: Vec<&mut Value> = match collection {
        Some(Value::Array(items)) => items.iter_mut().collect(),
        Some(Value::Object(fields)) => fields.values_mut().collect(),
        _ => return,
    };
    for value in values.into_iter().filter(|value| value.is_null()) {
        value.clone_from(empty);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::document::{DocumentError, parse_config};

    #[test]
    fn docker_configurations_are_accepted() {
        let document = json!({
            "rootfs": { "diff_ids": null },
            "history": [null],
            "config": {
                "Cmd": "echo hi", "Entrypoint": null, "Shell": "/bin/bash", "Env": ["A=b", null],
                "ExposedPorts": { "80/tcp": null }, "Volumes": { "/data": null }, "Labels": { "a": null },
            },
        });

        let parsed = parse_config(document.to_string().as_bytes()).unwrap();
        assert_eq!((parsed.oci.architecture(), parsed.oci.os()), (&Arch::default(), &Os::Linux));
        assert_eq!(parsed.docker.shell.unwrap(), ["/bin/bash"]);
        let expected = json!({
            "Cmd": ["echo hi"], "Env": ["A=b"],
            "ExposedPorts": { "80/tcp": {} }, "Volumes": { "/data": {} }, "Labels": { "a": "" },
        });
        assert_eq!(json!(parsed.oci.config()), expected);
    }

    #[test]
    fn letter_case_of_fields_is_ignored() {
        let config = json!({ "cmd": "sh", "user": "app", "ENV": ["A=1"], "Env": [], "HealthCheck": { "retries": 2 } });
        let parsed = parse_config(json!({ "rootfs": {}, "config": config }).to_string().as_bytes()).unwrap();

        assert_eq!(json!(parsed.oci.config()), json!({ "Cmd": ["sh"], "User": "app", "Env": [] }));
        assert_eq!(parsed.docker.healthcheck.unwrap().retries, Some(2));
    }

    #[test]
    fn invalid_configurations_are_still_rejected() {
        let parse = |document: Value| parse_config(document.to_string().as_bytes());
        for document in [json!({}), json!([]), json!({ "rootfs": {}, "config": { "Cmd": 7 } })] {
            assert!(matches!(parse(document), Err(DocumentError::Json { .. })));
        }
        assert!(matches!(parse(json!({ "os": "windows", "rootfs": {} })), Err(DocumentError::Os(_))));

        let error = parse(json!({ "os": "a\nb", "rootfs": {} })).err().unwrap().to_string();
        assert!(error.contains(r"a\nb"), "{error}");
    }
}
