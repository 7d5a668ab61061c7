//! Parses query parameters and path segments as Docker Engine does.

use std::convert::Infallible;
use std::time::Duration;

use axum::extract::{FromRequestParts, Path, Query};
use axum::http::Uri;
use axum::http::request::Parts;

use super::error::{ApiError, abbreviate};
use shoal_api::timestamp::{parse_time, since_epoch};

/// The query parameters of a request.
#[derive(Debug, Default)]
pub(crate) struct Params(Vec<(String, String)>);

/// The single variable segment of a request's path, percent-decoded.
#[derive(Debug)]
pub(crate) struct Segment(pub(crate) String);

impl Params {
    pub(crate) fn of(uri: &Uri) -> Self {
        Query::try_from_uri(uri).map_or_else(|_| Self::default(), |Query(map)| Self(map))
    }

    /// Creates a query with one parameter, so that one handler can call another.
    pub(crate) fn with(name: &str, value: &str) -> Self {
        Self(vec![(name.to_owned(), value.to_owned())])
    }

    /// Returns the last value of a parameter, unless it is absent or empty.
    pub(crate) fn text(&self, name: &str) -> Option<&str> {
        self.all(name).last().filter(|text| !text.is_empty())
    }

    /// Returns all values of a repeated parameter.
    pub(crate) fn all(&self, name: &str) -> impl Iterator<Item = &str> {
        self.0.iter().filter(move |(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    /// Parses a parameter that limits a count. An absent or negative value means no limit.
    pub(crate) fn bound(&self, name: &str) -> Result<Option<u64>, ApiError> {
        let given = self.text(name).filter(|text| !text.parse::<i64>().is_ok_and(i64::is_negative));
        given.map(|_| self.number(name)).transpose()
    }

    /// Parses a boolean parameter. As in Docker, every value except `0`, `no`, `false` and `none` is true.
    pub(crate) fn flag(&self, name: &str) -> bool {
        self.flag_or(name, false)
    }

    /// Like [`Self::flag`], with a default for an absent parameter. An empty value is false.
    pub(crate) fn flag_or(&self, name: &str, default: bool) -> bool {
        let Some(text) = self.all(name).last() else { return default };
        !matches!(text.trim().to_ascii_lowercase().as_str(), "" | "0" | "no" | "false" | "none")
    }

    /// Like [`Self::flag`], for the parameters that Docker reads with Go's `ParseBool`. There, `f` is false too.
    pub(crate) fn switch(&self, name: &str) -> bool {
        self.text(name).and_then(parse_bool).unwrap_or_else(|| self.flag(name))
    }

    /// Parses a required numeric parameter.
    pub(crate) fn number(&self, name: &str) -> Result<u64, ApiError> {
        let text = self.text(name).unwrap_or_default();
        text.parse()
            .map_err(|_| ApiError::BadRequest(format!("invalid {name} {:?}: expected a number", abbreviate(text))))
    }

    /// Parses an optional time parameter into the time since the Unix epoch.
    pub(crate) fn time(&self, name: &str) -> Result<Option<Duration>, ApiError> {
        self.text(name).map(|text| time(name, text)).transpose()
    }
}

/// Parses a time as Docker Engine does: a Unix timestamp, a full or partial RFC 3339 time, or a duration before now.
pub(crate) fn time(name: &str, text: &str) -> Result<Duration, ApiError> {
    let expected = "expected a Unix timestamp, an RFC 3339 time, or a duration such as 24h";
    parse_time(text, since_epoch(), 0)
        .ok_or_else(|| ApiError::BadRequest(format!("invalid {name} {:?}: {expected}", abbreviate(text))))
}

/// Parses the spellings that Go's `ParseBool` accepts.
pub(super) fn parse_bool(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "1" | "t" | "true" => Some(true),
        "0" | "f" | "false" => Some(false),
        _ => None,
    }
}

impl<S: Sync> FromRequestParts<S> for Params {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        Ok(Self::of(&parts.uri))
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Segment {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        let path = Path::<String>::from_request_parts(parts, state).await;
        path.map(|Path(text)| Self(text)).map_err(|error| ApiError::BadRequest(error.body_text()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_times_to_the_nanosecond() {
        let time = |text: &str| Params::with("since", text).time("since").ok();
        assert_eq!(time("1700000000.000000001"), Some(Some(Duration::new(1_700_000_000, 1))));
        assert_eq!(time("1.5"), Some(Some(Duration::from_millis(1_500))));
        assert_eq!(time("1970-01-01T00:00:02Z"), Some(Some(Duration::from_secs(2))));
        assert_eq!(time("1970-01-02"), Some(Some(Duration::from_hours(24))));
        assert_eq!(time("-62135596800"), Some(Some(Duration::ZERO)));
        assert_eq!(time("1.1234567890"), Some(Some(Duration::new(1, 123_456_789))));
        assert_eq!(time(""), Some(None));

        for text in ["1.x", "x", "99999999999999"] {
            assert_eq!(time(text), None, "{text}");
        }
    }
}
