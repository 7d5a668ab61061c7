//! Formats the JSON of a service or node as an indented outline for `inspect --pretty`.

use std::time::Duration;

use serde_json::Value;
use shoal_api::escape;
use shoal_api::units::memory_size;

/// Top-level objects whose fields are shown without a heading of their own.
const FLAT: [&str; 4] = ["Spec", "TaskTemplate", "Description", "Engine"];
/// Top-level fields that are omitted because they repeat other fields.
const LEFT_OUT: [&str; 3] = ["PreviousSpec", "Version", "Runtime"];
/// Fields whose values are in nanoseconds.
const DURATIONS: [&str; 8] =
    ["Delay", "Monitor", "Window", "StopGracePeriod", "Interval", "Timeout", "StartPeriod", "StartInterval"];

/// Returns one line for each non-empty field, starting with the ID and name.
pub(super) fn outline(object: &Value) -> String {
    let mut lines = Vec::new();
    fields(object, 0, &mut lines);
    lines.sort_by_key(|line| !["ID:", "Name:", "Hostname:"].iter().any(|first| line.starts_with(first)));
    lines.iter().map(|line| escape::line(line)).collect::<Vec<_>>().join("\n")
}

fn fields(object: &Value, depth: usize, lines: &mut Vec<String>) {
    for (name, value) in object.as_object().into_iter().flatten() {
        let heading = format!("{:depth$}{name}:", "");
        let items = match value {
            _ if depth == 0 && LEFT_OUT.contains(&name.as_str()) => continue,
            Value::Object(_) if depth == 0 && FLAT.contains(&name.as_str()) => {
                fields(value, depth, lines);
                continue;
            }
            Value::Object(mode) if name == "Mode" && mode.contains_key("Global") => vec!["Global".to_owned()],
            Value::Object(_) => {
                let mut inner = Vec::new();
                fields(value, depth + 1, &mut inner);
                if !inner.is_empty() {
                    lines.push(heading);
                    lines.extend(inner);
                }
                continue;
            }
            Value::Array(items) => items.iter().map(|item| text(name, item)).collect(),
            _ => vec![text(name, value)],
        };

        // Only the first item of a list gets the heading.
        let headings = std::iter::once(heading.as_str()).chain(std::iter::repeat(""));
        let items = items.iter().filter(|item| !item.is_empty());
        lines.extend(headings.zip(items).map(|(heading, item)| format!("{heading:21} {item}")));
    }
}

fn text(name: &str, value: &Value) -> String {
    match (value, value.as_u64()) {
        (Value::Null, _) => String::new(),
        (Value::String(text), _) => text.clone(),
        (Value::Object(fields), _) => {
            fields.iter().map(|(name, value)| format!("{name}={}", text(name, value))).collect::<Vec<_>>().join(" ")
        }
        (_, Some(ns)) if DURATIONS.contains(&name) => format!("{:?}", Duration::from_nanos(ns)),
        (_, Some(bytes)) if name.ends_with("Bytes") => memory_size(bytes),
        _ => value.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn omits_empty_fields_and_formats_units() {
        let task =
            serde_json::json!({ "ContainerSpec": { "Env": ["A=1", "B=2"], "StopGracePeriod": 10_000_000_000_u64 } });
        let spec = serde_json::json!({ "Name": "web", "Labels": {}, "Mode": { "Global": {} }, "TaskTemplate": task });

        let shown = outline(&serde_json::json!({ "ID": "x7", "Version": { "Index": 3 }, "Spec": spec }));
        let words: Vec<&str> = shown.split_whitespace().collect();
        assert_eq!(words.join(" "), "ID: x7 Name: web Mode: Global ContainerSpec: Env: A=1 B=2 StopGracePeriod: 10s");
    }
}
