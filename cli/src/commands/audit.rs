//! `shoal audit` shows the audit log of the whole cluster.

use std::process::ExitCode;

use clap::Args;
use shoal_api::audit::AuditEntry;
use shoal_api::lists::ENTRIES_MAX;
use shoal_api::timestamp::rfc3339;
use shoal_client::Client;
use shoal_client::options::AuditOptions;

use super::format::FormatArgs;
use super::output::Output;

#[derive(Debug, Args)]
pub struct AuditArgs {
    /// Number of entries to show from the end, or `all` for up to 10,000.
    #[arg(short = 'n', long, value_name = "COUNT", default_value = "100", value_parser = count)]
    tail: usize,
    /// Show entries since a time such as 2026-01-31T14:00, or a relative time such as 10m or 1d.
    #[arg(long, value_name = "TIME", value_parser = super::logs::time)]
    since: Option<String>,
    /// Show entries before a timestamp or a relative time.
    #[arg(long, value_name = "TIME", value_parser = super::logs::time)]
    until: Option<String>,
    /// Only show the requests of this user.
    #[arg(long)]
    user: Option<String>,
    /// Only show the requests that this node received.
    #[arg(long)]
    node: Option<String>,
    #[command(flatten)]
    format: FormatArgs,
    /// Only show entries that contain these words, such as 'service update web'.
    text: Option<String>,
}

pub(super) fn count(text: &str) -> Result<usize, &'static str> {
    if text == "all" { Ok(ENTRIES_MAX) } else { text.parse().map_err(|_| "expected a number or `all`") }
}

pub(super) async fn run(args: &AuditArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let options = AuditOptions {
        tail: args.tail,
        since: args.since.as_deref(),
        until: args.until.as_deref(),
        user: args.user.as_deref(),
        node: args.node.as_deref(),
        text: args.text.as_deref(),
    };
    let found = client.audit(options).await?;

    let row = |entry: &AuditEntry| {
        let AuditEntry { node, user, action, target, .. } = entry.clone();
        [rfc3339(entry.time_ms), node, user, action, target, entry.result()]
    };
    let columns = [
        ("TIME", "Time"),
        ("NODE", "Node"),
        ("USER", "User"),
        ("ACTION", "Action"),
        ("TARGET", "Target"),
        ("RESULT", "Result"),
    ];
    let rows: Vec<_> = found.entries.iter().map(row).collect();
    args.format.table(columns, &rows, output)?;

    // The name is not checked, because the log also has the entries of nodes that were removed.
    if let Some(node) = args.node.as_ref().filter(|_| rows.is_empty()) {
        output.note(&format!("No entries found for node {node:?}. Run `shoal node ls` to list the current names."));
    }
    if found.has_more {
        note_earlier(found.entries.first().map(|entry| entry.time_ms), output);
    }
    warn_of_gaps(&found.unanswered, output);
    Ok(ExitCode::SUCCESS)
}

/// Says how to see the entries before the oldest one that was printed.
pub(super) fn note_earlier(oldest_ms: Option<u64>, output: &mut Output) {
    // Earlier entries may share the millisecond of the oldest one.
    let until = oldest_ms.map_or_default(|ms| format!(", or --until {}", rfc3339(ms.saturating_add(1))));
    output.note(&format!("There are earlier entries. To see them, use a larger --tail{until}."));
}

pub(super) fn warn_of_gaps<'a>(gaps: impl IntoIterator<Item = (&'a String, &'a String)>, output: &mut Output) {
    for (node, reason) in gaps {
        output.warning_once(&format!("entries of node {node} may be missing: {reason}"));
    }
}
