//! Converts a container's `Healthcheck` to the check that runs.

use shoal_cluster::intent::model::service::health::{HealthCheck, HealthTest};

use super::{INTERVAL_MS, RETRIES, START_INTERVAL_MS};
use crate::container::config::{ContainerConfig, HealthConfig};
use crate::container::{SettingsError, positive, signed};

/// Docker's default shell for `CMD-SHELL` checks.
const SHELL: [&str; 2] = ["/bin/sh", "-c"];
const NS_PER_MS: u64 = 1_000_000;

impl ContainerConfig {
    /// Returns the check that runs a command in the container, if there is one.
    pub(crate) fn health_check(&self) -> Option<HealthCheck> {
        let health = self.healthcheck.as_ref()?;
        let (kind, words) = health.test.as_deref()?.split_first()?;
        let shell = match (kind.as_str(), &self.shell) {
            ("CMD", _) => Vec::new(),
            ("CMD-SHELL", Some(shell)) if !shell.is_empty() => shell.clone(),
            ("CMD-SHELL", _) => SHELL.map(str::to_owned).to_vec(),
            _ => return None,
        };

        (!words.is_empty()).then(|| health.with_test(HealthTest::Command([&shell, words].concat())))
    }
}

impl HealthConfig {
    /// Returns a check with this timing, completed with Docker's defaults.
    pub(crate) fn with_test(&self, test: HealthTest) -> HealthCheck {
        let interval_ms = milliseconds(self.interval).unwrap_or(INTERVAL_MS);
        let retries = self.retries.and_then(positive).map(|retries| retries.try_into().unwrap_or(u32::MAX));

        HealthCheck {
            test,
            interval_ms: Some(interval_ms),
            timeout_ms: Some(milliseconds(self.timeout).unwrap_or(INTERVAL_MS)),
            start_period_ms: Some(milliseconds(self.start_period).unwrap_or_default()),
            start_interval_ms: Some(milliseconds(self.start_interval).unwrap_or(START_INTERVAL_MS.min(interval_ms))),
            retries: Some(retries.unwrap_or(RETRIES)),
        }
    }

    /// Rejects a check that Docker rejects when it creates a container.
    pub(crate) fn validate(&self) -> Result<(), SettingsError> {
        let times = [self.interval, self.timeout, self.start_period, self.start_interval];
        let is_too_short = times.into_iter().flatten().any(|ns| ns != 0 && ns < signed(NS_PER_MS));
        let words: Vec<&str> = self.test.iter().flatten().map(String::as_str).collect();

        let reason = match words[..] {
            _ if self.retries.is_some_and(i64::is_negative) => "the number of retries cannot be negative",
            ["CMD", _, ..] | ["CMD-SHELL", ..] if is_too_short => "a duration cannot be less than 1ms",
            [] | ["NONE" | "CMD-SHELL", ..] | ["CMD", _, ..] => return Ok(()),
            _ => r#"expected ["NONE"], ["CMD", COMMAND…] or ["CMD-SHELL", LINE]"#,
        };
        Err(SettingsError::Invalid(format!("invalid health check: {reason}")))
    }
}

impl From<&HealthCheck> for HealthConfig {
    fn from(check: &HealthCheck) -> Self {
        let test = match check.test.clone() {
            HealthTest::Image => None,
            HealthTest::None => Some(vec!["NONE".to_owned()]),
            HealthTest::Command(command) => Some([vec!["CMD".to_owned()], command].concat()),
            HealthTest::Shell(line) => Some(vec!["CMD-SHELL".to_owned(), line]),
            HealthTest::Http { port, path } => Some(vec!["HTTP".to_owned(), port.to_string(), path]),
            HealthTest::Tcp { port } => Some(vec!["TCP".to_owned(), port.to_string()]),
        };

        Self {
            test,
            interval: check.interval_ms.map(nanoseconds),
            timeout: check.timeout_ms.map(nanoseconds),
            retries: check.retries.map(i64::from),
            start_period: check.start_period_ms.map(nanoseconds),
            start_interval: check.start_interval_ms.map(nanoseconds),
        }
    }
}

fn milliseconds(ns: Option<i64>) -> Option<u64> {
    Some(positive(ns?)?.div_ceil(NS_PER_MS))
}

fn nanoseconds(ms: u64) -> i64 {
    signed(ms.saturating_mul(NS_PER_MS))
}
