//! Parses the `filters` parameter of Docker's API: `{"name":["web"]}`, or the older form `{"name":{"web":true}}`.
//!
//! As in Docker, a filter matches if any of its values matches. Label filters are the exception: all must match.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::{Duration, Instant};

use serde::Deserialize;
use shoal_api::pattern::Pattern;
use shoal_sys::readers::{self, Caller};

use super::error::{ApiError, abbreviate};
use super::params::{self, Params};

/// Maximum time for matching the regular expressions of one filter against all names.
const MATCHING_MAX: Duration = Duration::from_secs(5);
/// Maximum length of their text. Parsing can take kilobytes for each byte, before the memory limit applies.
const SOURCE_BYTES_MAX: usize = 8 << 10;

/// The filters of one request.
#[derive(Debug, Default)]
pub(crate) struct Filters(BTreeMap<String, BTreeSet<String>>);

#[derive(Deserialize)]
#[serde(untagged)]
enum Values {
    List(BTreeSet<String>),
    Map(BTreeMap<String, bool>),
}

impl Filters {
    /// Parses the filters of a request. Returns an error for a filter that is not in `known`.
    pub(crate) fn read(params: &Params, known: &[&str]) -> Result<Self, ApiError> {
        params.text("filters").map_or_else(|| Ok(Self::default()), |text| Self::parse(text, known))
    }

    /// Like [`Self::read`], but accepts every filter.
    pub(crate) fn read_any(params: &Params) -> Result<Self, ApiError> {
        params.text("filters").map_or_else(|| Ok(Self::default()), Self::decode)
    }

    fn parse(text: &str, known: &[&str]) -> Result<Self, ApiError> {
        let filters = Self::decode(text)?;
        if let Some(name) = filters.0.keys().find(|name| !known.contains(&name.as_str())) {
            return Err(ApiError::BadRequest(format!("invalid filter '{}'", abbreviate(name))));
        }
        Ok(filters)
    }

    fn decode(text: &str) -> Result<Self, ApiError> {
        let parsed: Option<BTreeMap<String, Option<Values>>> = serde_json::from_str(text)
            .map_err(|error| ApiError::BadRequest(format!("invalid filters: {}", abbreviate(&error.to_string()))))?;
        let parsed = parsed.unwrap_or_default();

        let values = |values: Option<Values>| match values {
            None => BTreeSet::new(),
            Some(Values::List(list)) => list,
            Some(Values::Map(map)) => map.into_iter().filter_map(|(value, set)| set.then_some(value)).collect(),
        };
        Ok(Self(parsed.into_iter().map(|(name, given)| (name, values(given))).collect()))
    }

    pub(crate) fn values(&self, name: &str) -> impl Iterator<Item = &str> {
        self.0.get(name).into_iter().flatten().map(String::as_str)
    }

    /// Returns `true` if any value of the filter matches, or if the filter is not set.
    pub(crate) fn any(&self, name: &str, matches: impl Fn(&str) -> bool) -> bool {
        self.0.get(name).is_none_or(|values| values.is_empty() || values.iter().any(|value| matches(value)))
    }

    /// Returns `true` if all values of a label filter match. Each value is either `key` or `key=value`.
    pub(crate) fn labels<'a>(&self, name: &str, label: impl Fn(&str) -> Option<&'a str>) -> bool {
        self.values(name).all(|wanted| match wanted.split_once('=') {
            Some((key, value)) => label(key) == Some(value),
            None => label(wanted).is_some(),
        })
    }

    /// Returns `true` if the `label` and `label!` filters allow pruning an object with these labels.
    pub(crate) fn prunes(&self, labels: &HashMap<String, String>) -> bool {
        self.labels("label", in_map(labels)) && !(self.has("label!") && self.labels("label!", in_map(labels)))
    }

    /// Returns `true` if the filter has a value.
    pub(crate) fn has(&self, name: &str) -> bool {
        self.values(name).next().is_some()
    }

    /// Matches a filter whose values are regular expressions against some texts, and returns a predicate for these
    /// texts. As in Docker, a malformed expression matches nothing.
    pub(crate) async fn matching(
        &self,
        name: &str,
        texts: Vec<String>,
    ) -> Result<impl Fn(&str) -> bool + use<>, ApiError> {
        let invalid = |reason: String| ApiError::BadRequest(format!("invalid filter '{name}': {reason}"));
        self.check_pattern_size(name)?;

        let mut selected = None;
        if self.has(name) {
            let expressions: Vec<String> = self.values(name).map(str::to_owned).collect();
            let matched = readers::PATTERNS.run(move |caller| select(&expressions, texts, caller)).await;
            let matched = matched.map_err(|error| ApiError::internal(&error))?;
            selected = Some(matched.map_err(|error| invalid(error.to_string()))?);
        }
        Ok(move |text: &str| selected.as_ref().is_none_or(|selected| selected.contains(text)))
    }

    /// Returns an error if a filter whose values are patterns is too long.
    pub(crate) fn check_pattern_size(&self, name: &str) -> Result<(), ApiError> {
        if self.values(name).map(str::len).sum::<usize>() > SOURCE_BYTES_MAX {
            let text = format!("invalid filter '{name}': the limit is {SOURCE_BYTES_MAX} bytes");
            return Err(ApiError::BadRequest(text));
        }
        Ok(())
    }

    /// Returns the earliest time in the `until` filter as Unix milliseconds, or `u64::MAX` if the filter is not set.
    pub(crate) fn until_ms(&self) -> Result<u64, ApiError> {
        self.values("until").try_fold(u64::MAX, |least, text| {
            Ok(least.min(u64::try_from(params::time("until", text)?.as_millis()).unwrap_or(u64::MAX)))
        })
    }

    /// Returns an error if `valid` rejects any value of the filter.
    pub(crate) fn check(&self, name: &str, valid: impl Fn(&str) -> bool) -> Result<(), ApiError> {
        match self.values(name).find(|value| !valid(value)) {
            Some(value) => Err(ApiError::BadRequest(format!("invalid filter '{name}={}'", abbreviate(value)))),
            None => Ok(()),
        }
    }

    /// Parses a boolean filter, if it is set.
    pub(crate) fn flag(&self, name: &str) -> Result<Option<bool>, ApiError> {
        self.check(name, |value| params::parse_bool(value).is_some())?;
        Ok(self.values(name).next().and_then(params::parse_bool))
    }
}

/// Returns the texts that match any of the expressions.
fn select(expressions: &[String], texts: Vec<String>, caller: &Caller) -> anyhow::Result<BTreeSet<String>> {
    let pattern = Pattern::any_of(expressions.iter().map(String::as_str))?;
    let start = Instant::now();

    let mut selected = BTreeSet::new();
    for text in texts {
        caller.check()?;
        anyhow::ensure!(
            start.elapsed() < MATCHING_MAX,
            "it takes more than {MATCHING_MAX:?}: use a simpler expression"
        );
        if pattern.is_match(&text)? {
            selected.insert(text);
        }
    }
    Ok(selected)
}

/// Adapts a label map for use with [`Filters::labels`].
pub(crate) fn in_map<'a>(labels: &'a HashMap<String, String>) -> impl Fn(&str) -> Option<&'a str> {
    |key| labels.get(key).map(String::as_str)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Filters, ApiError> {
        Filters::parse(text, &["name", "label"])
    }

    #[test]
    fn parses_both_filter_forms() {
        for text in [r#"{"name":["web","db"]}"#, r#"{"name":{"web":true,"db":true,"no":false}}"#] {
            let filters = parse(text).unwrap();
            assert_eq!(filters.values("name").collect::<Vec<_>>(), ["db", "web"]);
            assert!(filters.any("name", |value| value == "web") && !filters.any("name", |value| value == "no"));
            assert!(filters.any("id", |_| false), "an absent filter matches everything");
        }
    }

    #[tokio::test]
    async fn long_patterns_are_rejected() {
        for (length, is_accepted) in [(SOURCE_BYTES_MAX, true), (SOURCE_BYTES_MAX + 1, false)] {
            let text = format!(r#"{{"name":["[{}]"]}}"#, "a".repeat(length - 2));
            assert_eq!(parse(&text).unwrap().matching("name", Vec::new()).await.is_ok(), is_accepted);
        }
    }

    #[test]
    fn all_labels_must_match() {
        let labels = HashMap::from([("a".to_owned(), "1".to_owned()), ("b".to_owned(), String::new())]);
        for (text, expected) in [
            (r#"{"label":["a"]}"#, true),
            (r#"{"label":["a=1","b"]}"#, true),
            (r#"{"label":["a=2"]}"#, false),
            (r#"{"label":["a=1","c"]}"#, false),
        ] {
            assert_eq!(parse(text).unwrap().labels("label", in_map(&labels)), expected, "{text}");
        }
    }

    #[test]
    fn rejects_unknown_and_malformed_filters() {
        for (text, error) in [
            (r#"{"colour":["red"]}"#, "invalid filter 'colour'"),
            (r#"{"name":"#, "invalid filters"),
            (r#"{"name":[1]}"#, "invalid filters"),
            (r#"["name"]"#, "invalid filters"),
        ] {
            assert!(parse(text).unwrap_err().to_string().contains(error), "{text}");
        }
    }
}
