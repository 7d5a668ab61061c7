//! Merges several Compose files as `docker stack` does, with later files overriding earlier files.
//!
//! Maps are merged by key, even if they are written as lists. Lists are concatenated, but a later item replaces
//! earlier items for the same port, mount target, device, secret or config. All other values are replaced.

use std::collections::BTreeSet;

use bollard::models::EndpointPortConfig;
use serde_json::Value;
use shoal_api::paths::clean;

use super::tree::Located;
use super::{devices, mounts, ports, service, tags, unresolved};

/// The keys whose maps can also be written as lists of `NAME=value` or of names.
const MAPS: [&str; 7] = ["environment", "labels", "sysctls", "networks", "driver_opts", "depends_on", "args"];
/// The keys whose lists can also be written as a single item.
const LISTS: [&str; 4] = ["env_file", "dns", "dns_search", "tmpfs"];
/// The keys whose lists form one command, and are therefore replaced instead of concatenated.
const COMMANDS: [&str; 3] = ["command", "entrypoint", "test"];

/// Merges `over` into `under`. Both are values of `key`. A key without a value removes only a command.
pub(super) fn merge(under: &mut Value, over: Value, key: &str) {
    *under = match (long_form(under.take(), key), long_form(over, key)) {
        (Value::String(_) | Value::Array(_), Value::Null) if matches!(key, "command" | "entrypoint") => Value::Null,
        (lower, Value::Null) => lower,
        (Value::Object(mut lower), Value::Object(over)) => {
            for replaced in over.get(tags::REPLACED).and_then(Value::as_array).into_iter().flatten() {
                lower.retain(|key, _| replaced != key);
            }
            // The options of one log driver are invalid for another.
            if key == "logging" && lower.get("driver").zip(over.get("driver")).is_some_and(|(old, new)| old != new) {
                lower.remove("options");
            }
            for (name, value) in over {
                let present = lower.entry(name.as_str()).or_insert(Value::Null);
                if present.is_null() {
                    *present = value;
                } else if value.is_null() && matches!(key, "environment" | "args") {
                    mark_as_kept(present, &name, key);
                } else {
                    merge(present, value, &name);
                }
            }
            Value::Object(lower)
        }
        (Value::Array(lower), Value::Array(over)) if !COMMANDS.contains(&key) => {
            let taken: BTreeSet<String> = over.iter().flat_map(|item| identities(key, item)).collect();
            let is_kept = |item: &Value| identities(key, item).iter().all(|place| !taken.contains(place));
            let mut items = Vec::new();
            for item in lower {
                if is_kept(&item) {
                    items.push(item);
                } else if key == "ports" {
                    // The other ports of a range stay published.
                    let range = item.as_str().and_then(ports::split_range).unwrap_or_default();
                    items.extend(range.into_iter().map(Value::String).filter(is_kept));
                }
            }
            items.extend(over);
            Value::Array(items)
        }
        // The short syntax of `build` is the path of the context.
        (context @ Value::String(_), Value::Object(mut over)) if key == "build" => {
            over.entry("context").or_insert(context);
            Value::Object(over)
        }
        (Value::Object(mut lower), context @ Value::String(_)) if key == "build" => {
            lower.insert("context".to_owned(), context);
            Value::Object(lower)
        }
        // An invalid value is kept, so that it is reported when the service is read.
        (lower, _) if key == "extra_hosts" && service::hosts(&Located::root(&lower)).is_err() => lower,
        (lower, over) if key == "extra_hosts" => merge_hosts(&lower, &over).unwrap_or(over),
        (_, over) => over,
    };
}

/// Marks a value that a later file overrides with a variable that is not set. Compose would remove the value, and
/// `docker stack` would keep it.
fn mark_as_kept(earlier: &mut Value, name: &str, key: &str) {
    let Ok(text) = Located::root(earlier).text() else { return };
    let reason = format!(
        "the variable {name} is not set, but it overrides an earlier value in `{key}`: set it, or write \
         `{name}: !reset null` to remove that value"
    );
    *earlier = Value::String(text + &unresolved::ambiguous(&reason));
}

/// Merges a list and a map of hosts. The result is a list, because a name can have several addresses.
fn merge_hosts(lower: &Value, over: &Value) -> Option<Value> {
    let mut hosts = service::hosts(&Located::root(lower)).ok()?;
    let over = service::hosts(&Located::root(over)).ok()?;
    hosts.retain(|(name, _)| over.iter().all(|(other, _)| other != name));
    Some(hosts.iter().chain(&over).map(|(name, address)| format!("{name}={address}")).collect())
}

/// Converts a value from its short syntax to the equivalent map or list.
pub(super) fn long_form(value: Value, key: &str) -> Value {
    if LISTS.contains(&key) && value.is_string() {
        return Value::Array(vec![value]);
    }
    let pairs = Located::root(&value).pairs().ok().filter(|_| value.is_array() && MAPS.contains(&key));
    let entry = |(name, value): (String, Option<String>)| (name, value.map_or(Value::Null, Value::String));
    pairs.map_or(value, |pairs| Value::Object(pairs.into_iter().map(entry).collect()))
}

/// Returns the identities of a list item, such as its ports. Items that share an identity override each other.
fn identities(key: &str, item: &Value) -> Vec<String> {
    let item = &unresolved::unmarked(item);
    let at = Located::root(item);
    let place = |port: &EndpointPortConfig| {
        // A port whose number the cluster chooses competes with no published port.
        let unpublished_target = if port.published_port.is_none() { port.target_port } else { None };
        format!("{:?}:{unpublished_target:?}/{:?}", port.published_port, port.protocol)
    };
    let identities = match key {
        "ports" => ports::read(&at).ok().map(|ports| ports.iter().map(place).collect()),
        "volumes" => mounts::target(&at).map(|target| vec![clean(&target)]),
        "tmpfs" => item.as_str().and_then(|text| text.split(':').next()).map(|target| vec![clean(target)]),
        "devices" => devices::mapping(&at).ok().map(|text| {
            let target = text.split(':').take(2).filter(|part| part.starts_with('/')).last();
            vec![target.unwrap_or(&text).to_owned()]
        }),
        // `docker stack` identifies these items by their source, and Compose by their target.
        "secrets" | "configs" => item.get("source").unwrap_or(item).as_str().map(|source| {
            let target = item["target"].as_str().unwrap_or(source);
            let folder = if key == "secrets" && !target.starts_with('/') { "/run/secrets" } else { "" };
            vec![source.to_owned(), clean(&format!("{folder}/{target}"))]
        }),
        _ => None,
    };
    identities.unwrap_or_else(|| vec![item.to_string()])
}
