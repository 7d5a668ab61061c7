//! Formats log timestamps as RFC 3339 in UTC. They always have nine fractional digits, so they sort as text.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use time::OffsetDateTime;

/// The last second of the year 9999, since the Unix epoch.
const LATEST: Duration = Duration::from_secs(253_402_300_799);

/// Formats a time as `2024-02-29T12:34:56.000000789Z`. Times are clamped to the years 1970 to 9999.
pub fn rfc3339(time: SystemTime) -> String {
    let at = OffsetDateTime::from(time.clamp(UNIX_EPOCH, UNIX_EPOCH + LATEST));
    let (year, month, day) = at.to_calendar_date();
    let (hour, minute, second, nano) = at.to_hms_nano();
    format!("{year:04}-{:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{nano:09}Z", u8::from(month))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_match_docker_format() {
        let at = |seconds, nanos| rfc3339(UNIX_EPOCH + Duration::new(seconds, nanos));
        assert_eq!(at(0, 0), "1970-01-01T00:00:00.000000000Z");
        assert_eq!(at(1_709_210_096, 789), "2024-02-29T12:34:56.000000789Z");
        assert_eq!(at(1 << 60, 0), "9999-12-31T23:59:59.000000000Z");
        assert_eq!(at(4_102_444_799, 0), "2099-12-31T23:59:59.000000000Z");
    }
}
