//! Preserves the client's spelling of fields that shoal normalises.
//!
//! For example, shoal stores `a == b` as `a==b`, `10m` as a byte count and 5 ns as 1 ms. A tool that reads back a
//! value that differs from what it wrote would update the service on every run.

use bollard::models::ServiceSpec as DockerSpec;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use shoal_cluster::intent::model::verbatim::Verbatim;

use crate::http::json::is_zero_or_empty;

/// The only preserved field for which Docker returns an explicit zero.
const WINDOW: &str = "/TaskTemplate/RestartPolicy/Window";
/// The preserved fields, as JSON pointers. They must not contain secrets, because workers show them too.
const FIELDS: &[&str] = &[
    "/UpdateConfig/Delay",
    "/UpdateConfig/Monitor",
    "/RollbackConfig/Delay",
    "/RollbackConfig/Monitor",
    "/TaskTemplate/RestartPolicy/Delay",
    WINDOW,
    "/TaskTemplate/ContainerSpec/Init",
    "/TaskTemplate/ContainerSpec/StopSignal",
    "/TaskTemplate/ContainerSpec/Ulimits",
    "/TaskTemplate/ContainerSpec/StopGracePeriod",
    "/TaskTemplate/ContainerSpec/HealthCheck/Interval",
    "/TaskTemplate/ContainerSpec/HealthCheck/Timeout",
    "/TaskTemplate/ContainerSpec/HealthCheck/StartPeriod",
    "/TaskTemplate/ContainerSpec/HealthCheck/StartInterval",
    "/TaskTemplate/LogDriver/Options",
    "/TaskTemplate/Placement/Constraints",
    "/TaskTemplate/Placement/Preferences",
];

/// Returns the fields whose normalised value differs from the given value, each with both values.
pub(super) fn keep(given: &DockerSpec, shown: &DockerSpec) -> Verbatim {
    let given = json!(given);
    let shown = json!(shown);
    let differs = |field: &str| {
        let given = given.pointer(field).filter(|given| field == WINDOW || !is_zero_or_empty(given))?;
        let shown = shown.pointer(field);
        (Some(given) != shown).then(|| (field.to_owned(), json!([shown, given]).to_string()))
    };

    FIELDS.iter().copied().filter_map(differs).collect()
}

/// Restores the given values in the part of a spec at `prefix`. A field whose normalised value has changed since, for
/// example after a rollback, is left unchanged.
pub(super) fn restore<T: Serialize + DeserializeOwned>(part: T, prefix: &str, verbatim: &Verbatim) -> T {
    if verbatim.is_empty() {
        return part;
    }

    let mut value = json!(part);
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
