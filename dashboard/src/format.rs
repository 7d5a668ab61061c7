//! Formats numbers for people.

use std::time::Duration;

use shoal_api::units::duration;

const DAY_MS: u64 = 24 * 3_600_000;

/// Formats a size with a binary unit, such as `1.5 GiB`.
pub(crate) fn bytes(bytes: u64) -> String {
    const UNITS: [&str; 7] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    let unit = (bytes.checked_ilog2().unwrap_or(0) / 10) as usize;
    let value = bytes as f64 / (1_u64 << (10 * unit)) as f64;
    format!("{} {}", number(value, if value < 10.0 { 1 } else { 0 }), UNITS[unit])
}

/// Formats billionths of a CPU as a number of CPUs, such as `0.25`.
pub(crate) fn cpus(nano_cpus: u64) -> String {
    number(nano_cpus as f64 / 1e9, 2)
}

/// Formats a fraction, such as `2.5%` or `40%`.
pub(crate) fn percent(fraction: f64) -> String {
    format!("{}%", number(fraction * 100.0, if fraction < 0.1 { 1 } else { 0 }))
}

/// Formats a rate, such as `0.25/s` or `120/s`.
pub(crate) fn rate(per_second: f64) -> String {
    format!("{}/s", number(per_second, if per_second < 10.0 { 2 } else { 0 }))
}

/// Formats milliseconds, such as `2.5 ms`, `1.5 s` or `10 min`.
pub(crate) fn milliseconds(ms: f64) -> String {
    match ms {
        0.0 => "0 s".to_owned(),
        ..10.0 => format!("{} ms", number(ms, 1)),
        ..1_000.0 => format!("{} ms", number(ms, 0)),
        _ if ms % 3_600_000.0 == 0.0 => format!("{} h", ms / 3_600_000.0),
        _ if ms % 60_000.0 == 0.0 => format!("{} min", ms / 60_000.0),
        _ => format!("{} s", number(ms / 1_000.0, 2)),
    }
}

/// Formats an approximate length of time, such as `12 minutes` or `89 days`.
pub(crate) fn span(ms: u64) -> String {
    // Docker's weeks and months are hard to compare: 59 days are "8 weeks", and 89 days are "2 months".
    match ms / DAY_MS {
        days @ 2..730 => format!("{days} days"),
        _ => duration(Duration::from_millis(ms)).to_lowercase(),
    }
}

/// Returns `part / whole`, or 0 if there is no whole.
pub(crate) fn fraction(part: u64, whole: u64) -> f64 {
    if whole == 0 { 0.0 } else { part as f64 / whole as f64 }
}

/// Formats a count with its noun, such as `1 task` or `2 tasks`.
pub(crate) fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

fn number(value: f64, decimals: usize) -> String {
    let text = format!("{value:.decimals$}");
    if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.').to_owned() } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_have_no_trailing_zeros() {
        assert_eq!(
            [0, 1_023, 1_536, 100 << 20, u64::MAX].map(bytes),
            ["0 B", "1023 B", "1.5 KiB", "100 MiB", "16 EiB"]
        );
        assert_eq!([0, 250_000_000, 10_000_000_000].map(cpus), ["0", "0.25", "10"]);
        assert_eq!([0.0, 0.025, 1.0].map(percent), ["0%", "2.5%", "100%"]);
    }

    #[test]
    fn long_spans_are_counted_in_days() {
        assert_eq!(
            [1, 2, 59, 89, 3_650].map(|days| span(days * DAY_MS)),
            ["24 hours", "2 days", "59 days", "89 days", "10 years"]
        );
    }
}
