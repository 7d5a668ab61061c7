//! Converts a service's log driver between Docker's format and shoal's.
//!
//! The rotation limits are stored as numbers. `json-file` without other options needs no newer format.

use std::collections::HashMap;

use bollard::models::{ServiceSpec, TaskSpecLogDriver};
use shoal_cluster::intent::model::service::container::{ContainerOptions, Log};
use shoal_cluster::intent::model::service::runtime::LogDriver;
use shoal_engine::container::logs::{DRIVERS, JSON_FILE, take_limits};

use super::accept::map;
use crate::http::error::abbreviate;
use crate::http::spec_error::AcceptError;

const FIELD: &str = "LogDriver.Options";

/// Splits a driver into the rotation limits and everything else. The executor validates the latter.
pub(super) fn accept(driver: Option<TaskSpecLogDriver>) -> Result<(Option<Log>, Option<LogDriver>), AcceptError> {
    let Some(driver) = driver else { return Ok((None, None)) };
    let name = driver.name.filter(|name| !name.is_empty()).unwrap_or_else(|| JSON_FILE.to_owned());
    if !DRIVERS.contains(&name.as_str()) {
        return Err(AcceptError::LogDriver(abbreviate(&name).to_string()));
    }

    let mut options = map(FIELD, driver.options)?;
    let limits = take_limits(&name, &mut options).map_err(|reason| AcceptError::Invalid { field: FIELD, reason })?;
    let is_plain = name == JSON_FILE && options.is_empty();
    Ok((Some(limits), (!is_plain).then_some(LogDriver { name, options })))
}

/// Converts a container's log settings to Docker's format, if it has any.
pub(crate) fn show(container: &ContainerOptions) -> Option<TaskSpecLogDriver> {
    let limits = container.log?;
    let driver = container.log_driver.as_ref();

    let mut options: HashMap<String, String> = driver.into_iter().flat_map(|driver| driver.options.clone()).collect();
    options.extend(limits.file_bytes_max.map(|bytes| ("max-size".to_owned(), bytes.to_string())));
    options.extend(limits.files_max.map(|files| ("max-file".to_owned(), files.to_string())));

    let name = driver.map_or(JSON_FILE, |driver| &driver.name);
    Some(TaskSpecLogDriver { name: Some(name.to_owned()), options: Some(options) })
}

/// Returns a warning if a log option has no effect.
pub(super) fn without_effect(spec: &ServiceSpec) -> Option<String> {
    let driver = spec.task_template.as_ref()?.log_driver.as_ref()?;
    let options = driver.options.as_ref()?;
    let has_server = matches!(driver.name.as_deref(), Some("syslog" | "journald"));

    let option = match options.get("mode")?.as_str() {
        "blocking" if has_server => "mode=blocking",
        _ if options.contains_key("max-buffer-size") => "max-buffer-size",
        _ => return None,
    };
    let limit = if has_server { "cache-max-size" } else { "max-size" };
    Some(format!("the log option {option} has no effect: lines go to the task's log files at once, up to {limit}"))
}
