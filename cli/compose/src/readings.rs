//! Records the variables and labels that `docker stack deploy` reads differently.
//!
//! Docker keeps the quotes in an `env_file`, and reformats numbers: `3.0` becomes `3`, and `022` becomes `18`. A
//! service that runs with Docker's reading of the same file keeps it, so that switching clients restarts nothing.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bollard::models::ServiceSpec;
use serde_json::Value;

/// For each service name, maps `NAME=value` as shoal reads it to the value that Docker reads.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct DockerReadings(BTreeMap<String, BTreeMap<String, String>>);

impl std::fmt::Debug for DockerReadings {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Omit the values, because they may be secrets.
        formatter.debug_struct("DockerReadings").finish_non_exhaustive()
    }
}

impl DockerReadings {
    pub(super) fn add(&mut self, service: &str, name: &str, own: &str, docker: &str) {
        if own != docker {
            self.0.entry(service.to_owned()).or_default().insert(format!("{name}={own}"), docker.to_owned());
        }
    }

    /// Records the numbers in a file. `file` is the parsed `text`, before variables are substituted.
    pub(super) fn add_numbers(&mut self, file: &Value, text: &str, scoped: impl Fn(&str) -> String) {
        // The parser returns a number with a leading zero as a string, so only the text shows whether it has quotes.
        let quoted: BTreeSet<&str> = text.split(['"', '\'']).filter(|part| has_leading_zero(part)).collect();

        for (service, keys) in file["services"].as_object().into_iter().flatten() {
            let maps = [&keys["environment"], &keys["labels"], &keys["deploy"]["labels"]];
            for (name, value) in maps.into_iter().filter_map(Value::as_object).flatten() {
                let (own, docker) = match value {
                    Value::Number(number) if number.is_f64() => {
                        (number.to_string(), number.as_f64().map(|number| number.to_string()))
                    }
                    Value::String(digits) if has_leading_zero(digits) && !quoted.contains(digits.as_str()) => {
                        let number = u64::from_str_radix(digits, 8).or_else(|_| digits.parse());
                        (digits.clone(), number.ok().map(|number| number.to_string()))
                    }
                    _ => continue,
                };
                if let Some(docker) = docker {
                    self.add(&scoped(service), name, &own, &docker);
                }
            }
        }
    }

    /// Replaces values in `spec` with Docker's reading wherever `current` has that reading. Returns their names.
    pub fn keep_deployed(&self, spec: &mut ServiceSpec, current: &ServiceSpec) -> BTreeSet<String> {
        let mut kept = BTreeSet::new();
        let Some(readings) = spec.name.as_ref().and_then(|name| self.0.get(name)) else { return kept };

        let mut keep_labels = |own: &mut Option<HashMap<String, String>>,
                               deployed: &Option<HashMap<String, String>>| {
            for (name, value) in own.iter_mut().flatten() {
                if let Some(docker) = readings.get(&format!("{name}={value}"))
                    && deployed.as_ref().and_then(|labels| labels.get(name)) == Some(docker)
                {
                    value.clone_from(docker);
                    kept.insert(name.clone());
                }
            }
        };
        keep_labels(&mut spec.labels, &current.labels);

        let container = spec.task_template.as_mut().and_then(|task| task.container_spec.as_mut());
        let deployed = current.task_template.as_ref().and_then(|task| task.container_spec.as_ref());
        let (Some(container), Some(deployed)) = (container, deployed) else { return kept };
        keep_labels(&mut container.labels, &deployed.labels);

        for entry in container.env.iter_mut().flatten() {
            let (Some((name, _)), Some(docker)) = (entry.split_once('='), readings.get(entry)) else { continue };
            let docker = format!("{name}={docker}");
            if deployed.env.iter().flatten().any(|deployed| *deployed == docker) {
                kept.insert(name.to_owned());
                *entry = docker;
            }
        }
        kept
    }
}

fn has_leading_zero(text: &str) -> bool {
    text.len() > 1 && text.starts_with('0') && text.bytes().all(|byte| byte.is_ascii_digit())
}
