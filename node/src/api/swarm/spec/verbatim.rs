//! Fields that are shown as the client wrote them, though shoal has them in other words: `a == b` for `a==b`, `10m`
//! for so many bytes, 5 ns for 1 ms. A tool that reads back something else writes the service again at each run.

use bollard::models::ServiceSpec as DockerSpec;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use shoal_cluster::intent::model::verbatim::Verbatim;

/// Those fields, as JSON pointers. None may be a secret, since workers show them too.
const FIELDS: [&str; 14] = [
    "/UpdateConfig/Delay",
    "/UpdateConfig/Monitor",
    "/RollbackConfig/Delay",
    "/RollbackConfig/Monitor",
    "/TaskTemplate/RestartPolicy/Delay",
    "/TaskTemplate/RestartPolicy/Window",
    "/TaskTemplate/ContainerSpec/StopGracePeriod",
    "/TaskTemplate/ContainerSpec/HealthCheck/Interval",
    "/TaskTemplate/ContainerSpec/HealthCheck/Timeout",
    "/TaskTemplate/ContainerSpec/HealthCheck/StartPeriod",
    "/TaskTemplate/ContainerSpec/HealthCheck/StartInterval",
    "/TaskTemplate/LogDriver/Options",
    "/TaskTemplate/Placement/Constraints",
    "/TaskTemplate/Placement/Preferences",
];

/// Returns the fields that would be shown otherwise than they were given, each in both ways.
pub(super) fn keep(given: &DockerSpec, shown: &DockerSpec) -> Verbatim {
    let (given, shown) = (json!(given), json!(shown));
    let unset = [json!(0), json!([]), json!({})];
    let differs = |field: &str| {
        let (given, shown) = (given.pointer(field).filter(|given| !unset.contains(given))?, shown.pointer(field));
        (Some(given) != shown).then(|| (field.to_owned(), json!([shown, given]).to_string()))
    };
    FIELDS.into_iter().filter_map(differs).collect()
}

/// Puts them back into the part of a spec at `prefix`. A field that says something else by now, as after a rollback,
/// stays as it is.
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
