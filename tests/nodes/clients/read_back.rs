//! Writes every field of every object of Docker's API, one at a time, and checks that it reads back as written.
//!
//! The fields come from the API's models. `read_back.json` adds valid values where an arbitrary one would be rejected,
//! and lists each exception with its reason. A field may also return status 501, which names the missing feature.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use anyhow::{Context, Result, bail, ensure};
use bollard::models;
use serde::Deserialize;
use serde_json::{Value, json};

use super::fields::{self, Field};
use super::programs::HERE;
use super::{docker, post};
use crate::support::hosts::{Host, Hosts};

/// The description of one kind of object. Its tables are keyed by prefixes of a case, which is `POINTER=VALUE`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Kind {
    /// The path that creates an object. Without it, the existing object at `object` is updated.
    create: Option<String>,
    /// The path of the object, with `{}` for its name.
    object: String,
    /// The smallest valid request.
    #[serde(default)]
    base: Value,
    /// Where the fields appear in the response. The longest prefix applies.
    shown_at: BTreeMap<String, String>,
    /// The values to write instead of the samples.
    #[serde(default)]
    values: BTreeMap<String, Value>,
    /// The other fields that a case needs, by their pointers.
    #[serde(default)]
    needs: BTreeMap<String, BTreeMap<String, Value>>,
    /// If this is set, the response has only these fields besides the written ones.
    added: Option<Vec<String>>,
    /// The cases that are rejected, or that read back differently, with the reasons.
    #[serde(default)]
    exceptions: BTreeMap<String, String>,
    /// The cases that are not written, with the reasons.
    #[serde(default)]
    skipped: BTreeMap<String, String>,
}

pub(crate) fn every_field(cluster: &mut Hosts) -> Result<()> {
    let host = &cluster.hosts[0];
    let mut table = fs::read_to_string(format!("{HERE}/read_back.json"))?;
    for (kind, placeholder) in [("secrets", "$SECRET"), ("configs", "$CONFIG")] {
        let created = post(host, &format!("/{kind}/create"), &json!({ "Name": "mounted", "Data": "aGk=" }))?;
        table = table.replace(placeholder, created["ID"].as_str().context("expected an ID")?);
    }
    table = table.replace("$NETWORK", host.get("/networks/front")?["Id"].as_str().context("expected an ID")?);
    let service = host.get("/services/web")?;
    let image = service["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"].as_str().context("expected an image")?;
    table = table.replace("$IMAGE", image);
    docker(host, "create --name probe-other web:1")?;
    let kinds: BTreeMap<String, Kind> = serde_json::from_str(&table)?;

    let mut failures = Vec::new();
    for (name, fields) in [
        ("service", fields::of::<models::ServiceSpec>()?),
        ("overlay network", fields::of::<models::NetworkCreateRequest>()?),
        ("bridge network", fields::of::<models::NetworkCreateRequest>()?),
        ("local network", fields::of::<models::NetworkCreateRequest>()?),
        ("secret", fields::of::<models::SecretSpec>()?),
        ("config", fields::of::<models::ConfigSpec>()?),
        ("volume", fields::of::<models::VolumeCreateRequest>()?),
        ("container", fields::of::<models::ContainerCreateBody>()?),
        ("node", fields::of::<models::NodeSpec>()?),
        ("swarm", fields::of::<models::SwarmSpec>()?),
    ] {
        let kind = kinds.get(name).with_context(|| format!("the table has no {name}"))?;
        failures.extend(kind.check(host, &fields)?.iter().map(|failure| format!("{name} {failure}")));
    }

    docker(host, "rm probe-other")?;
    docker(host, "volume rm -f probe-volume probe-share")?;
    docker(host, "secret rm mounted")?;
    docker(host, "config rm mounted")?;
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

impl Kind {
    /// Returns the cases that fail, and the exceptions that are no longer needed.
    fn check(&self, host: &Host, fields: &[Field]) -> Result<Vec<String>> {
        let mut failures = Vec::new();
        let mut unused: BTreeSet<&String> = self.exceptions.keys().collect();

        for (number, Field { path, samples }) in fields.iter().enumerate() {
            for (variant, sample) in samples.iter().enumerate() {
                let value = self.values.get(path).unwrap_or(sample);
                let case = format!("{path}={}", value.as_str().map_or_else(|| value.to_string(), str::to_owned));
                if self.skipped.keys().any(|prefix| case.starts_with(prefix)) {
                    continue;
                }

                // Each object has its own name, because the previous one may still be shutting down.
                let name = format!("probe-{number}-{variant}");
                let Some(failure) = self.try_case(host, &name, &case, path, value).context(case.clone())? else {
                    continue;
                };
                match self.exceptions.keys().find(|prefix| case.starts_with(*prefix)) {
                    Some(exception) => _ = unused.remove(exception),
                    None => failures.push(format!("{case}: {failure}")),
                }
            }
        }

        failures.extend(unused.iter().map(|prefix| format!("{prefix}: the exception is no longer needed")));
        Ok(failures)
    }

    /// Writes one field, undoes the write, and returns what was wrong.
    fn try_case(&self, host: &Host, name: &str, case: &str, path: &str, value: &Value) -> Result<Option<String>> {
        let original = if self.create.is_some() { self.base.clone() } else { host.get(&self.object)?["Spec"].take() };
        let mut request = original.clone();
        if self.create.is_some() {
            request["Name"] = name.into();
        }
        for (_, needed) in self.needs.iter().filter(|(prefix, _)| case.starts_with(*prefix)) {
            for (path, value) in needed {
                set(&mut request, path, value.clone());
            }
        }
        set(&mut request, path, value.clone());

        let name = request["Name"].as_str().unwrap_or_default();
        let object = self.object.replace("{}", name);
        let (status, answer) = host.node.api("POST", &self.write_path(host, name)?, request.to_string().as_bytes())?;
        match status {
            200 | 201 => {}
            501 => return Ok(None),
            400..=499 => return Ok(Some(format!("rejected with {answer}"))),
            _ => bail!("{status} {answer}"),
        }

        let shown = host.get(&object)?;
        if self.create.is_some() {
            let (status, answer) =
                host.node.api("DELETE", &format!("{}?v=1", object.trim_end_matches("/json")), b"")?;
            ensure!(status < 300, "cannot remove {object}: {answer}");
        } else {
            post(host, &self.write_path(host, name)?, &original)?;
        }
        Ok(self.compare(&request, &shown, path, value))
    }

    fn write_path(&self, host: &Host, name: &str) -> Result<String> {
        Ok(match &self.create {
            Some(path) => path.replace("{}", name),
            None => format!("{}/update?version={}", self.object, host.get(&self.object)?["Version"]["Index"]),
        })
    }

    fn compare(&self, request: &Value, shown: &Value, path: &str, value: &Value) -> Option<String> {
        let found = shown.pointer(&self.shown_path(path)).unwrap_or(&Value::Null);
        if !contains(found, value) {
            return Some(format!("reads back as {found}"));
        }

        let allowed = self.added.as_ref()?;
        let root = self.shown_path("");
        let written: BTreeSet<String> = set_fields("", request).iter().map(|path| self.shown_path(path)).collect();
        let mut added = set_fields(&root, shown.pointer(&root).unwrap_or(&Value::Null));
        added.retain(|path| !written.contains(path) && !allowed.iter().any(|prefix| path.starts_with(prefix)));
        (!added.is_empty()).then(|| format!("adds {}", added.join(", ")))
    }

    fn shown_path(&self, path: &str) -> String {
        let moved = self.shown_at.iter().rev().find_map(|(from, to)| Some(format!("{to}{}", path.strip_prefix(from)?)));
        moved.unwrap_or_else(|| path.to_owned())
    }
}

/// Sets a value by its JSON pointer, and creates the missing parents.
fn set(mut target: &mut Value, path: &str, value: Value) {
    for name in path.split('/').skip(1) {
        if name == "0" && target.get(0).is_none() {
            *target = json!([null]);
        }
        target = if name == "0" { &mut target[0] } else { &mut target[name] };
    }
    *target = value;
}

/// Returns `true` if `found` has everything in `written`.
fn contains(found: &Value, written: &Value) -> bool {
    match (found, written) {
        (Value::Object(_), Value::Object(fields)) => fields.iter().all(|(name, value)| contains(&found[name], value)),
        _ => found == written,
    }
}

/// Returns the pointers of the values that a Go client can tell from a missing field.
fn set_fields(path: &str, value: &Value) -> Vec<String> {
    let inner: Vec<(String, &Value)> = match value {
        Value::Object(fields) => fields.iter().map(|(name, value)| (name.clone(), value)).collect(),
        Value::Array(items) => items.iter().enumerate().map(|(index, item)| (index.to_string(), item)).collect(),
        _ if value.is_null() || *value == false || *value == "" || value.as_f64() == Some(0.0) => Vec::new(),
        _ => return vec![path.to_owned()],
    };
    inner.into_iter().flat_map(|(name, value)| set_fields(&format!("{path}/{name}"), value)).collect()
}
