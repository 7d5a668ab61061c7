//! Several files as one: each is laid over those before it, as `docker stack` does.
//!
//! Maps are merged by key, whichever way they are written; lists one after the other, where an item takes the place of
//! earlier ones for the same port, the same path in the container, the same secret or config. All else is replaced.

use std::collections::BTreeSet;

use bollard::models::EndpointPortConfig;
use serde_json::Value;

use super::tree::At;
use super::{mounts, ports};

/// Maps that may be written as lists, of `NAME=value` or of names.
const MAPS: [&str; 6] = ["environment", "labels", "sysctls", "networks", "driver_opts", "depends_on"];
/// Lists that may be written as their only item.
const LISTS: [&str; 4] = ["env_file", "dns", "dns_search", "tmpfs"];
/// Lists that are one thing: a command's words.
const WHOLE: [&str; 3] = ["command", "entrypoint", "test"];

/// Lays `over`, the value of this key, over `under`; where nothing is written but the key, all stays as it is.
pub(super) fn merge(under: &mut Value, over: Value, key: &str) {
    *under = match (spelt_out(under.take(), key), spelt_out(over, key)) {
        (lower, Value::Null) => lower,
        (Value::Object(mut lower), Value::Object(over)) => {
            for (key, value) in over {
                match lower.get_mut(&key) {
                    Some(present) => merge(present, value, &key),
                    None => drop(lower.insert(key, value)),
                }
            }
            Value::Object(lower)
        }
        (Value::Array(mut lower), Value::Array(over)) if !WHOLE.contains(&key) => {
            let taken: BTreeSet<String> = over.iter().flat_map(|item| places(key, item)).collect();
            lower.retain(|item| places(key, item).iter().all(|place| !taken.contains(place)));
            lower.extend(over);
            Value::Array(lower)
        }
        (_, over) => over,
    };
}

/// Returns a value in its longer form, if it has two.
fn spelt_out(value: Value, key: &str) -> Value {
    if LISTS.contains(&key) && value.is_string() {
        return Value::Array(vec![value]);
    }
    let pairs = At::root(&value).pairs().ok().filter(|_| value.is_array() && MAPS.contains(&key));
    let entry = |(name, value): (String, Option<String>)| (name, value.map_or(Value::Null, Value::String));
    pairs.map_or(value, |pairs| Value::Object(pairs.into_iter().map(entry).collect()))
}

/// Returns what an item of the list with this key takes for itself.
fn places(key: &str, item: &Value) -> Vec<String> {
    let at = At::root(item);
    let place = |port: &EndpointPortConfig| {
        let number = port.published_port.or(port.target_port).unwrap_or_default();
        format!("{number}/{:?}", port.protocol)
    };
    let places = match key {
        "ports" => ports::read(&at, &mut Vec::new()).ok().map(|ports| ports.iter().map(place).collect()),
        "volumes" => mounts::target(&at).map(|target| vec![target]),
        "secrets" | "configs" => item.get("source").unwrap_or(item).as_str().map(|source| vec![source.to_owned()]),
        _ => None,
    };
    places.unwrap_or_else(|| vec![item.to_string()])
}
