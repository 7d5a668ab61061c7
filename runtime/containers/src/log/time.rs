//! Formats log timestamps as RFC 3339 in UTC. They always have nine fractional digits, so they sort as text.

use std::time::{SystemTime, UNIX_EPOCH};

use jiff::civil::DateTime;

/// The Unix epoch in UTC.
const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);

/// Formats a time as `2024-02-29T12:34:56.000000789Z`. Times are clamped to the years 1970 to 9999.
pub fn rfc3339(time: SystemTime) -> String {
    format!("{:.9}Z", EPOCH.saturating_add(time.duration_since(UNIX_EPOCH).unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn timestamps_match_docker_format() {
        let at = |seconds, nanos| rfc3339(UNIX_EPOCH + Duration::new(seconds, nanos));
        assert_eq!(at(0, 0), "1970-01-01T00:00:00.000000000Z");
        assert_eq!(at(1_709_210_096, 789), "2024-02-29T12:34:56.000000789Z");
        assert_eq!(at(1 << 60, 0), "9999-12-31T23:59:59.999999999Z");
        assert_eq!(at(4_102_444_799, 0), "2099-12-31T23:59:59.000000000Z");
    }
}
