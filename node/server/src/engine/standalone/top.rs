//! Lists a container's processes with the host's `ps`, so that `docker top` accepts its options.

use std::collections::HashSet;
use std::io;
use std::process::Stdio;

use bollard::models::ContainerTopResponse;
use shoal_containers::ContainerProcess;
use tokio::process::Command;

use crate::http::error::{ApiError, abbreviate};

const OPTIONS_BYTES_MAX: usize = 512;

/// Returns the response of `top`, or `None` if the host has no `ps`.
pub(crate) async fn with_ps(
    processes: &[ContainerProcess],
    options: &str,
) -> Result<Option<ContainerTopResponse>, ApiError> {
    if options.len() > OPTIONS_BYTES_MAX {
        return Err(ApiError::BadRequest(format!("the ps options exceed {OPTIONS_BYTES_MAX} bytes")));
    }

    let mut command = Command::new("ps");
    command.args(options.split_whitespace()).env_remove("COLUMNS").env("LC_ALL", "C");
    let output = match command.stdin(Stdio::null()).kill_on_drop(true).output().await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        result => result.map_err(|error| ApiError::internal(&error))?,
    };
    if !output.status.success() {
        let reason = String::from_utf8_lossy(&output.stderr);
        return Err(ApiError::BadRequest(format!("ps: {}", abbreviate(reason.lines().next().unwrap_or_default()))));
    }

    let pids = processes.iter().map(|process| process.pid.to_string()).collect();
    let table = select(&String::from_utf8_lossy(&output.stdout), &pids);
    table.map(Some).ok_or_else(|| ApiError::BadRequest("the ps options must include the PID column".to_owned()))
}

/// Keeps the rows with these PIDs. Only the last column can contain spaces.
fn select(table: &str, pids: &HashSet<String>) -> Option<ContainerTopResponse> {
    let mut lines = table.lines();
    let titles: Vec<String> = lines.next()?.split_whitespace().map(str::to_owned).collect();
    let column = titles.iter().position(|title| title == "PID")?;

    let mut rows = Vec::new();
    for line in lines {
        let mut words = line.split_whitespace();
        let mut row: Vec<String> = words.by_ref().take(titles.len() - 1).map(str::to_owned).collect();
        row.push(words.collect::<Vec<_>>().join(" "));
        if row.get(column).is_some_and(|pid| pids.contains(pid)) {
            rows.push(row);
        }
    }
    Some(ContainerTopResponse { titles: Some(titles), processes: Some(rows) })
}
