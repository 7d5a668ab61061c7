//! Formats and parses durations, sizes, CPU counts and file modes in Docker's notation.

use std::time::Duration;

/// Formats an approximate duration as Docker does, such as `About an hour`.
pub fn duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    let hours = (seconds + 1_800) / 3_600;
    match (seconds, hours) {
        (0, _) => "Less than a second".to_owned(),
        (1, _) => "1 second".to_owned(),
        (..60, _) => format!("{seconds} seconds"),
        (..120, _) => "About a minute".to_owned(),
        (..3_600, _) => format!("{} minutes", seconds / 60),
        (_, 1) => "About an hour".to_owned(),
        (_, ..48) => format!("{hours} hours"),
        (_, ..336) => format!("{} days", hours / 24),
        (_, ..1_440) => format!("{} weeks", hours / 24 / 7),
        (_, ..17_520) => format!("{} months", hours / 24 / 30),
        (_, _) => format!("{} years", seconds / 3_600 / 24 / 365),
    }
}

/// Formats a progress bar that is `chars` characters wide, followed by byte counts: `[===>  ] 1.2MB/3MB`.
pub fn progress_bar(done_bytes: u64, total_bytes: u64, chars: u64) -> String {
    let full = done_bytes.min(total_bytes).saturating_mul(chars) / total_bytes.max(1);
    let filled = "=".repeat(full as usize);
    let empty = " ".repeat((chars - full) as usize);
    format!("[{filled}>{empty}] {}/{}", size(done_bytes), size(total_bytes))
}

/// Formats a byte count with three significant digits and a decimal unit, such as `12.3MB`.
pub fn size(bytes: u64) -> String {
    const UNITS: [&str; 6] = ["kB", "MB", "GB", "TB", "PB", "EB"];
    if bytes < 1_000 {
        return format!("{bytes}B");
    }

    let mut thousandths = bytes;
    let mut unit = 0;
    while thousandths >= 999_500 && unit + 1 < UNITS.len() {
        thousandths = (thousandths + 500) / 1_000;
        unit += 1;
    }

    let whole = thousandths / 1_000;
    let rest = thousandths % 1_000;
    let number = match whole {
        0..10 => format!("{whole}.{:02}", (rest + 5).min(999) / 10),
        10..100 => format!("{whole}.{}", (rest + 50).min(999) / 100),
        _ => format!("{}", whole + u64::from(rest >= 500)),
    };

    let number = if number.contains('.') { number.trim_end_matches('0').trim_end_matches('.') } else { &number };
    format!("{number}{}", UNITS[unit])
}

/// Formats an amount of memory as Docker does, with four significant digits and a binary unit, such as `32MiB`.
pub fn memory_size(bytes: u64) -> String {
    const UNITS: [&str; 7] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    let unit = bytes.max(1).ilog2() / 10;
    let shift = 10 * unit;

    let decimals = 3 - (bytes >> shift).max(1).ilog10();
    let scale = 10_u128.pow(decimals);
    let rounded = (u128::from(bytes) * scale + (1_u128 << shift) / 2) >> shift;

    let number = format!("{}.{:0width$}", rounded / scale, rounded % scale, width = decimals as usize);
    format!("{}{}", number.trim_end_matches('0').trim_end_matches('.'), UNITS[unit as usize])
}

/// Parses a duration in Go's syntax, which Docker's options use: `1.5s`, `500ms`, `1m30s`, `0`. `1d` is 24 hours.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    if text == "0" {
        return Ok(Duration::ZERO);
    }

    let wrong = || format!("{text:?} is not a duration, expected a value like 500ms, 10s or 1m30s");
    let mut rest = text;
    let mut total = Duration::ZERO;

    while !rest.is_empty() {
        let unit_at = rest.find(|character: char| !character.is_ascii_digit() && character != '.').ok_or_else(wrong)?;
        let (number, tail) = rest.split_at(unit_at);
        let unit_end = tail.find(|character: char| character.is_ascii_digit()).unwrap_or(tail.len());
        let (unit, tail) = tail.split_at(unit_end);

        let unit_ns = match unit {
            "ns" => 1,
            "us" | "µs" | "μs" => 1_000,
            "ms" => 1_000_000,
            "s" => 1_000_000_000,
            "m" => 60_000_000_000,
            "h" => 3_600_000_000_000,
            "d" => 86_400_000_000_000,
            _ => return Err(wrong()),
        };

        let ns = scaled(number, unit_ns).ok_or_else(wrong)?;
        total = total.checked_add(Duration::from_nanos(ns)).ok_or_else(wrong)?;
        rest = tail;
    }

    let within = !text.is_empty() && i64::try_from(total.as_nanos()).is_ok();
    if within { Ok(total) } else { Err(wrong()) }
}

/// Parses an amount of memory in bytes, or with one of the binary units b, k, m, g and t. As in Docker, zero means no
/// limit or reservation.
pub fn parse_memory(text: &str) -> Result<i64, String> {
    let lower = text.to_ascii_lowercase();
    let digits = lower.trim_end_matches(|character: char| character.is_ascii_alphabetic());
    let unit = match lower[digits.len()..].trim_end_matches('b').trim_end_matches('i') {
        "" => 1,
        "k" => 1 << 10,
        "m" => 1 << 20,
        "g" => 1 << 30,
        "t" => 1 << 40,
        _ => 0,
    };

    // Docker allows one space before the unit.
    let digits = digits.trim_suffix(' ');
    let bytes = scaled(digits, unit).filter(|_| unit > 0).and_then(|bytes| i64::try_from(bytes).ok());
    bytes.ok_or_else(|| format!("{text:?} is not an amount of memory, expected a value like 512m or 2g"))
}

/// Parses a number of CPUs, such as `0.5`, into billionths of a CPU. Zero means no limit or reservation.
pub fn parse_cpus(text: &str) -> Result<i64, String> {
    let nano = scaled(text, 1_000_000_000).and_then(|nano| i64::try_from(nano).ok());
    nano.ok_or_else(|| format!("{text:?} is not a number of CPUs, expected a value like 0.5 or 2"))
}

/// Parses a file mode. The mode is octal if it starts with a zero, and decimal otherwise.
pub fn parse_mode(text: &str) -> Result<u32, String> {
    let mode = match text.strip_prefix('0').filter(|digits| !digits.is_empty()) {
        Some(octal) => u32::from_str_radix(octal.trim_start_matches('o'), 8).ok(),
        None => text.parse().ok(),
    };
    mode.filter(|mode| *mode <= 0o7777)
        .ok_or_else(|| format!("{text:?} is not a file mode, expected a value like 0444"))
}

/// Multiplies a decimal number by `unit` without using floating point. Returns `None` if the text is not a number or
/// the product overflows.
fn scaled(text: &str, unit: u64) -> Option<u64> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let digits = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
    if (whole.is_empty() && fraction.is_empty()) || !digits(whole) || !digits(fraction) || fraction.len() > 9 {
        return None;
    }

    let whole: u64 = if whole.is_empty() { 0 } else { whole.parse().ok()? };
    let fraction = format!("{fraction:0<9}").parse::<u128>().ok()?;
    let below = u64::try_from(fraction * u128::from(unit) / 1_000_000_000).ok()?;
    whole.checked_mul(unit)?.checked_add(below)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The cases match the tests of `docker/go-units`.
    #[test]
    fn formats_durations_like_docker() {
        const HOUR: u64 = 3_600;
        const DAY: u64 = 24 * HOUR;
        for (seconds, words) in [
            (0, "Less than a second"),
            (1, "1 second"),
            (45, "45 seconds"),
            (60, "About a minute"),
            (119, "About a minute"),
            (180, "3 minutes"),
            (HOUR, "About an hour"),
            (3 * HOUR, "3 hours"),
            (47 * HOUR, "47 hours"),
            (2 * DAY, "2 days"),
            (13 * DAY, "13 days"),
            (14 * DAY, "2 weeks"),
            (60 * DAY, "2 months"),
            (729 * DAY, "24 months"),
            (730 * DAY, "2 years"),
        ] {
            assert_eq!(duration(Duration::from_secs(seconds)), words, "{seconds}");
        }
    }

    #[test]
    fn sizes_have_three_digits() {
        for (bytes, text) in [
            (0, "0B"),
            (999, "999B"),
            (1_000, "1kB"),
            (1_234, "1.23kB"),
            (12_345_678, "12.3MB"),
            (187_654_321, "188MB"),
            (999_999, "1MB"),
            (4_200_000_000, "4.2GB"),
        ] {
            assert_eq!(size(bytes), text, "{bytes}");
        }
    }

    #[test]
    fn memory_has_binary_units() {
        for (bytes, text) in [
            (0, "0B"),
            (1_000, "1000B"),
            (1_536, "1.5KiB"),
            (4_000_000, "3.815MiB"),
            (32 << 20, "32MiB"),
            (100 << 20, "100MiB"),
            (u64::MAX, "16EiB"),
        ] {
            assert_eq!(memory_size(bytes), text, "{bytes}");
        }
    }

    #[test]
    fn parses_amounts_like_docker() {
        for (text, ms) in [("500ms", 500), ("10s", 10_000), ("1m30s", 90_000), ("1.5s", 1_500), ("0s", 0), ("0", 0)] {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(ms)), "{text}");
        }

        for text in ["", "10", "s", "1x", "-1s", "1.2.3s", "99999999999h"] {
            assert!(parse_duration(text).is_err(), "{text}");
        }

        for (text, bytes) in [("512m", 512 << 20), ("2G", 2 << 30), ("1024", 1024), ("1.5k", 1536), ("64MiB", 64 << 20)]
        {
            assert_eq!(parse_memory(text), Ok(bytes), "{text}");
        }

        for text in ["", "m", "-1m", "1q", "0q", "99999999999t"] {
            assert!(parse_memory(text).is_err(), "{text}");
        }
        assert_eq!(parse_cpus("0.5"), Ok(500_000_000));
        assert!(parse_cpus("-1").is_err() && parse_cpus("two").is_err());
        assert_eq!((parse_memory("0"), parse_cpus("0")), (Ok(0), Ok(0)), "no limit");
    }

    #[test]
    fn leading_zero_makes_a_mode_octal() {
        for (text, mode) in [("0440", 0o440), ("288", 0o440), ("0o440", 0o440), ("0", 0), ("01777", 0o1777)] {
            assert_eq!(parse_mode(text), Ok(mode), "{text}");
        }
        for text in ["", "-1", "0888", "u+r", "010000"] {
            assert!(parse_mode(text).is_err(), "{text}");
        }
    }
}
