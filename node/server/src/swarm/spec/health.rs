//! Converts health checks between Docker's format and shoal's.
//!
//! Docker defines the tests `NONE`, `CMD` and `CMD-SHELL`. shoal adds `["HTTP", PORT, PATH]` and `["TCP", PORT]`.

use bollard::models::HealthConfig;
use shoal_cluster::intent::model::service::health::{HealthCheck, HealthTest};
use shoal_engine::container::config;

use super::accept::{milliseconds, texts};
use crate::http::error::abbreviate;
use crate::http::spec_error::AcceptError;

/// Converts a health check. Returns `None` if no field is set.
pub(crate) fn accept(config: HealthConfig) -> Result<Option<HealthCheck>, AcceptError> {
    let time = |field, ns: Option<i64>| {
        let ms = milliseconds(field, ns.unwrap_or_default())?;
        Ok::<_, AcceptError>((ms > 0).then_some(ms))
    };

    let retries = u32::try_from(config.retries.unwrap_or_default());
    let retries = retries.map_err(|_| AcceptError::Invalid {
        field: "Healthcheck.Retries",
        reason: "it is negative or too large".to_owned(),
    })?;

    let check = HealthCheck {
        test: test(texts("Healthcheck.Test", config.test)?)?,
        interval_ms: time("Healthcheck.Interval", config.interval)?,
        timeout_ms: time("Healthcheck.Timeout", config.timeout)?,
        start_period_ms: time("Healthcheck.StartPeriod", config.start_period)?,
        start_interval_ms: time("Healthcheck.StartInterval", config.start_interval)?,
        retries: (retries > 0).then_some(retries),
    };

    Ok((check != HealthCheck::new(HealthTest::Image)).then_some(check))
}

fn test(words: Vec<String>) -> Result<HealthTest, AcceptError> {
    let invalid = |reason: String| AcceptError::Invalid { field: "Healthcheck.Test", reason };
    let port = |text: &str| text.parse().map_err(|_| invalid(format!("{:?} is not a port", abbreviate(text))));
    let words: Vec<&str> = words.iter().map(String::as_str).collect();

    match &words[..] {
        [] => Ok(HealthTest::Image),
        ["NONE"] => Ok(HealthTest::None),
        ["CMD", command @ ..] => Ok(HealthTest::Command(command.iter().map(|&word| word.to_owned()).collect())),
        ["CMD-SHELL", line] => Ok(HealthTest::Shell((*line).to_owned())),
        // As in Docker, further words become the arguments of the shell.
        ["CMD-SHELL", _, _, ..] => {
            Ok(HealthTest::Command(["/bin/sh", "-c"].iter().chain(&words[1..]).map(|&word| word.to_owned()).collect()))
        }
        ["HTTP", number] => Ok(HealthTest::Http { port: port(number)?, path: "/".to_owned() }),
        ["HTTP", number, path] => Ok(HealthTest::Http { port: port(number)?, path: (*path).to_owned() }),
        ["TCP", number] => Ok(HealthTest::Tcp { port: port(number)? }),
        _ => Err(invalid(
            "expected [\"NONE\"], [\"CMD\", COMMAND…], [\"CMD-SHELL\", LINE], [\"HTTP\", PORT, PATH] or [\"TCP\", PORT]"
                .to_owned(),
        )),
    }
}

/// Converts a health check to Docker's format.
pub(crate) fn show(check: &HealthCheck) -> HealthConfig {
    let config::HealthConfig { test, interval, timeout, retries, start_period, start_interval } = check.into();
    HealthConfig { test, interval, timeout, retries, start_period, start_interval }
}
