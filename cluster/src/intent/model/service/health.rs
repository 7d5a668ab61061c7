//! Health check settings: Docker's command checks, plus shoal's own HTTP and TCP checks.
//!
//! The task's node runs the checks. The rest of the cluster only sees that a task with a health check is not reported
//! as running until it is healthy.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::SpecError;
use crate::intent::model::encrypted_values::is_ciphertext;

/// The health check of a task. A field that is `None` takes its value from the image, or else the default.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthCheck {
    pub test: HealthTest,
    /// The time between two checks. The default is 30 s, as in Docker.
    pub interval_ms: Option<u64>,
    /// The time limit for one check. The default is 30 s.
    pub timeout_ms: Option<u64>,
    /// The time after the start during which failures are ignored. The default is 0.
    pub start_period_ms: Option<u64>,
    /// The time between two checks during the start period. The default is 5 s.
    pub start_interval_ms: Option<u64>,
    /// The number of consecutive failures that make a task unhealthy. The default is 3.
    pub retries: Option<u32>,
}

/// The test that a health check runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HealthTest {
    /// Uses the image's test.
    Image,
    /// Disables the health check, even if the image has one.
    None,
    /// Runs a command in the container. Exit code 0 means healthy.
    Command(Vec<String>),
    /// Runs a command line in the container's shell.
    Shell(String),
    /// Sends a GET request to the task's address. A status from 200 to 399 means healthy.
    Http {
        port: u16,
        /// Starts with a slash.
        path: String,
    },
    /// Opens a TCP connection to the task's address. An accepted connection means healthy.
    Tcp { port: u16 },
}

impl HealthCheck {
    /// Creates a health check with this test and default settings.
    pub fn new(test: HealthTest) -> Self {
        Self {
            test,
            interval_ms: None,
            timeout_ms: None,
            start_period_ms: None,
            start_interval_ms: None,
            retries: None,
        }
    }

    pub(super) fn check(&self) -> Result<(), SpecError> {
        let invalid = |reason: String| Err(SpecError::Option { what: "health check", reason });
        let times = [self.interval_ms, self.timeout_ms, self.start_interval_ms];
        if times.contains(&Some(0)) || self.retries == Some(0) {
            return invalid("the intervals, the timeout and the number of retries must not be 0".to_string());
        }

        match &self.test {
            HealthTest::Command(command) if matches!(&command[..], [text] if is_ciphertext(text)) => Ok(()),
            HealthTest::Shell(line) if is_ciphertext(line) => Ok(()),
            HealthTest::Command(command) if command.first().is_none_or(String::is_empty) => {
                invalid("the command is empty".to_string())
            }
            HealthTest::Command(command) if command.iter().any(|text| text.contains('\0')) => {
                invalid("the command contains a zero byte".to_string())
            }
            HealthTest::Shell(line) if line.is_empty() || line.contains('\0') => {
                invalid("the command is empty or contains a zero byte".to_string())
            }
            HealthTest::Http { port: 0, .. } | HealthTest::Tcp { port: 0 } => {
                invalid("the port must not be 0".to_string())
            }
            HealthTest::Http { path, .. } if !is_path(path) => {
                invalid(format!("the path {path:?} must start with a slash and contain no spaces or \"#\""))
            }
            HealthTest::Image
            | HealthTest::None
            | HealthTest::Command(_)
            | HealthTest::Shell(_)
            | HealthTest::Http { .. }
            | HealthTest::Tcp { .. } => Ok(()),
        }
    }

    /// Returns an upper bound on the size of the health check's text, in bytes.
    pub(super) fn weight(&self) -> usize {
        let text = match &self.test {
            HealthTest::Command(command) => command.iter().map(|text| text.len() + 8).sum(),
            HealthTest::Shell(text) | HealthTest::Http { path: text, .. } => text.len(),
            HealthTest::Image | HealthTest::None | HealthTest::Tcp { .. } => 0,
        };
        text + 64
    }
}

/// Returns `true` if the text can be used as the path in an HTTP request line.
fn is_path(text: &str) -> bool {
    text.starts_with('/') && text.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'#')
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;

    #[test]
    fn invalid_health_checks_are_rejected() {
        let check = |test| HealthCheck::new(test).check();
        let http = |path: &str| check(HealthTest::Http { port: 80, path: path.to_string() });
        assert!(http("/").is_ok() && http("/healthz?full=1").is_ok());
        for path in ["", "healthz", "/a b", "/a\r\nHost: x", "/ä", "/a#b"] {
            assert!(http(path).is_err(), "{path:?}");
        }

        assert!(check(HealthTest::Tcp { port: 0 }).is_err());
        assert!(check(HealthTest::Command(vec![])).is_err());
        assert!(check(HealthTest::Shell(String::new())).is_err());
        let never = HealthCheck { interval_ms: Some(0), ..HealthCheck::new(HealthTest::Image) };
        assert!(never.check().is_err());
    }
}
