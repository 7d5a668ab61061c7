//! Reads the wall clock, and parses and formats times.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use jiff::SignedDuration;
use jiff::civil::DateTime;
use jiff::fmt::temporal::Pieces;

use crate::units::parse_duration;

/// The end of the year 9999, which is the latest time that RFC 3339 can represent.
const MS_MAX: u64 = 253_402_300_799_999;
/// The Unix epoch in UTC. Times are counted from it, because `jiff::Timestamp` ends a day before [`MS_MAX`].
const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);

/// Returns the wall-clock time since the Unix epoch, or zero if the clock is set to an earlier time.
pub fn since_epoch() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// Returns the wall-clock time in milliseconds since the Unix epoch.
pub fn now_ms() -> u64 {
    u64::try_from(since_epoch().as_millis()).unwrap_or(u64::MAX)
}

/// Formats a time as RFC 3339 in UTC, such as `2026-02-28T12:00:00.250Z`.
pub fn rfc3339(ms: u64) -> String {
    format!("{:.3}Z", EPOCH.saturating_add(Duration::from_millis(ms)))
}

/// Parses an RFC 3339 time, truncated to milliseconds. Returns `None` if it is malformed or before 1970.
pub fn parse_rfc3339(text: &str) -> Option<u64> {
    let time = Duration::try_from(rfc3339_since_epoch(text)?).ok()?;
    u64::try_from(time.as_millis()).ok()
}

fn rfc3339_since_epoch(text: &str) -> Option<SignedDuration> {
    let pieces = Pieces::parse(text).ok()?;
    let local = DateTime::from_parts(pieces.date(), pieces.time()?);
    let offset = SignedDuration::from_secs(pieces.to_numeric_offset()?.seconds().into());
    Some(local.duration_since(EPOCH) - offset)
}

/// Parses the value of `--since` or `--until` into the time since the Unix epoch. Earlier times become the epoch.
///
/// As in Docker, the value is a Unix timestamp, a duration before `now`, or an RFC 3339 time that may end after the
/// day, hour or minute. A time without a zone is `local_offset_s` seconds ahead of UTC.
pub fn parse_time(text: &str, now: Duration, local_offset_s: i32) -> Option<Duration> {
    let time = unix_time(text).or_else(|| relative_time(text, now)).or_else(|| calendar_time(text, local_offset_s))?;
    (time.as_millis() <= u128::from(MS_MAX)).then_some(time)
}

/// Parses a number of seconds with an optional fraction. Go clients send a negative number for "not set".
fn unix_time(text: &str) -> Option<Duration> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    if !fraction.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let nanos = format!("{fraction:0<9.9}").parse().ok()?;
    let seconds: i64 = whole.parse().ok()?;
    Some(u64::try_from(seconds).map_or_default(|seconds| Duration::new(seconds, nanos)))
}

fn relative_time(text: &str, now: Duration) -> Option<Duration> {
    match text.strip_prefix('-') {
        Some(ahead) => now.checked_add(parse_duration(ahead).ok()?),
        None => Some(now.saturating_sub(parse_duration(text.trim_prefix('+')).ok()?)),
    }
}

fn calendar_time(text: &str, local_offset_s: i32) -> Option<Duration> {
    let (date, rest) = text.split_at_checked("2006-01-02".len())?;
    let (clock, zone) = rest.split_at(rest.find(['Z', 'z', '+', '-']).unwrap_or(rest.len()));
    let clock = if clock.is_empty() { "00" } else { clock.strip_prefix(['T', 't', ' '])? };

    let mut fields = clock.splitn(3, ':');
    let hour: u8 = fields.next()?.parse().ok()?;
    let minute = fields.next().unwrap_or("00");
    let second = fields.next().unwrap_or("00");
    let (zone, offset_s) = if zone.is_empty() { ("Z", local_offset_s) } else { (zone, 0) };

    let time = rfc3339_since_epoch(&format!("{date}T{hour:02}:{minute}:{second}{zone}"))?;
    Some(Duration::try_from(time - SignedDuration::from_secs(offset_s.into())).unwrap_or(Duration::ZERO))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn formats_and_parses_known_times() {
        for (ms, text) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (951_782_400_000, "2000-02-29T00:00:00.000Z"),
            (1_709_251_199_999, "2024-02-29T23:59:59.999Z"),
            (MS_MAX, "9999-12-31T23:59:59.999Z"),
        ] {
            assert_eq!(rfc3339(ms), text);
            assert_eq!(parse_rfc3339(text), Some(ms));
        }
        assert_eq!(parse_rfc3339("2024-01-01T02:00:00.123456789+02:00"), parse_rfc3339("2024-01-01T00:00:00.123Z"));
        assert_eq!(parse_rfc3339("2023-12-31T22:30:00-01:30"), parse_rfc3339("2024-01-01T00:00:00Z"));
        assert_eq!(rfc3339(u64::MAX), rfc3339(MS_MAX));

        for text in ["2024-01-01", "2024-01-01T00:00:00", "1969-12-31T23:59:59.9999Z", "0001-01-01T00:00:00Z"] {
            assert_eq!(parse_rfc3339(text), None, "{text}");
        }
    }

    #[test]
    fn accepts_the_time_formats_of_docker() {
        let now = Duration::from_secs(200_000);
        for (text, seconds, nanos) in [
            ("0", 0, 0),
            ("17.000000001", 17, 1),
            ("1m30s", 199_910, 0),
            ("-10s", 200_010, 0),
            ("1d", 113_600, 0),
            ("30d", 0, 0),
            ("1970-01-02", 82_800, 0),
            ("1970-01-02Z", 86_400, 0),
            ("1970-01-02-02:00", 93_600, 0),
            ("1970-01-02T01", 86_400, 0),
            ("1970-01-02T01Z", 90_000, 0),
            ("1970-01-02 1:01", 86_460, 0),
            ("1970-01-02T02:01+02:00", 86_460, 0),
            ("1970-01-02T01:00:05.000000007", 86_405, 7),
            ("1970-01-02t01:00:05,5z", 90_005, 500_000_000),
            ("0001-01-01T00:00:00Z", 0, 0),
            ("9999-12-31Z", 253_402_214_400, 0),
        ] {
            assert_eq!(parse_time(text, now, 3_600), Some(Duration::new(seconds, nanos)), "{text}");
        }

        for text in ["", "-", "yesterday", "1970-02-30", "1970-01-02T", "1970-01-02T24", "99999999999999"] {
            assert_eq!(parse_time(text, now, 0), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn times_survive_a_round_trip(ms in 0..=MS_MAX) {
            prop_assert_eq!(parse_rfc3339(&rfc3339(ms)), Some(ms));
        }

        #[test]
    fn arbitrary_input_does_not_panic(text in "[0-9TZ:+.é-]{0,40}") {
            let _ = parse_rfc3339(&text);
            let _ = parse_time(&text, Duration::ZERO, 0);
        }
    }
}
