//! Lists the fields of a spec, and the differences between two specs.
//!
//! Environment variables and driver options often contain passwords. Their names are shown, but not their values.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use askama::Template;
use serde_json::Value;
use shoal_api::escape::short_line;

use crate::format;

const HIDDEN: &str = "••••••";
const TEXT_BYTES_MAX: usize = 400;
/// The maximum number of rows in one table.
const ROWS_MAX: usize = 200;
/// The fields whose values are durations in nanoseconds.
const DURATIONS: [&str; 8] =
    ["Delay", "Interval", "Monitor", "StartInterval", "StartPeriod", "StopGracePeriod", "Timeout", "Window"];

/// The fields of a spec by their paths, such as `Mode.Replicated.Replicas`.
#[derive(Debug, Default)]
pub(crate) struct Fields(BTreeMap<String, String>);

#[derive(Template)]
#[template(path = "widgets/changes.html")]
pub(crate) struct Changes {
    pub(crate) rows: Vec<Change>,
    more: usize,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Change {
    pub(crate) field: String,
    old: Option<String>,
    new: Option<String>,
}

impl askama::filters::HtmlSafe for Changes {}

impl Fields {
    pub(crate) fn of(spec: Option<&Value>) -> Self {
        let mut fields = Self::default();
        fields.add("", spec.unwrap_or(&Value::Null));
        fields
    }

    fn add(&mut self, path: &str, value: &Value) {
        let text = match value {
            Value::Null => return,
            Value::Object(fields) => {
                for (name, value) in fields {
                    // These two levels contain most fields, and would only make their names longer.
                    let is_skipped = path.is_empty() && matches!(name.as_str(), "TaskTemplate" | "ContainerSpec");
                    let inner = if is_skipped { String::new() } else { format!("{path}.{name}") };
                    self.add(inner.trim_start_matches('.'), value);
                }
                return;
            }
            Value::Array(items) if path == "Env" => {
                for variable in items.iter().filter_map(Value::as_str) {
                    let (name, value) = variable.split_once('=').unwrap_or((variable, ""));
                    self.0.insert(format!("Env.{name}"), value.to_owned());
                }
                return;
            }
            Value::Array(items) if items.iter().all(Value::is_object) => {
                for (index, item) in items.iter().enumerate() {
                    self.add(&format!("{path}[{index}]"), item);
                }
                return;
            }
            Value::String(text) => text.clone(),
            other => other.as_u64().and_then(|number| with_unit(path, number)).unwrap_or_else(|| other.to_string()),
        };
        self.0.insert(path.to_owned(), text);
    }

    /// Returns the names and values as they may be shown.
    pub(crate) fn rows(&self) -> Vec<(String, String)> {
        let rows = self.0.keys().take(ROWS_MAX);
        rows.map(|path| (short_line(path, TEXT_BYTES_MAX), self.shown(path).unwrap_or_default())).collect()
    }

    /// Returns the changes that lead from `old` to these fields.
    pub(crate) fn changes_since(&self, old: &Self) -> Changes {
        let paths: BTreeSet<&String> = old.0.keys().chain(self.0.keys()).collect();
        let changed: Vec<&String> = paths.into_iter().filter(|path| old.0.get(*path) != self.0.get(*path)).collect();

        let change = |path: &&String| Change {
            field: short_line(path, TEXT_BYTES_MAX),
            old: old.shown(path),
            new: self.shown(path),
        };
        Changes {
            rows: changed.iter().take(ROWS_MAX).map(change).collect(),
            more: changed.len().saturating_sub(ROWS_MAX),
        }
    }

    fn shown(&self, path: &str) -> Option<String> {
        let is_sensitive = path.starts_with("Env.")
            || path.starts_with("LogDriver.Options.")
            || path.contains(".DriverConfig.Options.");
        self.0.get(path).map(|value| if is_sensitive { HIDDEN.to_owned() } else { short_line(value, TEXT_BYTES_MAX) })
    }
}

fn with_unit(path: &str, number: u64) -> Option<String> {
    match path.rsplit('.').next()? {
        "MemoryBytes" | "SizeBytes" => Some(format::bytes(number)),
        "NanoCPUs" => Some(format::cpus(number)),
        name if DURATIONS.contains(&name) => Some(format!("{:?}", Duration::from_nanos(number))),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn fields(password: &str, replicas: u64) -> Fields {
        let mount = json!({ "VolumeOptions": { "DriverConfig": { "Options": { "o": password } } } });
        let container =
            json!({ "Env": [format!("PASSWORD={password}")], "Mounts": [mount], "StopGracePeriod": 1_500_000_000 });
        Fields::of(Some(&json!({ "TaskTemplate": { "ContainerSpec": container }, "Mode": { "Replicas": replicas } })))
    }

    #[test]
    fn changes_name_hidden_fields_without_their_values() {
        let changes = fields("new-s3cret", 3).changes_since(&fields("old-s3cret", 2));
        let names: Vec<&str> = changes.rows.iter().map(|row| row.field.as_str()).collect();

        assert_eq!(names, ["Env.PASSWORD", "Mode.Replicas", "Mounts[0].VolumeOptions.DriverConfig.Options.o"]);
        assert_eq!(changes.rows[1].new.as_deref(), Some("3"));
        assert!(!changes.to_string().contains("s3cret"));
    }

    #[test]
    fn rows_have_units_and_no_passwords() {
        let rows = format!("{:?}", fields("s3cret", 1).rows());
        assert!(rows.contains(r#"("StopGracePeriod", "1.5s")"#) && !rows.contains("s3cret"), "{rows}");
    }
}
