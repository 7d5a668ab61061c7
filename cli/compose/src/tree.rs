//! Parses a Compose file into a tree, and tracks the path of each value so that errors can name it.

use std::collections::HashMap;
use std::path::Path;
use std::time::Duration;

use serde_json::{Map, Value};
use serde_saphyr::DuplicateKeyPolicy;
use serde_saphyr::granit_parser::{Event, Parser, ScalarStyle};
use shoal_api::units::{parse_duration, parse_memory, parse_mode};

use super::FILE_BYTES_MAX;
use super::budget::{EXPANDED_BYTES_MAX, VALUE_BYTES};

/// An integer with at most this many characters fits into 64 bits.
const SHORT_NUMBER_CHARS: usize = 18;
/// Maximum nesting depth of a file.
const DEPTH_MAX: usize = 32;

/// The reason why a Compose file cannot be used. Nothing has been changed in the cluster.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ComposeError {
    /// The file is not valid YAML or exceeds a size limit.
    #[error("not a valid YAML file: {0}")]
    Yaml(String),
    #[error(
        "the files expand to more than {} MiB with their aliases, variables, port ranges and other files: split the \
         stack",
        EXPANDED_BYTES_MAX >> 20
    )]
    TooLarge,
    /// A value is invalid, missing or not supported.
    #[error("{path}: {reason}")]
    Value {
        /// The location in the file, such as `services.web.deploy.replicas`.
        path: String,
        reason: String,
    },
    /// The stack uses these variables, which are not set and have no default.
    #[error(
        "these variables are not set and have no default: {}. Set them in the environment or in .env. For an empty \
         value, write `NAME=` in .env or `${{NAME:-}}` in the Compose file. For a literal dollar sign, write `$$`",
        .0.join(", ")
    )]
    Unset(Vec<String>),
    /// The stack uses a value that has several possible readings.
    #[error("{0}")]
    Ambiguous(String),
    #[error("{} errors:{}", .0.len(), .0.iter().map(|error| format!("\n  {error}")).collect::<String>())]
    Several(Vec<ComposeError>),
    /// The error is in a file that `include` or `extends` has loaded.
    #[error("{file}: {error}")]
    InFile { file: String, error: Box<ComposeError> },
}

impl ComposeError {
    /// Names the file that has the error, unless the error already names one.
    pub(super) fn in_file(self, path: &Path) -> Self {
        match self {
            Self::InFile { .. } => self,
            error => Self::InFile { file: path.display().to_string(), error: Box::new(error) },
        }
    }
}

/// Collects all values or all errors, so that the user can fix every error in a file at once.
pub(super) fn collect_all<T>(
    results: impl IntoIterator<Item = Result<T, ComposeError>>,
) -> Result<Vec<T>, ComposeError> {
    let mut values = Vec::new();
    let mut errors = Vec::new();
    for result in results {
        match result {
            Ok(value) => values.push(value),
            Err(ComposeError::Several(several)) => errors.extend(several),
            Err(error) => errors.push(error),
        }
    }

    match errors.len() {
        0 => Ok(values),
        1 => Err(errors.remove(0)),
        _ => Err(ComposeError::Several(errors)),
    }
}

/// Combines a list of errors into one error. Returns `Ok` if the list is empty.
pub(super) fn combine(errors: Vec<ComposeError>) -> Result<(), ComposeError> {
    collect_all(errors.into_iter().map(Err::<(), _>)).map(drop)
}

/// Calls `visit` for each entry of a map and collects the errors, instead of stopping at the first error.
pub(super) fn each<'a>(
    at: &Located<'a>,
    errors: &mut Vec<ComposeError>,
    mut visit: impl FnMut(&'a str, Located<'a>) -> Result<(), ComposeError>,
) {
    match at.entries() {
        Ok(entries) => {
            for (key, at) in entries {
                if let Err(error) = visit(key, at) {
                    errors.push(error);
                }
            }
        }
        Err(error) => errors.push(error),
    }
}

/// Returns an error about a value. The message is the value's path followed by `reason`.
pub(super) fn invalid(at: &Located<'_>, reason: impl Into<String>) -> ComposeError {
    let path = if at.path.is_empty() { "the file".to_owned() } else { at.path.clone() };
    ComposeError::Value { path, reason: reason.into() }
}

/// Parses YAML 1.2 with anchors, aliases and merge keys. Numbers with a leading zero stay strings, which file modes
/// need.
pub(super) fn parse(text: &str) -> Result<Value, ComposeError> {
    if text.len() > FILE_BYTES_MAX {
        return Err(ComposeError::Yaml(format!("it has {} bytes, but the limit is {FILE_BYTES_MAX}", text.len())));
    }

    let text = &with_quoted_long_numbers(text);
    let documents = documents(text, DuplicateKeyPolicy::Error).map_err(|error| explain(text, &error))?;

    let mut documents = documents.into_iter().filter(|document| !document.is_null());
    let first = documents.next().unwrap_or_else(|| Value::Object(Map::new()));
    if documents.next().is_some() {
        let reason = "has several documents: split it at `---`, and pass each file with -c";
        return Err(invalid(&Located::root(&first), reason));
    }
    Ok(first)
}

fn documents(text: &str, duplicate_keys: DuplicateKeyPolicy) -> Result<Vec<Value>, Box<serde_saphyr::Error>> {
    // The parser stops before a single file has used more than the budget of all files.
    let values_max = EXPANDED_BYTES_MAX / VALUE_BYTES;
    let options = serde_saphyr::options! {
        leading_zero_numbers_as_strings: true,
        lowercase_radix_prefixes_only: true,
        strict_booleans: true,
        duplicate_keys: duplicate_keys,
        budget: serde_saphyr::budget! {
            max_depth: DEPTH_MAX,
            max_nodes: values_max,
            max_aliases: values_max,
            max_anchors: values_max,
            max_merge_keys: values_max,
            max_total_scalar_bytes: EXPANDED_BYTES_MAX,
            enforce_alias_anchor_ratio: false,
        },
    };
    serde_saphyr::from_multiple_with_options(text, options).map_err(Box::new)
}

fn explain(text: &str, error: &serde_saphyr::Error) -> ComposeError {
    match documents(text, DuplicateKeyPolicy::LastWins) {
        Ok(_) => {
            // The rest is advice for the parser's callers, and lines of the file, whose values may be secrets.
            let error = error.to_string();
            let details = error.split([',', '\n']).next().unwrap_or_default().trim_prefix("error: ");
            ComposeError::Yaml(format!("a key is defined twice, so one value would be lost: merge them ({details})"))
        }
        Err(error) => ComposeError::Yaml(shoal_api::text::with_cause(text, &error.to_string())),
    }
}

/// Quotes the numbers that are too large for the tree, such as keys and IDs, so that they keep all digits.
fn with_quoted_long_numbers(text: &str) -> String {
    let is_too_large = |value: &str| {
        (value.len() > SHORT_NUMBER_CHARS || value.contains(['e', 'E']))
            && value.starts_with(|first: char| first.is_ascii_digit() || first == '-' || first == '+')
            && value.bytes().skip(1).all(|byte| byte.is_ascii_hexdigit() || b"xo_".contains(&byte))
            && serde_saphyr::from_str::<Value>(value).is_err()
    };

    let mut quoted = String::new();
    let mut copied = 0;
    for (event, span) in Parser::new_from_str(text).map_while(Result::ok) {
        if let Event::Scalar { value, style: ScalarStyle::Plain { .. }, .. } = event
            && is_too_large(&value)
            && let Some(bytes) = span.byte_range()
        {
            quoted.extend([&text[copied..bytes.start], "'", &value, "'"]);
            copied = bytes.end;
        }
    }
    quoted + &text[copied..]
}

/// A value and its path in the file.
#[derive(Clone, Debug)]
pub(super) struct Located<'a> {
    path: String,
    value: &'a Value,
}

impl<'a> Located<'a> {
    pub(super) fn root(value: &'a Value) -> Self {
        Self { path: String::new(), value }
    }

    fn child(&self, key: &str, value: &'a Value) -> Self {
        let path = if self.path.is_empty() { key.to_owned() } else { format!("{}.{key}", self.path) };
        Self { path, value }
    }

    pub(super) fn value(&self) -> &'a Value {
        self.value
    }

    /// Returns the value of a key, if this is a map that has the key.
    pub(super) fn get(&self, key: &str) -> Option<Self> {
        Some(self.child(key, self.value.get(key)?))
    }

    /// Returns `true` if the key has no value.
    pub(super) fn is_null(&self) -> bool {
        self.value.is_null()
    }

    /// Returns `true` if the key has no value, or an empty list or map.
    pub(super) fn is_empty(&self) -> bool {
        self.is_null()
            || self.value.as_array().is_some_and(Vec::is_empty)
            || self.value.as_object().is_some_and(Map::is_empty)
    }

    pub(super) fn is_map(&self) -> bool {
        self.value.is_object()
    }

    pub(super) fn is_list(&self) -> bool {
        self.value.is_array()
    }

    /// Returns the error for an unknown key.
    pub(super) fn unknown(&self) -> ComposeError {
        invalid(self, "is not supported: remove it, or prefix its name with `x-`")
    }

    /// Returns the entries of a map, except for extensions (`x-…`). A key without a value is an empty map.
    pub(super) fn entries(&self) -> Result<Vec<(&'a str, Located<'a>)>, ComposeError> {
        match self.value {
            Value::Null => Ok(Vec::new()),
            Value::Object(map) => {
                let entries = map.iter().filter(|(key, _)| !key.starts_with("x-"));
                Ok(entries.map(|(key, value)| (key.as_str(), self.child(key, value))).collect())
            }
            Value::Bool(_) | Value::Number(_) | Value::String(_) | Value::Array(_) => {
                Err(invalid(self, "expected a map"))
            }
        }
    }

    /// Returns the items of a list. A key without a value is an empty list.
    pub(super) fn items(&self) -> Result<Vec<Located<'a>>, ComposeError> {
        match self.value {
            Value::Null => Ok(Vec::new()),
            Value::Array(list) => {
                let item = |(index, value)| Self { path: format!("{}[{index}]", self.path), value };
                Ok(list.iter().enumerate().map(item).collect())
            }
            Value::Bool(_) | Value::Number(_) | Value::String(_) | Value::Object(_) => {
                Err(invalid(self, "expected a list"))
            }
        }
    }

    /// Returns the items of a list. A single value is treated as a list of one item.
    pub(super) fn items_or_one(&self) -> Result<Vec<Located<'a>>, ComposeError> {
        if self.is_list() || self.is_null() { self.items() } else { Ok(vec![self.clone()]) }
    }

    /// Returns a scalar as a string. Numbers and booleans are converted.
    pub(super) fn text(&self) -> Result<String, ComposeError> {
        match self.value {
            Value::String(text) => Ok(text.clone()),
            Value::Number(number) => Ok(number.to_string()),
            Value::Bool(boolean) => Ok(boolean.to_string()),
            Value::Null | Value::Array(_) | Value::Object(_) => Err(invalid(self, "expected a string")),
        }
    }

    /// Returns a list of strings. A single string is treated as a list of one item.
    pub(super) fn texts(&self) -> Result<Vec<String>, ComposeError> {
        self.items_or_one()?.iter().map(Located::text).collect()
    }

    /// Parses a boolean, including the YAML 1.1 spellings such as `yes` and `off`.
    pub(super) fn boolean(&self) -> Result<bool, ComposeError> {
        match self.text()?.to_ascii_lowercase().as_str() {
            "true" | "yes" | "on" | "y" => Ok(true),
            "false" | "no" | "off" | "n" => Ok(false),
            _ => Err(invalid(self, "expected true or false")),
        }
    }

    pub(super) fn integer(&self) -> Result<i64, ComposeError> {
        self.text()?.parse().map_err(|_| invalid(self, "expected a whole number"))
    }

    /// Parses a non-negative integer.
    pub(super) fn count(&self) -> Result<i64, ComposeError> {
        match self.integer()? {
            ..0 => Err(invalid(self, "expected a number that is not negative")),
            count => Ok(count),
        }
    }

    /// Parses a finite, non-negative decimal number.
    pub(super) fn fraction(&self) -> Result<f64, ComposeError> {
        let number: Option<f64> = self.text()?.parse().ok().filter(|number: &f64| number.is_finite() && *number >= 0.0);
        number.ok_or_else(|| invalid(self, "expected a number such as 0.5"))
    }

    /// Parses a memory size such as `512m` into bytes.
    pub(super) fn bytes(&self) -> Result<i64, ComposeError> {
        parse_memory(&self.text()?).map_err(|reason| invalid(self, reason))
    }

    /// Parses a duration into nanoseconds, the unit of Docker's API.
    pub(super) fn nanoseconds(&self) -> Result<i64, ComposeError> {
        let duration: Duration = parse_duration(&self.text()?).map_err(|reason| invalid(self, reason))?;
        i64::try_from(duration.as_nanos()).map_err(|_| invalid(self, "is too long"))
    }

    /// Parses a file mode. As in YAML 1.1 and Docker, a number with a leading zero is octal.
    pub(super) fn mode(&self) -> Result<u32, ComposeError> {
        parse_mode(&self.text()?).map_err(|reason| invalid(self, reason))
    }

    /// Reads a map, or a list of `NAME=value` strings. A name without a value has `None`.
    pub(super) fn pairs(&self) -> Result<Vec<(String, Option<String>)>, ComposeError> {
        if !self.is_list() {
            let value = |at: &Located<'_>| if at.is_null() { Ok(None) } else { at.text().map(Some) };
            return self.entries_of_names()?.iter().map(|(key, at)| Ok(((*key).to_owned(), value(at)?))).collect();
        }

        let split = |at: &Located<'_>| {
            let text = at.text()?;
            Ok(match text.split_once('=') {
                Some((name, value)) => (name.to_owned(), Some(value.to_owned())),
                None => (text, None),
            })
        };
        self.items()?.iter().map(split).collect()
    }

    /// Like [`Self::pairs`], but returns a map in which a name without a value has an empty string.
    pub(super) fn labels(&self) -> Result<HashMap<String, String>, ComposeError> {
        Ok(self.pairs()?.into_iter().map(|(name, value)| (name, value.unwrap_or_default())).collect())
    }

    /// Returns the entries of a map with user-defined keys, in which `x-` does not mark an extension.
    fn entries_of_names(&self) -> Result<Vec<(&'a str, Located<'a>)>, ComposeError> {
        match self.value {
            Value::Object(map) => Ok(map.iter().map(|(key, value)| (key.as_str(), self.child(key, value))).collect()),
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) | Value::Array(_) => self.entries(),
        }
    }
}
