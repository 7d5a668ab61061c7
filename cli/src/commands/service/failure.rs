//! Reports a failed task, with the output of its health check and the end of its log.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_api::escape;
use shoal_api::progress::TaskFailure;
use shoal_client::Client;
use shoal_client::models::ContainerDetails;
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

/// The task errors of one service that a command has reported.
#[derive(Debug, Default)]
pub(super) struct Reported(BTreeSet<String>);

impl Reported {
    /// Reports a failed task, unless another task with the same error has been reported.
    pub(super) async fn add(&mut self, service: &str, task: &TaskFailure, client: &Client, output: &mut Output) {
        // The node appends to the error when it gives up.
        let error = task.error.as_deref().unwrap_or_default().split(';').next().unwrap_or_default();
        if self.0.len() < REPORTS_MAX && self.0.insert(error.to_owned()) {
            report(service, task, client, output).await;
        }
    }
}

/// Prints why a task failed. Details that cannot be fetched are omitted, because the task may have no container.
pub(super) async fn report(service: &str, task: &TaskFailure, client: &Client, output: &mut Output) {
    let id = &task.task;
    let (container, log) = tokio::join!(
        timeout(FETCH_TIMEOUT, client.container(id)),
        timeout(FETCH_TIMEOUT, logs::tail(id, LINES_MAX, client)),
    );
    let container = container.ok().and_then(Result::ok).unwrap_or_default();
    let log = log.ok().and_then(Result::ok).unwrap_or_default();

    let what = match &task.error {
        Some(error) if task.is_overdue => format!("is not healthy yet: {error}"),
        Some(error) => format!("failed: {error}"),
        None => "exited with code 0".to_owned(),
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
