//! Reads the wall clock, and converts between Unix time in milliseconds and RFC 3339.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// The end of the year 9999, which is the latest time that RFC 3339 can represent.
const MS_MAX: u64 = 253_402_300_799_999;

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
    let at = OffsetDateTime::UNIX_EPOCH + Duration::from_millis(ms.min(MS_MAX));
    let (year, month, day) = at.to_calendar_date();
    let (hour, minute, second, milli) = at.to_hms_milli();
    format!("{year:04}-{:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{milli:03}Z", u8::from(month))
}

/// Parses an RFC 3339 time, truncated to milliseconds. Returns `None` if it is malformed or before 1970.
pub fn parse_rfc3339(text: &str) -> Option<u64> {
    let nanos = OffsetDateTime::parse(text, &Rfc3339).ok()?.unix_timestamp_nanos();
    u64::try_from(nanos.div_euclid(1_000_000)).ok()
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
    }

    proptest! {
        #[test]
        fn times_survive_a_round_trip(ms in 0..=MS_MAX) {
            prop_assert_eq!(parse_rfc3339(&rfc3339(ms)), Some(ms));
        }

        #[test]
    fn arbitrary_input_does_not_panic(text in "[0-9TZ:+.é-]{0,40}") {
            let _ = parse_rfc3339(&text);
        }
    }
}
