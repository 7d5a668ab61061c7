//! Reports a failed task, with the output of its health check and the end of its log.

use std::collections::BTreeSet;
use std::time::Duration;

use bollard::models::{Task, TaskState};
use serde::de::DeserializeOwned;
use shoal_api::escape;
use shoal_api::services::{CONDITION_LABEL, END_LABEL, PENDING_LABEL, PendingCode, TaskCondition};
use shoal_client::Client;
use shoal_client::models::ContainerDetails;
use shoal_cluster::reports::task::End;
use tokio::time::timeout;

use crate::commands::logs;
use crate::commands::output::Output;
use crate::commands::words::short_id;

/// Maximum number of lines that are quoted from a log or a health check.
const LINES_MAX: usize = 10;
const LINE_CHARS_MAX: usize = 300;
/// Maximum number of different task errors that are reported for one service.
const REPORTS_MAX: usize = 3;
/// How long to wait for the task's node, which may be down.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns `true` if a task has failed, was rejected or is a server that has stopped.
pub(in crate::commands) fn has_failed(task: &Task) -> bool {
    let state = task.status.as_ref().and_then(|status| status.state);
    matches!(state, Some(TaskState::FAILED | TaskState::REJECTED)) || is_stopped_server(task)
}

/// Returns `true` if a task keeps running because it has data, although it has never passed its health check.
pub(in crate::commands) fn is_overdue(task: &Task) -> bool {
    condition_of(task) == Some(TaskCondition::Overdue)
}

/// Returns `true` if a task has failed, is overdue, or was shut down while it was overdue.
pub(in crate::commands) fn counts_as_failed(task: &Task) -> bool {
    has_failed(task) || is_overdue(task) || code_of::<End>(task, END_LABEL) == Some(End::Unhealthy)
}

/// Returns the message for a service whose overdue task is not waited for.
pub(in crate::commands) fn overdue_message(service: &str) -> String {
    format!(
        "service {service} has not become healthy in time. Its task keeps running, and gets traffic once its health \
         check passes. Run `shoal why {service}` to check it."
    )
}

/// Returns the message for a service whose first task listens only at a loopback address. `error` is from that task.
pub(in crate::commands) fn unreachable_message(service: &str, error: &str) -> String {
    let error = escape::line(error);
    format!(
        "service {service} does not work: {error}. Its tasks keep running. Make the server listen on 0.0.0.0. If it \
         is still preparing its data, set --timeout to wait longer. If it needs no clients, add the service label \
         shoal.problems.ignore=port-not-listening."
    )
}

/// Returns `true` if a task has exited with code 0, although it should have kept running.
pub(super) fn is_stopped_server(task: &Task) -> bool {
    end_of(task) == Some(End::ServerStopped)
}

/// Returns how a task has ended, unless it is live or was shut down.
pub(super) fn end_of(task: &Task) -> Option<End> {
    match task.status.as_ref()?.state? {
        TaskState::COMPLETE | TaskState::FAILED => code_of(task, END_LABEL),
        _ => None,
    }
}

/// Returns the kind of reason why a task is pending.
pub(super) fn pending_code(task: &Task) -> Option<PendingCode> {
    code_of(task, PENDING_LABEL)
}

/// Returns the fact that decides whether to keep waiting for a task.
pub(super) fn condition_of(task: &Task) -> Option<TaskCondition> {
    code_of(task, CONDITION_LABEL)
}

pub(super) fn code_of<T: DeserializeOwned>(task: &Task, label: &str) -> Option<T> {
    serde_json::from_value(task.labels.as_ref()?.get(label)?.as_str().into()).ok()
}

/// Returns the task that failed last.
pub(in crate::commands) fn newest<'a>(tasks: impl IntoIterator<Item = &'a Task>) -> Option<&'a Task> {
    let failed = tasks.into_iter().filter(|task| counts_as_failed(task));
    failed.max_by_key(|task| task.status.as_ref().and_then(|status| status.timestamp.as_deref()))
}

/// Returns the error of a task, or an empty string.
pub(in crate::commands) fn error_of(task: &Task) -> &str {
    task.status.as_ref().and_then(|status| status.err.as_deref()).unwrap_or_default()
}

/// The task errors of one service that a command has reported.
#[derive(Debug, Default)]
pub(in crate::commands) struct Reported(BTreeSet<String>);

impl Reported {
    /// Reports a failed task, unless another task with the same error has been reported.
    pub(in crate::commands) async fn add(&mut self, service: &str, task: &Task, client: &Client, output: &mut Output) {
        // The node appends to the error when it gives up.
        let error = error_of(task).split(';').next().unwrap_or_default();
        if self.0.len() < REPORTS_MAX && self.0.insert(error.to_owned()) {
            report(service, task, client, output).await;
        }
    }
}

/// Prints why a task failed. Details that cannot be fetched are omitted, because the task may have no container.
pub(in crate::commands) async fn report(service: &str, task: &Task, client: &Client, output: &mut Output) {
    let id = task.id.as_deref().unwrap_or_default();
    let (container, log) = tokio::join!(
        timeout(FETCH_TIMEOUT, client.container(id)),
        timeout(FETCH_TIMEOUT, logs::tail(id, LINES_MAX, client)),
    );
    let container = container.ok().and_then(Result::ok).unwrap_or_default();
    let log = log.ok().and_then(Result::ok).unwrap_or_default();

    let what = if is_overdue(task) {
        format!("is not healthy yet: {}", error_of(task))
    } else if end_of(task) == Some(End::Exited) && !has_failed(task) {
        "exited with code 0".to_owned()
    } else {
        format!("failed: {}", error_of(task))
    };
    let mut lines = vec![escape::line(&format!("{service}: task {} {what}", short_id(id)))];
    lines.extend(quoted("Output of the health check:", failed_probe(&container).unwrap_or_default()));
    lines.extend(quoted("End of the log:", &log));
    output.note(&lines.join("\n"));
}

/// Returns the output of a container's last health check, if that check failed.
fn failed_probe(container: &ContainerDetails) -> Option<&str> {
    let probe = container.state.health.as_ref()?.log.as_ref()?.last()?;
    if probe.exit_code == Some(0) { None } else { probe.output.as_deref() }
}

/// Returns a heading and the last lines of untrusted text. Each line gets a prefix, so it cannot pose as our output.
fn quoted(heading: &str, text: &str) -> Vec<String> {
    let lines: Vec<&str> = text.trim_end().lines().collect();
    if lines.is_empty() {
        return Vec::new();
    }

    let mut quoted = vec![format!("  {heading}")];
    for line in &lines[lines.len().saturating_sub(LINES_MAX)..] {
        let start: String = line.chars().take(LINE_CHARS_MAX).collect();
        let ellipsis = if start.len() < line.len() { "…" } else { "" };
        quoted.push(format!("  | {}{ellipsis}", escape::lines(&start)));
    }
    quoted
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn quoted_text_is_escaped_and_limited() {
        assert_eq!(quoted("Log:", "a\x1b[2J\rb\r\nc\n"), ["  Log:", r"  | a\u001b[2J\rb", "  | c"]);
        assert!(quoted("Log:", "\n").is_empty());

        let long = quoted("Log:", &format!("{}{}", "line\n".repeat(50), "é".repeat(1000)));
        assert_eq!(long.len(), 1 + LINES_MAX);
        assert_eq!(long[LINES_MAX], format!("  | {}…", "é".repeat(LINE_CHARS_MAX)));
    }

    #[test]
    fn passing_health_check_is_not_quoted() {
        let container = |code: i64| {
            let state = json!({ "Health": { "Log": [{ "ExitCode": code, "Output": "x" }] } });
            serde_json::from_value::<ContainerDetails>(json!({ "State": state })).unwrap()
        };
        assert_eq!(failed_probe(&container(1)), Some("x"));
        assert_eq!(failed_probe(&container(0)), None);
        assert_eq!(failed_probe(&ContainerDetails::default()), None);
    }
}
