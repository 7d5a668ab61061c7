//! `shoal service logs` and `shoal logs` print the output of tasks on any node.

pub(super) mod merge;

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::process::ExitCode;

use anyhow::{Context, bail};
use clap::Args;
use futures::TryStreamExt;
use percent_encoding::percent_decode_str;
use shoal_api::escape;
use shoal_api::services::NOTE_LABEL;
use shoal_api::timestamp::{parse_time, since_epoch};
use shoal_client::Client;
use shoal_client::options::{LogOptions, LogSource};
use shoal_client::streams::Log;

use super::output::Output;

/// Maximum size of one frame of a multiplexed stream.
const FRAME_BYTES_MAX: usize = 1 << 20;
const HEAD_BYTES: usize = 8;
/// The stream number of standard error in Docker's multiplexed streams.
const STDERR: u8 = 2;
/// Length of a truncated task ID.
const ID_CHARS: usize = 12;
const ALL_LINES: u64 = u64::MAX;

#[derive(Clone, Debug, Default, Args)]
pub struct LogsArgs {
    /// Follow the log output.
    #[arg(short, long)]
    follow: bool,
    /// Number of lines to show from the end of each task's log [default: all].
    #[arg(short = 'n', long, value_name = "LINES", value_parser = line_count)]
    tail: Option<u64>,
    /// Show logs since a time such as 2026-01-31T14:00, or a relative time such as 10m or 1d.
    #[arg(long, value_name = "TIME", value_parser = time)]
    since: Option<String>,
    /// Show logs before a time or a relative time.
    #[arg(long, value_name = "TIME", value_parser = time)]
    until: Option<String>,
    /// Show timestamps.
    #[arg(short, long)]
    timestamps: bool,
    /// Show only lines that match a regular expression. Start it with (?i) to ignore case. --tail then counts matches.
    #[arg(short, long, value_name = "REGEX")]
    grep: Option<String>,
    /// Number of lines to show before and after each match, up to 100.
    #[arg(short = 'C', long, value_name = "LINES", requires = "grep")]
    grep_context: Option<u32>,
}

// The options for logs in which each line names its task.
#[derive(Clone, Debug, Default, Args)]
pub struct TaskLogsArgs {
    #[command(flatten)]
    lines: LogsArgs,
    /// Do not truncate IDs.
    #[arg(long)]
    no_trunc: bool,
    /// Do not include task IDs in the output.
    #[arg(long)]
    no_task_ids: bool,
    /// Do not prefix each line with the name of its task.
    #[arg(long)]
    raw: bool,
    /// Show the attributes from the log options tag, labels and env.
    #[arg(long)]
    details: bool,
}

#[derive(Clone, Debug, Args)]
pub struct ServiceLogsArgs {
    #[command(flatten)]
    how: TaskLogsArgs,
    /// Show only the tasks of this slot number, or the task whose ID starts with this text.
    #[arg(long, value_name = "SLOT|ID")]
    task: Option<String>,
    /// Service name or ID, or task ID.
    #[arg(value_name = "SERVICE|TASK")]
    target: String,
}

/// Parses a time in any of Docker's formats into a Unix timestamp. The default zone is the zone of this machine.
pub(super) fn time(text: &str) -> Result<String, String> {
    let local_offset_s = jiff::ZonedDateTime::now().offset().seconds();
    match parse_time(text, since_epoch(), local_offset_s) {
        Some(time) => Ok(format!("{}.{:09}", time.as_secs(), time.subsec_nanos())),
        None => Err(format!("{text:?} is neither a time such as 2026-01-31T12:00 nor a duration such as 10m or 1d")),
    }
}

fn line_count(text: &str) -> Result<u64, std::num::ParseIntError> {
    if text == "all" { Ok(ALL_LINES) } else { text.parse() }
}

impl LogsArgs {
    fn options(&self) -> LogOptions<'_> {
        LogOptions {
            follow: self.follow,
            tail: self.tail.filter(|lines| *lines != ALL_LINES),
            running_first: true,
            since: self.since.as_deref(),
            until: self.until.as_deref(),
            timestamps: self.timestamps,
            grep: self.grep.as_deref(),
            context: self.grep_context.unwrap_or(0),
            ..LogOptions::default()
        }
    }
}

/// Runs `shoal logs`.
pub(super) async fn task(
    name: &str,
    args: &LogsArgs,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<ExitCode> {
    if names_service(name, client).await {
        let how = TaskLogsArgs { lines: args.clone(), ..TaskLogsArgs::default() };
        return service(&ServiceLogsArgs { how, task: None, target: name.to_owned() }, client, output).await;
    }

    let log = match client.logs(LogSource::Container(name), args.options()).await {
        // The log of a task outlives its container.
        Err(error) if error.is_status(404) => {
            client.logs(LogSource::Task(name), args.options()).await.or(Err(error))?
        }
        log => log?,
    };
    read(log, async |stream, text| Ok(write(stream, &[text])?)).await
}

/// Returns `true` if a service has this name and no container does. A name has priority over the prefix of an ID.
async fn names_service(name: &str, client: &Client) -> bool {
    let service_name = client.service(name).await.ok().and_then(|service| service.spec?.name);
    if !service_name.is_some_and(|found| found.eq_ignore_ascii_case(name)) {
        return false;
    }

    client.container(name).await.ok().is_none_or(|container| container.id.starts_with(name))
}

/// Returns the last lines of a task's log.
pub(super) async fn tail(task: &str, lines: usize, client: &Client) -> anyhow::Result<String> {
    let options = LogOptions { tail: Some(lines as u64), ..LogOptions::default() };
    let log = client.logs(LogSource::Task(task), options).await?;
    let mut bytes = Vec::new();
    let _ = read(log, async |_, text| {
        anyhow::ensure!(bytes.len() <= lines * FRAME_BYTES_MAX, "invalid response from the node: the log is too long");
        bytes.extend_from_slice(text);
        Ok(())
    })
    .await?;
    Ok(String::from_utf8_lossy_owned(bytes))
}

/// Runs `shoal service logs`.
pub(super) async fn service(args: &ServiceLogsArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let name = &args.target;
    let is_service = match client.service(name).await {
        Ok(_) => true,
        Err(error) if error.is_status(404) => false,
        Err(error) => return Err(error.into()),
    };
    if !is_service && client.task(name).await.is_err() {
        bail!("there is no service and no task {}: run `shoal service ls` to list the services", args.target);
    }

    let source = if is_service { LogSource::Service(name) } else { LogSource::Task(name) };
    let options = LogOptions { details: true, task: args.task.as_deref(), ..args.how.lines.options() };
    let mut lines = merge::lines(client.logs(source, options).await?);
    let mut task_names = TaskNames::new(&args.how, client);
    let mut is_empty = true;
    while let Some((stream, text)) = lines.try_next().await? {
        is_empty = false;
        task_names.print(stream, &text, output).await?;
    }

    if is_empty && let Some(task) = &args.task {
        output.warning(format!("no lines for --task {task}: `shoal service ps --all {name}` lists the slots and IDs"));
    }
    Ok(ExitCode::SUCCESS)
}

/// Decodes the attributes that follow the IDs of a line's node, service and task, and adds a space.
fn attributes(details: &str) -> String {
    let Some(attributes) = details.splitn(4, ',').nth(3) else { return String::new() };
    let attributes = attributes.replace('+', " ");
    format!("{} ", escape::line(&percent_decode_str(&attributes).decode_utf8_lossy()))
}

/// A cache of the task names that prefix log lines, by task ID.
struct TaskNames<'a> {
    args: &'a TaskLogsArgs,
    client: &'a Client,
    names: BTreeMap<String, String>,
    /// The names of nodes and services by ID. The thousands of runs of a job share them.
    nodes: BTreeMap<String, String>,
    services: BTreeMap<String, String>,
    /// The stream and the labels of the last line, if that line had no end.
    unfinished: Option<(u8, String)>,
}

impl<'a> TaskNames<'a> {
    fn new(args: &'a TaskLogsArgs, client: &'a Client) -> Self {
        Self {
            args,
            client,
            names: BTreeMap::new(),
            nodes: BTreeMap::new(),
            services: BTreeMap::new(),
            unfinished: None,
        }
    }

    /// Prints a line of a service's log, with the name of its task in place of its labels.
    async fn print(&mut self, stream: u8, text: &[u8], output: &mut Output) -> anyhow::Result<()> {
        // A line has the form `[TIMESTAMP ]LABELS TEXT`.
        let parts = if self.args.lines.timestamps { 3 } else { 2 };
        let mut fields = text.splitn(parts, |byte| *byte == b' ');
        let time = if parts == 3 { fields.next() } else { None };
        let details = String::from_utf8_lossy(fields.next().unwrap_or_default()).into_owned();
        let line = fields.next().unwrap_or_default();
        if details.contains(NOTE_LABEL) {
            output.note(String::from_utf8_lossy(line).trim_end());
            return Ok(());
        }

        let attributes = if self.args.details { attributes(&details) } else { String::new() };
        let attributes = attributes.as_bytes();
        let space: &[u8] = if time.is_some() { b" " } else { b"" };
        let time = time.unwrap_or_default();

        // Only the same task may continue a line, and only if no prefix would come in between.
        let is_bare = self.args.raw && time.is_empty() && attributes.is_empty();
        if let Some((open_stream, owner)) = self.unfinished.take()
            && !(is_bare && open_stream == stream && owner == details)
        {
            write(open_stream, &[b"\n"])?;
        }

        let mut prefix = String::new();
        if !self.args.raw {
            prefix = format!("{}    | ", self.name_for(&details).await?);
        }
        self.unfinished = (!line.ends_with(b"\n")).then_some((stream, details));
        Ok(write(stream, &[time, space, prefix.as_bytes(), attributes, line])?)
    }

    /// Returns the name of the task that a line's labels identify, as `SERVICE.SLOT.ID@NODE`.
    async fn name_for(&mut self, details: &str) -> anyhow::Result<String> {
        let label = |name: &str| {
            let mut pairs = details.split(',').filter_map(|pair| pair.split_once('='));
            pairs.find(|(key, _)| *key == name).map(|(_, value)| value.to_owned())
        };
        let task = label("com.docker.swarm.task.id").context("the node sent a log line without a task ID")?;
        if let Some(name) = self.names.get(&task) {
            return Ok(name.clone());
        }

        let node = self.node_name(label("com.docker.swarm.node.id").unwrap_or_default()).await;
        let service = self.service_name(label("com.docker.swarm.service.id").unwrap_or_default()).await;
        let slot = self.client.task(&task).await.ok().and_then(|task| task.slot);
        let slot = slot.map_or_else(|| node.clone(), |slot| slot.to_string());

        let id = if self.args.no_trunc { task.as_str() } else { task.get(..ID_CHARS).unwrap_or(&task) };
        let id = if self.args.no_task_ids { String::new() } else { format!(".{id}") };
        let name = format!("{service}.{slot}{id}@{node}");
        self.names.insert(task, name.clone());
        Ok(name)
    }

    async fn node_name(&mut self, id: String) -> String {
        if !self.nodes.contains_key(&id)
            && let Some(name) = self.client.node(&id).await.ok().and_then(|node| node.description?.hostname)
        {
            self.nodes.insert(id.clone(), name);
        }
        self.nodes.get(&id).cloned().unwrap_or(id)
    }

    async fn service_name(&mut self, id: String) -> String {
        if !self.services.contains_key(&id)
            && let Some(name) = self.client.service(&id).await.ok().and_then(|service| service.spec?.name)
        {
            self.services.insert(id.clone(), name);
        }
        self.services.get(&id).cloned().unwrap_or(id)
    }
}

fn write(stream: u8, parts: &[&[u8]]) -> io::Result<()> {
    let text = parts.concat();
    if stream == STDERR {
        io::stderr().lock().write_all(&text)
    } else {
        let mut out = io::stdout().lock();
        out.write_all(&text)?;
        out.flush()
    }
}

/// Passes the stream number and payload of each frame to `handle` until the stream ends.
async fn read(mut log: Log, mut handle: impl AsyncFnMut(u8, &[u8]) -> anyhow::Result<()>) -> anyhow::Result<ExitCode> {
    let mut frames = Frames::default();
    while let Some(chunk) = log.chunks.try_next().await? {
        if log.is_raw {
            handle(1, &chunk).await?;
            continue;
        }
        frames.bytes.extend_from_slice(&chunk);
        while let Some((stream, text)) = frames.next()? {
            handle(stream, &text).await?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// A buffer that splits one of Docker's multiplexed streams into frames.
#[derive(Default)]
pub(super) struct Frames {
    pub(super) bytes: Vec<u8>,
}

impl Frames {
    /// Removes the next complete frame from the buffer, and returns its stream number and payload.
    pub(super) fn next(&mut self) -> anyhow::Result<Option<(u8, Vec<u8>)>> {
        let Some((&[stream, _, _, _, a, b, c, d], rest)) = self.bytes.split_first_chunk::<HEAD_BYTES>() else {
            return Ok(None);
        };
        let length = u32::from_be_bytes([a, b, c, d]) as usize;
        anyhow::ensure!(length <= FRAME_BYTES_MAX, "invalid response from the node: a frame has {length} bytes");

        let Some(text) = rest.get(..length) else { return Ok(None) };
        let text = text.to_vec();
        self.bytes.drain(..HEAD_BYTES + length);
        Ok(Some((stream, text)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_survive_any_chunk_boundary() {
        let whole = b"\x01\0\0\0\0\0\0\x03one\x02\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\x02ab";
        for cut in 0..whole.len() {
            let mut frames = Frames::default();
            let mut found = Vec::new();
            for chunk in [&whole[..cut], &whole[cut..]] {
                frames.bytes.extend_from_slice(chunk);
                while let Some(frame) = frames.next().unwrap() {
                    found.push(frame);
                }
            }
            assert_eq!(found, [(1, b"one".to_vec()), (2, Vec::new()), (1, b"ab".to_vec())], "{cut}");
        }

        let mut hostile = Frames { bytes: vec![0xff; 20] };
        assert!(hostile.next().is_err());
    }

    #[test]
    fn times_are_timestamps_or_durations() {
        assert_eq!(time("2026-01-01T00:00:00Z").unwrap(), "1767225600.000000000");
        assert!(time("10m").unwrap() < time("1s").unwrap());
        assert!(time("yesterday").unwrap_err().contains("10m"));
    }
}
