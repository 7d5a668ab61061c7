//! Parses the `Retry-After` header, and remembers the delay so that later pulls also respect it.
//!
//! See "Retry-After" in RFC 9110.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant, SystemTime},
};

use parking_lot::Mutex;
use reqwest::{
    StatusCode,
    header::{DATE, HeaderMap, RETRY_AFTER},
};

/// The longest delay that is remembered, so that one wrong header cannot block a repository until the next restart.
const DELAY_MAX: Duration = Duration::from_hours(1);
/// Maximum number of delays that are remembered.
const DELAYS_MAX: usize = 1024;

/// Returns the delay that a response asks for. A date is relative to the server's clock if the response includes it.
pub fn parse(headers: &HeaderMap, now: SystemTime) -> Option<Duration> {
    let value = headers.get(RETRY_AFTER)?.to_str().ok()?.trim();
    if let Ok(seconds) = value.parse() {
        return Some(Duration::from_secs(seconds));
    }

    let until = httpdate::parse_http_date(value).ok()?;
    let sent = headers.get(DATE).and_then(|date| httpdate::parse_http_date(date.to_str().ok()?).ok());
    Some(until.duration_since(sent.unwrap_or(now)).unwrap_or_default())
}

/// The requests that a delay applies to. Registries count per user, so logging in takes effect at once.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Scope {
    pub(super) endpoint: String,
    pub(super) repository: String,
    pub(super) username: Option<String>,
}

/// The delays that registries have asked for. Each has the status of the response and the time at which it ends.
#[derive(Debug, Default)]
pub(super) struct Delays(Mutex<BTreeMap<Scope, (StatusCode, Instant)>>);

impl Delays {
    pub(super) fn add(&self, scope: Scope, status: StatusCode, delay: Duration, now: Instant) {
        let mut delays = self.0.lock();
        delays.retain(|_, (_, until)| *until > now);
        if delays.len() < DELAYS_MAX {
            delays.insert(scope, (status, now + delay.min(DELAY_MAX)));
        }
    }

    /// Returns the status that caused the current delay and the time that is left, or `None` if there is no delay.
    pub(super) fn remaining(&self, scope: &Scope, now: Instant) -> Option<(StatusCode, Duration)> {
        let (status, until) = *self.0.lock().get(scope)?;
        (until > now).then(|| (status, until - now))
    }
}

#[cfg(test)]
mod tests {
    use reqwest::header::HeaderValue;

    use super::*;

    #[test]
    fn delay_is_seconds_or_a_date() {
        let now = httpdate::parse_http_date("Sun, 06 Nov 1994 08:00:00 GMT").unwrap();
        let seconds = |value: &'static str, date: Option<&'static str>| {
            let mut headers = HeaderMap::from_iter([(RETRY_AFTER, HeaderValue::from_static(value))]);
            headers.extend(date.map(|date| (DATE, HeaderValue::from_static(date))));
            parse(&headers, now).map(|delay| delay.as_secs())
        };

        assert_eq!(seconds("120", None), Some(120));
        assert_eq!(seconds("Sun, 06 Nov 1994 08:01:00 GMT", None), Some(60));
        assert_eq!(seconds("Sun, 06 Nov 1994 08:01:00 GMT", Some("Sun, 06 Nov 1994 08:00:50 GMT")), Some(10));
        assert_eq!(seconds("Sun, 06 Nov 1994 07:00:00 GMT", None), Some(0));
        assert_eq!(seconds("soon", None), None);
    }

    #[test]
    fn delay_is_limited_and_ends() {
        let scope = Scope { endpoint: "https://a.test".into(), repository: "web".into(), username: None };
        let status = StatusCode::TOO_MANY_REQUESTS;
        let now = Instant::now();
        let delays = Delays::default();
        delays.add(scope.clone(), status, Duration::MAX, now);

        assert_eq!(delays.remaining(&scope, now), Some((status, DELAY_MAX)));
        assert_eq!(delays.remaining(&scope, now + DELAY_MAX), None);
        assert_eq!(delays.remaining(&Scope { username: Some("anna".into()), ..scope }, now), None);
    }
}
