//! `shoal requests` shows the access log and the error log of the HTTPS proxies.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use shoal_api::escape;
use shoal_api::lists::ENTRIES_MAX;
use shoal_api::requests::{Counts, RequestEntries, RequestEntry, Tally};
use shoal_api::timestamp::rfc3339;
use shoal_api::units;
use shoal_client::Client;
use shoal_client::options::RequestLogOptions;

use super::audit::{note_earlier, warn_of_gaps};
use super::output::Output;

const FOLLOW_INTERVAL: Duration = Duration::from_secs(1);
/// The number of paths and of tasks whose counts are printed.
const RANKED_MAX: usize = 20;

#[derive(Debug, Args)]
pub struct RequestsArgs {
    /// Only show errors, which are also kept for longer.
    #[arg(long)]
    errors: bool,
    /// Only show the requests that waited for their response for a second or longer.
    #[arg(long)]
    slow: bool,
    /// Keep showing new entries.
    #[arg(short, long, conflicts_with = "until")]
    follow: bool,
    /// Number of entries to show from the end, or `all` for up to 10,000.
    #[arg(short = 'n', long, value_name = "COUNT", default_value = "100", value_parser = super::audit::count)]
    tail: usize,
    /// Show entries since a time such as 2026-01-31T14:00, or a relative time such as 10m or 1d.
    #[arg(long, value_name = "TIME", value_parser = super::logs::time)]
    since: Option<String>,
    /// Show entries before a timestamp or a relative time.
    #[arg(long, value_name = "TIME", value_parser = super::logs::time)]
    until: Option<String>,
    /// Only show the requests that this node handled.
    #[arg(long)]
    node: Option<String>,
    /// Only show entries with these words in fields such as the status, the path or the client.
    #[arg(long, value_name = "TEXT")]
    grep: Option<String>,
    /// Print each entry as `json`, or with a Go template such as '{{.client}} {{.user_agent}}'.
    #[arg(long)]
    format: Option<String>,
    /// Only show the requests for this service.
    service: Option<String>,
}

pub(super) async fn run(args: &RequestsArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let options = RequestLogOptions {
        tail: args.tail,
        service: args.service.as_deref(),
        only_errors: args.errors,
        only_slow: args.slow,
        with_counts: !args.follow && args.format.is_none(),
        since: args.since.as_deref(),
        until: args.until.as_deref(),
        node: args.node.as_deref(),
        text: args.grep.as_deref(),
        after: None,
    };
    output.end_with_reader();

    let mut found = client.request_log(options).await?;
    print(args, &found, output)?;
    if found.tail.has_more {
        note_earlier(found.tail.entries.first().map(|entry| entry.time_ms), output);
    }
    if let Some(counts) = &found.counts
        && counts.total.requests > 0
    {
        output.note(&summary(counts));
    }
    if !found.has_access_log && !args.errors && !args.slow {
        let service = args.service.as_deref().unwrap_or("SERVICE");
        output.note(&format!(
            "Only errors and slow requests are logged. To log every request, add `shoal.https.access-log=on` to \
             `deploy.labels` in the stack file. Without a stack, run \
             `shoal service update --label-add shoal.https.access-log=on {service}`."
        ));
    }
    if !args.follow {
        return Ok(ExitCode::SUCCESS);
    }

    loop {
        tokio::time::sleep(FOLLOW_INTERVAL).await;
        let next = RequestLogOptions { tail: ENTRIES_MAX, after: Some(&found.cursor), ..options };
        found = client.request_log(next).await?;
        if found.tail.has_more {
            output.warning("some entries were skipped, because they arrive too quickly: use --grep or --errors");
        }
        print(args, &found, output)?;
    }
}

fn print(args: &RequestsArgs, found: &RequestEntries, output: &mut Output) -> anyhow::Result<()> {
    let entries = &found.tail.entries;
    match args.format.as_deref() {
        Some("json") => super::format::each("{{json .}}", entries, output)?,
        Some(template) => super::format::each(template, entries, output)?,
        None => output.lines(&entries.iter().map(line).collect::<Vec<_>>())?,
    }
    warn_of_gaps(found.gaps(), output);
    Ok(())
}

fn summary(counts: &Counts) -> String {
    let row = |name: &str, Tally { errors, slow, requests }| {
        format!("{requests:>8} {errors:>8} {slow:>8}   {}\n", escape::line(or_dash(name)))
    };

    let mut text = String::new();
    for (noun, ranking) in counts.rankings(RANKED_MAX) {
        text += &format!("\n  LOGGED   ERRORS     SLOW   {}\n", noun.to_uppercase());
        text.extend(ranking.worst.into_iter().map(|(name, tally)| row(name, tally)));
        text.extend(ranking.rest.map(|rest| row(&format!("(other {noun}s)"), rest)));
    }
    text + "\n" + row("(total)", counts.total).trim_end()
}

fn line(entry: &RequestEntry) -> String {
    let RequestEntry { node, method, host, path, status, duration_ms, .. } = entry;
    let mut line = format!("{} {node} {} {}", rfc3339(entry.time_ms), or_dash(&entry.service), or_dash(&entry.client));
    if !method.is_empty() {
        // A client could otherwise imitate the fields that follow.
        let target = format!("{host}{path}").replace(' ', "%20");
        line += &format!(" {status} {method} {target} {} {duration_ms}ms", units::size(entry.bytes));
        line += if entry.is_slow { " slow" } else { "" };
    }
    for (name, value) in [("user", entry.user.as_str()), ("task", entry.shown_task()), ("error", entry.error.as_str())]
    {
        if !value.is_empty() {
            line += &format!(" {name}={value}");
        }
    }
    line
}

fn or_dash(text: &str) -> &str {
    if text.is_empty() { "-" } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_cannot_add_a_field() {
        let entry = RequestEntry { method: "GET".into(), host: "a user=ada".into(), ..RequestEntry::default() };
        assert!(line(&entry).contains(" GET a%20user=ada "));
    }
}
