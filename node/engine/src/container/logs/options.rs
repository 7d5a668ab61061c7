//! Parses and validates a container's log driver and its options.

use std::collections::BTreeMap;

use regex::Regex;
use shoal_cluster::intent::model::service::container::{ContainerOptions, Log};
use shoal_cluster::intent::model::service::runtime::LogDriver;
use shoal_containers::{LogLimits, LogStorage};

use super::syslog::Syslog;
use crate::container::config::LogConfig;
use crate::container::non_empty;

pub const JSON_FILE: &str = "json-file";
/// The supported drivers.
pub const DRIVERS: [&str; 5] = ["journald", JSON_FILE, "local", "none", "syslog"];

/// Docker's limits for the `local` driver, and for its copy of the lines that other drivers send.
const LOCAL_LIMITS: LogLimits = LogLimits { file_bytes_max: 20 * 1024 * 1024, files_max: 5 };

/// Maximum length of a regular expression. Parsing can take kilobytes for each byte.
const PATTERN_BYTES_MAX: usize = 4_096;

/// The parsed log settings of a task.
#[derive(Debug, Default)]
pub struct LogOptions {
    pub limits: LogLimits,
    pub storage: LogStorage,
    /// Whether the API refuses to read the log.
    pub is_unreadable: bool,
    /// The template of the tag.
    pub(super) tag: Option<String>,
    pub(super) labels: Selection,
    pub(super) env: Selection,
    pub(super) server: Option<Server>,
}

#[derive(Clone, Debug)]
pub(super) enum Server {
    Journald,
    Syslog(Syslog),
}

/// The names of the labels or variables that become attributes of each line.
#[derive(Debug, Default)]
pub(super) struct Selection {
    names: Vec<String>,
    pattern: Option<Regex>,
}

/// The options that have not been read yet.
pub(super) struct Unread(BTreeMap<String, String>);

impl LogOptions {
    /// Parses a driver and its options as Docker's API has them.
    pub fn of_config(config: &LogConfig) -> Result<Self, String> {
        let name = non_empty(&config.driver).unwrap_or(JSON_FILE);
        let mut options = config.options.clone();
        let log = Some(take_limits(name, &mut options)?);
        let log_driver = Some(LogDriver { name: name.to_owned(), options });
        Self::parse(&ContainerOptions { log, log_driver, ..ContainerOptions::default() })
    }

    pub fn parse(container: &ContainerOptions) -> Result<Self, String> {
        let driver = container.log_driver.as_ref();
        let name = driver.map_or(JSON_FILE, |driver| &driver.name);
        if name == "none" {
            // Docker ignores the options of this driver.
            return Ok(Self { storage: LogStorage::Discarded, is_unreadable: true, ..Self::default() });
        }

        let mut unread = Unread(driver.map_or_default(|driver| driver.options.clone()));
        let server = match name {
            JSON_FILE | "local" => None,
            "journald" => Some(Server::Journald),
            "syslog" => Some(Server::Syslog(Syslog::parse(&mut unread)?)),
            _ => return Err(format!("unknown log driver {name:?}: use one of {}", DRIVERS.join(", "))),
        };

        // The `cache-` options apply only to drivers with a server, but Docker accepts them with every driver.
        let cache = LogLimits {
            file_bytes_max: unread.size("cache-max-size")?.unwrap_or(LOCAL_LIMITS.file_bytes_max),
            files_max: unread
                .parsed("cache-max-file", "a number", |text| text.parse().ok())?
                .unwrap_or(LOCAL_LIMITS.files_max),
        };
        let is_cache_compressed = unread.boolean("cache-compress")?.unwrap_or(true);
        let is_cache_disabled = unread.boolean("cache-disabled")?.unwrap_or(false);
        let (limits, is_compressed) = match server {
            Some(_) => (cache, is_cache_compressed),
            None => (file_limits(name, container), unread.boolean("compress")?.unwrap_or(name != JSON_FILE)),
        };

        unread.check_mode()?;
        let options = Self {
            limits,
            storage: if is_compressed { LogStorage::Compressed } else { LogStorage::Plain },
            is_unreadable: is_cache_disabled && server.is_some(),
            tag: unread.text("tag"),
            labels: unread.selection("labels")?,
            env: unread.selection("env")?,
            server,
        };

        match unread.0.keys().next() {
            None => Ok(options),
            Some(option) => Err(format!("unknown log opt {option:?} for the {name} log driver: remove the option")),
        }
    }

    /// Returns `true` if lines can have attributes.
    pub fn has_attributes(&self) -> bool {
        self.tag.is_some() || !self.labels.is_empty() || !self.env.is_empty()
    }
}

/// Removes the rotation limits from the options of a driver that writes files, and returns them.
pub fn take_limits(driver: &str, options: &mut BTreeMap<String, String>) -> Result<Log, String> {
    if !matches!(driver, JSON_FILE | "local") {
        return Ok(Log::default());
    }

    let size = |text: String| parse_size(&text).ok_or("max-size: expected a size like 10m");
    let count = |text: String| text.parse().map_err(|_| "max-file: expected a number");
    Ok(Log {
        file_bytes_max: options.remove("max-size").map(size).transpose()?,
        files_max: options.remove("max-file").map(count).transpose()?,
    })
}

fn file_limits(driver: &str, container: &ContainerOptions) -> LogLimits {
    let default = if driver == JSON_FILE { LogLimits::default() } else { LOCAL_LIMITS };
    let given = container.log.unwrap_or_default();
    LogLimits {
        file_bytes_max: given.file_bytes_max.unwrap_or(default.file_bytes_max),
        files_max: given.files_max.unwrap_or(default.files_max),
    }
}

impl Selection {
    pub(super) fn contains(&self, name: &str) -> bool {
        self.names.iter().any(|listed| listed == name)
            || self.pattern.as_ref().is_some_and(|pattern| pattern.is_match(name))
    }

    fn is_empty(&self) -> bool {
        self.names.is_empty() && self.pattern.is_none()
    }
}

impl Unread {
    /// Takes an option. An empty value is the same as a missing option.
    pub(super) fn text(&mut self, option: &str) -> Option<String> {
        self.0.remove(option).filter(|value| !value.is_empty())
    }

    pub(super) fn parsed<T>(
        &mut self,
        option: &str,
        expected: &str,
        parse: impl FnOnce(&str) -> Option<T>,
    ) -> Result<Option<T>, String> {
        let parse =
            |text: String| parse(&text).ok_or_else(|| format!("invalid log option {option}: expected {expected}"));
        self.text(option).map(parse).transpose()
    }

    /// Takes a boolean in any spelling that Go accepts.
    pub(super) fn boolean(&mut self, option: &str) -> Result<Option<bool>, String> {
        self.parsed(option, "true or false", |text| match text {
            "1" | "t" | "T" | "true" | "True" | "TRUE" => Some(true),
            "0" | "f" | "F" | "false" | "False" | "FALSE" => Some(false),
            _ => None,
        })
    }

    fn size(&mut self, option: &str) -> Result<Option<u64>, String> {
        self.parsed(option, "a size like 10m", parse_size)
    }

    fn selection(&mut self, option: &str) -> Result<Selection, String> {
        let names = self.text(option).map(|list| list.split(',').map(str::to_owned).collect());
        let expected = format!("a regular expression of at most {PATTERN_BYTES_MAX} bytes");
        let pattern = self.parsed(&format!("{option}-regex"), &expected, parse_pattern)?;
        Ok(Selection { names: names.unwrap_or_default(), pattern })
    }

    /// Validates `mode` and `max-buffer-size`. The log files are the only buffer, so neither has an effect.
    fn check_mode(&mut self) -> Result<(), String> {
        let is_non_blocking = self.parsed("mode", "blocking or non-blocking", |mode| match mode {
            "blocking" => Some(false),
            "non-blocking" => Some(true),
            _ => None,
        })?;

        if self.size("max-buffer-size")?.is_some() && is_non_blocking != Some(true) {
            return Err("the log option max-buffer-size needs mode=non-blocking".to_owned());
        }
        Ok(())
    }
}

fn parse_pattern(text: &str) -> Option<Regex> {
    if text.len() > PATTERN_BYTES_MAX { None } else { Regex::new(text).ok() }
}

/// Parses a log size such as `10m` or `1.5 GB`. As in Docker, the units are powers of 1,000, even in `MiB`.
pub(crate) fn parse_size(text: &str) -> Option<u64> {
    let lower = text.to_ascii_lowercase();
    let number = lower.trim_end_matches(|letter: char| letter.is_ascii_alphabetic());
    let unit: u64 = match lower[number.len()..].trim_end_matches('b').trim_end_matches('i') {
        "" => 1,
        "k" => 1_000,
        "m" => 1_000_000,
        "g" => 1_000_000_000,
        _ => return None,
    };

    let number = number.trim_end_matches(' ');
    let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
    let scale = 10_u64.checked_pow(fraction.len().try_into().ok()?)?;
    let fraction = fraction.parse::<u64>().ok()?.checked_mul(unit)? / scale;
    whole.parse::<u64>().ok()?.checked_mul(unit)?.checked_add(fraction)
}

#[cfg(test)]
pub(super) mod tests {
    use shoal_cluster::intent::model::service::runtime::LogDriver;

    use super::*;

    /// Parses a driver with space-separated options.
    pub(in super::super) fn parsed(name: &str, options: &str) -> Result<LogOptions, String> {
        let pairs = options.split_whitespace().filter_map(|option| option.split_once('='));
        let options = pairs.map(|(option, value)| (option.to_owned(), value.to_owned())).collect();
        let log_driver = Some(LogDriver { name: name.to_owned(), options });
        LogOptions::parse(&ContainerOptions { log_driver, ..ContainerOptions::default() })
    }

    #[test]
    fn drivers_have_dockers_defaults() {
        let stored = |name, options| {
            let parsed = parsed(name, options).unwrap();
            (parsed.storage, parsed.limits.files_max, parsed.is_unreadable)
        };

        assert_eq!(stored("json-file", "mode=non-blocking max-buffer-size=4m"), (LogStorage::Plain, 2, false));
        assert_eq!(stored("json-file", "compress=true cache-disabled=true"), (LogStorage::Compressed, 2, false));
        assert_eq!(stored("local", ""), (LogStorage::Compressed, 5, false));
        assert_eq!(stored("syslog", "cache-max-file=3 cache-compress=0"), (LogStorage::Plain, 3, false));
        assert_eq!(stored("journald", "cache-disabled=true"), (LogStorage::Compressed, 5, true));
        assert_eq!(stored("none", "any=thing"), (LogStorage::Discarded, 2, true));
    }

    #[test]
    fn errors_name_the_option() {
        for (name, option) in [
            ("json-file", "syslog-address=udp://a"),
            ("json-file", "compress=yes"),
            ("json-file", "max-buffer-size=1m"),
            ("local", "mode=fast"),
            ("journald", "compress=true"),
            ("journald", "labels-regex=("),
            ("syslog", "syslog-address=a:514"),
            ("syslog", "syslog-address=tcp://a:b"),
            ("syslog", "syslog-facility=24"),
            ("syslog", "syslog-format=json"),
            ("syslog", "syslog-tls-cert=/a"),
        ] {
            let error = parsed(name, option).unwrap_err();
            assert!(error.contains(option.split('=').next().unwrap()), "{option}: {error}");
        }
    }

    #[test]
    fn long_patterns_are_rejected() {
        let option = format!("labels-regex={}", "a".repeat(PATTERN_BYTES_MAX));
        assert!(parsed("journald", &option).is_ok());
        assert!(parsed("journald", &format!("{option}a")).is_err());
    }

    #[test]
    fn sizes_are_decimal() {
        assert_eq!(["7", "2k", "1.5 MB", "10MiB"].map(parse_size), [7, 2_000, 1_500_000, 10_000_000].map(Some));
        assert_eq!(["", "m", "-1", "1x", "1.", "99999999999g"].map(parse_size), [None; 6]);
    }
}
