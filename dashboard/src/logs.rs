//! Streams the log lines of a task, a service or a stack to an open page.

mod colours;
mod decoder;
mod download;
mod filter;
mod names;
mod spans;

use std::collections::{HashSet, VecDeque};
use std::time::Duration;

use askama::Template;
use futures::StreamExt;
use futures::stream::{BoxStream, SelectAll};
use shoal_api::pattern::Pattern;
use shoal_api::timestamp::{now_ms, rfc3339};
use shoal_client::options::LogSource;
use shoal_cluster::intent::model::monitoring::Login;
use shoal_sys::readers;
use tokio::time::{Instant, sleep, timeout_at};

use self::decoder::Line;
pub(crate) use self::download::download;
pub(crate) use self::filter::Filter;
use self::names::TaskNames;
use self::spans::{Span, Split};
use crate::Dashboard;
use crate::address::Address;
use crate::live::Events;
use crate::snapshot::{Service, Snapshot};

/// The maximum number of services whose logs one page follows.
pub(crate) const SERVICES_MAX: usize = 32;
/// The number of earlier lines that are read from all tasks together. The newest of them fill the first batch.
const TAIL_LINES: usize = 20_000;
/// The time for which lines are collected before they are sent.
const BATCH_TIME: Duration = Duration::from_millis(200);
/// The longest time for which a batch waits while earlier lines keep arriving.
const BACKLOG_TIME: Duration = Duration::from_secs(5);
/// After a batch with this many lines, the next batch takes longer, so that the browser has time to show them.
const FLOOD_LINES: usize = 200;
const FLOOD_BATCH_TIME: Duration = Duration::from_secs(2);
/// The time after which a page that has received no lines says so.
const QUIET_TIME: Duration = Duration::from_secs(1);
/// The maximum number of lines in one batch. If tasks write more, the oldest lines of the batch are skipped.
const BATCH_LINES_MAX: usize = 500;
/// The longest time for marking the matches of one batch. Its remaining lines, which are the oldest, get no marks.
const MARKING_MAX: Duration = Duration::from_secs(1);
/// The time after which marking gives way to other requests.
const MARKING_TURN: Duration = Duration::from_millis(20);

type Lines = SelectAll<BoxStream<'static, Line>>;

#[derive(Template)]
#[template(path = "widgets/log_lines.html")]
struct Batch {
    /// The time before which lines may be missing, and the link to those lines.
    earlier: Option<(String, String)>,
    lines: Vec<ShownLine>,
}

struct ShownLine {
    line: Line,
    task: String,
    colour: usize,
    /// Whether the line is only shown because it is near a match.
    is_context: bool,
    spans: Vec<Span>,
}

/// The lines that were written before the page was opened. Slow nodes deliver them in several batches.
struct Backlog {
    opened: String,
    times: Vec<String>,
}

impl Backlog {
    /// Returns the time before which lines may be missing, if this batch is full or completes a full backlog.
    fn gap_before(&mut self, batch: &VecDeque<Line>) -> Option<String> {
        let had_room = self.times.len() < BATCH_LINES_MAX;
        if had_room {
            self.times.extend(batch.iter().filter(|line| line.time < self.opened).map(|line| line.time.clone()));
        }

        if batch.len() == BATCH_LINES_MAX {
            Some(batch[0].time.clone())
        } else if had_room && self.times.len() >= BATCH_LINES_MAX {
            self.times.iter().min().cloned()
        } else {
            None
        }
    }
}

/// Returns the services that the parameter `of` selects. It is the name of a service, or `stack:NAME`.
pub(crate) fn selected<'a>(snapshot: &'a Snapshot, address: &Address) -> Vec<&'a Service> {
    match address.get("of").strip_prefix("stack:") {
        Some(stack) => snapshot.services.iter().filter(|service| service.stack.as_deref() == Some(stack)).collect(),
        None => snapshot.service(address.get("of")).into_iter().collect(),
    }
}

/// Sends lines for as long as the page is open. Returns at once for a page without logs.
pub(crate) async fn follow(dashboard: &Dashboard, login: &Login, address: &Address, events: &Events) {
    let task = match address.segments().as_slice() {
        ["logs"] => None,
        ["tasks", id] => Some(*id),
        _ => return,
    };
    // The page itself shows the error.
    let Ok(filter) = Filter::parse(address) else { return };
    // The API reports the same error, as a line of the log.
    let pattern = filter.pattern().await.unwrap_or_default();

    let mut backlog = Backlog { opened: rfc3339(now_ms()), times: Vec::new() };
    let mut lines = Lines::new();
    if let Some(id) = task {
        lines.push(filter.open(&dashboard.api(login), LogSource::Task(id), Some(BATCH_LINES_MAX as u64)).await);
    }
    let mut followed = HashSet::new();
    let mut has_sent = false;
    let mut batch_time = BATCH_TIME;

    // A deployment may add services to the stack, or create a service again under the same name.
    while let Ok(snapshot) = dashboard.backend.snapshot() {
        let mut services = selected(&snapshot, address);
        services.truncate(SERVICES_MAX);
        let tasks: usize = services.iter().map(|service| service.tasks.len()).sum();
        let tail = (TAIL_LINES / tasks.max(1)).clamp(5, BATCH_LINES_MAX) as u64;

        followed.retain(|id| services.iter().any(|service| service.id == *id));
        for service in &services {
            if followed.insert(service.id) {
                lines.push(filter.open(&dashboard.api(login), LogSource::Service(&service.name), Some(tail)).await);
            }
        }

        let batch = collect(&mut lines, &backlog.opened, batch_time).await;
        batch_time = if has_sent && batch.len() > FLOOD_LINES { FLOOD_BATCH_TIME } else { BATCH_TIME };
        if !batch.is_empty() || !has_sent {
            let mut names = TaskNames::reported(&snapshot, &services);
            if task.is_none() && !batch.iter().all(|line| names.knows(line)) {
                names.add_archived(&dashboard.api(login), &snapshot, &services).await;
            }
            let earlier = backlog.gap_before(&batch).map(|time| (time.clone(), address.with("until", &time)));
            let shown = show(batch, &names, pattern.as_ref()).await;
            events.send("lines", &Batch { earlier, lines: shown }.to_string().trim()).await;
            has_sent = true;
        }
        if lines.is_empty() {
            sleep(QUIET_TIME).await;
        }
    }
}

/// Returns the newest of the next lines, in order of time. The batch is empty after [`QUIET_TIME`].
async fn collect(lines: &mut Lines, opened: &str, batch_time: Duration) -> VecDeque<Line> {
    let started = Instant::now();
    let mut deadline = started + QUIET_TIME;
    let mut batch: VecDeque<Line> = VecDeque::new();

    while Instant::now() < deadline {
        let Ok(Some(line)) = timeout_at(deadline, lines.next()).await else { break };
        if batch.is_empty() || line.time.as_str() < opened {
            deadline = (Instant::now() + batch_time).min(started + BACKLOG_TIME);
        }

        batch.insert(batch.partition_point(|earlier| earlier.time <= line.time), line);
        if batch.len() > BATCH_LINES_MAX {
            batch.pop_front();
        }
    }
    batch
}

async fn show(mut batch: VecDeque<Line>, names: &TaskNames, pattern: Option<&Pattern>) -> Vec<ShownLine> {
    let mut lines = Vec::new();
    let mut spent = Duration::ZERO;
    while !batch.is_empty() {
        let pattern = if spent < MARKING_MAX { pattern.cloned() } else { None };
        let turn = readers::LOGS.run(move |_| {
            let start = std::time::Instant::now();
            let mut split = Vec::new();
            while (split.is_empty() || start.elapsed() < MARKING_TURN)
                && let Some(line) = batch.pop_back()
            {
                split.push((spans::split(&line.text, pattern.as_ref(), start + MARKING_MAX), line));
            }
            (split, batch, start.elapsed())
        });
        let Ok((split, rest, elapsed)) = turn.await else { break };
        batch = rest;
        spent += elapsed;

        for (Split { spans, has_no_match }, line) in split {
            let (task, colour) = names.of(&line);
            let is_context = has_no_match && !line.is_note;
            lines.push(ShownLine { line, task, colour, is_context, spans });
        }
    }

    lines.reverse();
    lines
}
