//! Parses Docker's query parameters and shoal's filters for the log endpoints.

use std::time::{Duration, UNIX_EPOCH};

use shoal_api::timestamp::{now_ms, parse_rfc3339};
use shoal_cluster::view::TaskView;
use shoal_containers::log::rfc3339;
use shoal_engine::tasks::LogSearch;

use crate::http::error::ApiError;
use crate::http::params::Params;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Options {
    pub(super) tail: Option<u64>,
    /// Whether ended tasks are left out if the running task of their slot has `tail` lines.
    pub(super) running_first: bool,
    pub(super) since: Option<String>,
    pub(super) until: Option<String>,
    pub(super) stdout: bool,
    pub(super) stderr: bool,
    pub(super) follow: bool,
    pub(super) timestamps: bool,
    pub(super) details: bool,
    pub(super) search: LogSearch,
    /// A slot number, or a prefix of a task ID.
    pub(super) task: Option<String>,
}

impl Options {
    pub(super) async fn read(params: &Params) -> Result<Self, ApiError> {
        Self::with_tail(params, tail(params)?).await
    }

    /// For a container, Docker returns all lines if `tail` is not a number.
    pub(super) async fn read_for_container(params: &Params) -> Result<Self, ApiError> {
        Self::with_tail(params, tail(params).unwrap_or_default()).await
    }

    async fn with_tail(params: &Params, tail: Option<u64>) -> Result<Self, ApiError> {
        let stdout = params.flag("stdout");
        let stderr = params.flag("stderr");
        if !stdout && !stderr {
            return Err(ApiError::BadRequest("Bad parameters: you must choose at least one stream".to_owned()));
        }

        let mut search = LogSearch::default();
        if let Some(pattern) = params.text("grep") {
            search.pattern = Some(pattern.to_owned());
            search.context = u32::try_from(params.bound("context")?.unwrap_or(0)).unwrap_or(u32::MAX);
            search.filter().await.map_err(|error| ApiError::BadRequest(error.to_string()))?;
        }

        let mut options = Self {
            tail,
            running_first: params.flag("running_first"),
            since: time(params, "since")?,
            until: time(params, "until")?,
            stdout,
            stderr,
            follow: params.flag("follow"),
            timestamps: params.flag("timestamps"),
            details: params.flag("details"),
            search,
            task: params.text("task").map(str::to_owned),
        };
        options.follow &= options.time_left() != Some(Duration::ZERO);
        Ok(options)
    }

    /// Returns the time until the end of the requested range.
    pub(super) fn time_left(&self) -> Option<Duration> {
        let until_ms = parse_rfc3339(self.until.as_deref()?)?;
        Some(Duration::from_millis(until_ms.saturating_sub(now_ms())))
    }

    pub(super) fn selects(&self, task: &TaskView) -> bool {
        let Some(wanted) = &self.task else { return true };
        match wanted.parse::<u32>() {
            Ok(slot) => task.report.slot == slot,
            Err(_) => task.report.id.to_string().starts_with(wanted),
        }
    }
}

fn tail(params: &Params) -> Result<Option<u64>, ApiError> {
    match params.text("tail") {
        None | Some("all") => Ok(None),
        Some(_) => params.bound("tail"),
    }
}

/// Converts a time parameter to RFC 3339. Zero means that it is not set.
fn time(params: &Params, name: &str) -> Result<Option<String>, ApiError> {
    let time = params.time(name)?.filter(|time| !time.is_zero());
    Ok(time.and_then(|time| UNIX_EPOCH.checked_add(time)).map(rfc3339))
}
