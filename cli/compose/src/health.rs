//! Reads the `healthcheck` key of a service.

use bollard::models::HealthConfig;

use super::tree::{ComposeError, Located};

pub(super) fn read(at: &Located<'_>) -> Result<HealthConfig, ComposeError> {
    let mut health = HealthConfig::default();
    let mut disabled = false;
    for (key, at) in at.entries()? {
        match key {
            "test" if at.is_list() => health.test = Some(at.texts()?),
            "test" => health.test = Some(vec!["CMD-SHELL".to_owned(), at.text()?]),
            "interval" => health.interval = Some(at.nanoseconds()?),
            "timeout" => health.timeout = Some(at.nanoseconds()?),
            "retries" => health.retries = Some(at.count()?),
            "start_period" => health.start_period = Some(at.nanoseconds()?),
            "start_interval" => health.start_interval = Some(at.nanoseconds()?),
            "disable" => disabled = at.boolean()?,
            _ => return Err(at.unknown()),
        }
    }

    // A node fills in the default path. Do the same, so that an unchanged file does not cause an update.
    if let Some([kind, _]) = health.test.as_deref()
        && kind == "HTTP"
    {
        health.test.get_or_insert_default().push("/".to_owned());
    }

    if disabled {
        return Ok(HealthConfig { test: Some(vec!["NONE".to_owned()]), ..HealthConfig::default() });
    }
    Ok(health)
}
