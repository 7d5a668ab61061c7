//! Formats IDs, errors, labels and times for tables.

use std::time::Duration;

use shoal_api::timestamp::{now_ms, parse_rfc3339};
use shoal_api::units::duration;

/// Length of a truncated ID.
const ID_CHARS: usize = 12;
/// Maximum length of an error in a table, the same as in Docker.
const ERROR_CHARS_MAX: usize = 30;

/// Truncates an ID or digest.
pub(super) fn short_id(id: &str) -> String {
    id.trim_prefix("sha256:").chars().take(ID_CHARS).collect()
}

/// Quotes and truncates an error message.
pub(super) fn short_error(error: &str) -> String {
    match error.chars().count() {
        0 => String::new(),
        count if count > ERROR_CHARS_MAX => {
            format!("\"{}…\"", error.chars().take(ERROR_CHARS_MAX - 1).collect::<String>())
        }
        _ => format!("\"{error}\""),
    }
}

/// Formats labels as a sorted, comma-separated list of `KEY=VALUE`.
pub(super) fn joined<'a>(labels: impl IntoIterator<Item = (&'a String, &'a String)>) -> String {
    let mut pairs: Vec<String> = labels.into_iter().map(|(key, value)| format!("{key}={value}")).collect();
    pairs.sort_unstable();
    pairs.join(",")
}

/// Converts the first letter to upper case.
pub(super) fn capitalised(word: &str) -> String {
    let mut characters = word.chars();
    characters.next().map_or_default(|first| first.to_uppercase().chain(characters).collect())
}

/// Formats a timestamp like `5 seconds ago`. Returns an empty string if the timestamp is missing or invalid.
pub(super) fn ago(rfc3339: Option<&str>) -> String {
    let then_ms = rfc3339.and_then(parse_rfc3339);
    then_ms.map_or_default(|then_ms| {
        format!("{} ago", duration(Duration::from_millis(now_ms().saturating_sub(then_ms))).to_lowercase())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_quoted_and_truncated() {
        assert_eq!(short_error(""), "");
        assert_eq!(short_error("task: non-zero exit (1)"), "\"task: non-zero exit (1)\"");
        assert_eq!(short_error(&"é".repeat(31)), format!("\"{}…\"", "é".repeat(29)));
    }
}
