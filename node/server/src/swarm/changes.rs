//! Summarises the differences between two specs of a service, without any value that may be secret.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use shoal_cluster::intent::model::object::Encrypted;
use shoal_cluster::intent::model::service::{ImageRef, ServiceSpec, TaskSpec};

use super::spec::show;

/// The label in which a stack repeats the name of the image.
const IMAGE_LABEL: &str = "com.docker.stack.image";
/// The maximum number of variables or labels that a summary names.
const NAMES_MAX: usize = 8;
const DIGEST_CHARS: usize = 12;

/// Returns one short text for each change that leads from `old` to `new`. Workers do not name variables.
pub(crate) fn between(old: &ServiceSpec, new: &ServiceSpec, encrypted: &Encrypted, is_manager: bool) -> Vec<String> {
    let mut changes = Vec::new();
    changes.extend(image(&old.task.image, &new.task.image));
    if old.replicas != new.replicas {
        changes.push(format!("replicas {} -> {}", old.replicas, new.replicas));
    }
    changes.extend(files(&old.task, &new.task, encrypted));

    if old.task.env != new.task.env {
        let named = if is_manager { entries("env", &variables(&old.task), &variables(&new.task)) } else { None };
        changes.push(named.unwrap_or_else(|| "env".to_owned()));
    }
    changes.extend(entries("labels", &old.labels, &new.labels));
    changes.extend(entries("container labels", &old.task.labels, &new.task.labels));
    other_fields(&remainder(old), &remainder(new), &mut changes);

    if changes.is_empty() && old.task.force_update != new.task.force_update {
        changes.push("restarted".to_owned());
    }
    changes
}

fn image(old: &ImageRef, new: &ImageRef) -> Option<String> {
    if old.reference != new.reference {
        return Some(format!("image {} -> {}", old.reference, new.reference));
    }
    (old.digest != new.digest).then(|| format!("image {} -> {}", short_digest(old), short_digest(new)))
}

fn short_digest(image: &ImageRef) -> String {
    image.digest.as_deref().unwrap_or("unresolved").trim_start_matches("sha256:").chars().take(DIGEST_CHARS).collect()
}

fn files(old: &TaskSpec, new: &TaskSpec, encrypted: &Encrypted) -> BTreeSet<String> {
    let mut changes = BTreeSet::new();
    for file in old.container.files.iter().chain(&new.container.files) {
        let before: Vec<_> = old.container.files.iter().filter(|other| other.id == file.id).collect();
        let after: Vec<_> = new.container.files.iter().filter(|other| other.id == file.id).collect();

        let change = match encrypted.mounted(old, &file.id).zip(encrypted.mounted(new, &file.id)) {
            _ if before.is_empty() => "added".to_owned(),
            _ if after.is_empty() => "removed".to_owned(),
            Some((from, to)) if from.parts != to.parts => format!("{} -> {}", from.number, to.number),
            _ if before != after => "mount".to_owned(),
            _ => continue,
        };
        changes.insert(format!("{} {} {change}", file.kind.word(), file.name));
    }
    changes
}

fn variables(task: &TaskSpec) -> BTreeMap<String, String> {
    let pairs = task.env.iter().map(|variable| variable.split_once('=').unwrap_or((variable, "")));
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// Names the entries that differ, with `+` before added names and `-` before removed names.
fn entries(what: &str, old: &BTreeMap<String, String>, new: &BTreeMap<String, String>) -> Option<String> {
    let keys: BTreeSet<&String> = old.keys().chain(new.keys()).filter(|key| *key != IMAGE_LABEL).collect();

    let mut names = Vec::new();
    for key in keys {
        match (old.get(key), new.get(key)) {
            (None, _) => names.push(format!("+{key}")),
            (_, None) => names.push(format!("-{key}")),
            (before, after) if before != after => names.push(key.clone()),
            _ => {}
        }
    }

    if names.len() > NAMES_MAX {
        let more = names.split_off(NAMES_MAX).len();
        names.push(format!("and {more} more"));
    }
    (!names.is_empty()).then(|| format!("{what} {}", names.join(" ")))
}

/// Returns a spec in Docker's format, without the fields that [`between`] describes in detail.
fn remainder(spec: &ServiceSpec) -> Value {
    let mut spec = spec.clone();
    spec.replicas = 0;
    spec.labels.clear();
    spec.verbatim.clear();
    spec.task.image = ImageRef { reference: String::new(), digest: None };
    spec.task.force_update = 0;
    spec.task.env.clear();
    spec.task.labels.clear();
    spec.task.container.files.clear();
    json!(show(&spec))
}

fn other_fields(old: &Value, new: &Value, changes: &mut Vec<String>) {
    let objects = [old, new].into_iter().filter_map(Value::as_object);
    let names: BTreeSet<&String> = objects.flat_map(|object| object.keys()).collect();

    for name in names {
        if matches!(name.as_str(), "TaskTemplate" | "ContainerSpec" | "EndpointSpec") {
            other_fields(&old[name], &new[name], changes);
        } else if old[name] != new[name] {
            changes.push(words(name));
        }
    }
}

/// Turns a field name such as `UpdateConfig` into `update config`.
fn words(field: &str) -> String {
    let mut text = String::new();
    for (index, letter) in field.char_indices() {
        if index > 0 && letter.is_ascii_uppercase() && field[index + 1..].starts_with(char::is_lowercase) {
            text.push(' ');
        }
        text.push(letter.to_ascii_lowercase());
    }
    text
}

#[cfg(test)]
mod tests {
    use shoal_cluster::intent::model::service::health::{HealthCheck, HealthTest};
    use shoal_cluster::name::Name;

    use super::*;

    #[test]
    fn changes_are_named_without_secret_values() {
        let image = ImageRef { reference: "web:latest".into(), digest: Some(format!("sha256:{}", "a".repeat(64))) };
        let mut old = ServiceSpec::new(Name::new("web").unwrap(), 1, TaskSpec::new(image));
        old.task.env = vec!["GONE=1".into(), "PASSWORD=one".into(), "SAME=1".into()];
        let encrypted = Encrypted::default();

        let mut new = old.clone();
        new.task.force_update = 1;
        assert_eq!(between(&old, &new, &encrypted, true), ["restarted"]);

        new.task.env = vec!["NEW=1".into(), "PASSWORD=two".into(), "SAME=1".into()];
        assert_eq!(between(&old, &new, &encrypted, false), ["env"]);

        new.task.image.digest = Some(format!("sha256:{}", "b".repeat(64)));
        new.task.args = vec!["--token=three".into()];
        new.update.parallelism += 1;
        assert_eq!(
            between(&old, &new, &encrypted, true),
            ["image aaaaaaaaaaaa -> bbbbbbbbbbbb", "env -GONE +NEW PASSWORD", "args", "update config"]
        );
    }

    #[test]
    fn health_check_has_dockers_spelling() {
        let image = ImageRef { reference: "web:latest".into(), digest: None };
        let old = ServiceSpec::new(Name::new("web").unwrap(), 1, TaskSpec::new(image));
        let mut new = old.clone();
        new.task.health = Some(HealthCheck::new(HealthTest::Tcp { port: 80 }));
        assert_eq!(between(&old, &new, &Encrypted::default(), true), ["healthcheck"]);
    }
}
