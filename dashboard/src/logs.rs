//! Streams the log lines of a task, a service or a stack to an open page.

mod colours;
mod decoder;
mod download;
mod filter;
mod names;
mod spans;
mod window;

use std::collections::{HashSet, VecDeque};
use std::time::Duration;

use askama::Template;
use futures::StreamExt;
use futures::stream::{BoxStream, SelectAll};
use shoal_api::pattern::Pattern;
use shoal_api::timestamp::{now_ms, rfc3339};
use shoal_client::Client;
use shoal_client::options::LogSource;
use shoal_cluster::intent::model::monitoring::Login;
use shoal_sys::readers;
use tokio::time::{Instant, sleep, timeout_at};

use self::decoder::Line;
pub(crate) use self::download::download;
pub(crate) use self::filter::Filter;
use self::names::TaskNames;
use self::spans::{LINE_BYTES_MAX, Span, Split};
use self::window::{BATCH_LINES_MAX, Position, Window};
use crate::Dashboard;
use crate::address::Address;
use crate::live::Events;
use crate::snapshot::{Service, Snapshot};

/// The maximum number of services whose logs one page follows.
pub(crate) const SERVICES_MAX: usize = 32;
/// The number of earlier lines that are read from all tasks together. Any task may fill the page by itself,
/// so a page of many tasks starts with fewer lines.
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
/// The longest time for marking the matches of one batch. Its remaining lines, which are the oldest, get no marks.
const MARKING_MAX: Duration = Duration::from_secs(1);
/// The time after which marking gives way to other requests.
const MARKING_TURN: Duration = Duration::from_millis(20);

type Lines = SelectAll<BoxStream<'static, Line>>;

#[derive(Template)]
#[template(path = "widgets/log_lines.html")]
struct Batch<'a> {
    /// The link to the previous page, and the number of lines that the page keeps.
    earlier: Option<(String, usize)>,
    lines: Vec<ShownLine>,
    of: &'a str,
}

impl Batch<'_> {
    /// Returns the link to the unfiltered log around a line.
    fn link_to(&self, shown: &ShownLine) -> String {
        let mut query = form_urlencoded::Serializer::new(String::new());
        format!("?{}", query.append_pair("of", self.of).append_pair("at", &shown.line.id()).finish())
    }
}

struct ShownLine {
    line: Line,
    task: String,
    colour: usize,
    /// Whether the line is only shown because it is near a match.
    is_context: bool,
    /// Whether the page was opened for this line.
    is_chosen: bool,
    is_cut: bool,
    spans: Vec<Span>,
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
    let Ok(mut filter) = Filter::parse(address) else { return };
    // The API reports the same error, as a line of the log.
    let pattern = filter.pattern().await.unwrap_or_default();

    let Ok(snapshot) = dashboard.backend.snapshot() else { return };
    let mut services = selected(&snapshot, address);
    services.truncate(SERVICES_MAX);
    let tasks = if filter.task.is_some() { 1 } else { services.iter().map(|service| service.tasks.len()).sum() };
    let size = (TAIL_LINES / tasks.max(1)).clamp(5, BATCH_LINES_MAX);
    // Pages overlap by the context of a match, and must still advance.
    let size = size.max(2 * filter.context as usize);

    let chosen = address.get("at");
    if filter.before.is_none() {
        let services = services.iter().map(|service| LogSource::Service(&service.name));
        let sources = services.chain(task.map(LogSource::Task)).collect();
        filter.before = end_around(chosen, size, sources, &dashboard.api(login)).await;
    }
    drop(snapshot);

    // The nodes read their tails a little later, and by their own clocks.
    let opened = rfc3339(now_ms());
    let live_from = rfc3339(now_ms() + BACKLOG_TIME.as_millis() as u64);
    let mut window = Window::new(size, live_from, filter.before.clone());
    let tail = Some(window.tail());

    let mut lines = Lines::new();
    if let Some(id) = task {
        lines.push(filter.open(&dashboard.api(login), LogSource::Task(id), tail).await);
    }
    let mut followed = HashSet::new();
    let mut sent = None;
    let mut batch_time = BATCH_TIME;

    // A deployment may add services to the stack, or create a service again under the same name.
    while let Ok(snapshot) = dashboard.backend.snapshot() {
        let mut services = selected(&snapshot, address);
        services.truncate(SERVICES_MAX);

        followed.retain(|id| services.iter().any(|service| service.id == *id));
        for service in &services {
            if followed.insert(service.id) {
                lines.push(filter.open(&dashboard.api(login), LogSource::Service(&service.name), tail).await);
            }
        }

        let batch = collect(&mut lines, &mut window, &opened, batch_time).await;
        batch_time = if sent.is_some() && batch.len() > FLOOD_LINES { FLOOD_BATCH_TIME } else { BATCH_TIME };
        let earlier = window.earlier();
        if !batch.is_empty() || sent.as_ref() != Some(&earlier) {
            let mut names = TaskNames::reported(&snapshot, &services);
            if task.is_none() && !batch.iter().all(|line| names.knows(line)) {
                names.add_archived(&dashboard.api(login), &snapshot, &services).await;
            }
            sent = Some(earlier.clone());
            let earlier = earlier.map(|(mut end, kept)| {
                // The previous page cannot see the later matches, so it lacks the lines of their context.
                end.later = end.later.saturating_sub(pattern.as_ref().map_or(0, |_| filter.context as usize));
                (address.with("before", &end.to_string()), kept)
            });
            let shown = show(batch, &names, pattern.as_ref(), chosen).await;
            events.send("lines", &Batch { earlier, lines: shown, of: address.get("of") }.to_string().trim()).await;
        }
        if lines.is_empty() {
            sleep(QUIET_TIME).await;
        }
    }
}

/// Returns the end of a page that has the line with this ID in its middle.
async fn end_around(id: &str, size: usize, sources: Vec<LogSource<'_>>, api: &Client) -> Option<Position> {
    let (time, _) = id.split_once('_')?;
    let filter = Filter { since: Some(filter::time(time).ok()?), ..Filter::default() };

    let mut logs = Vec::new();
    for source in sources {
        logs.push(filter.open(api, source, None).await.peekable());
    }
    Some(Position::after(time, id, size / 2, download::merge(logs)).await)
}

/// Returns the next lines that the window keeps, and all notes. The batch is empty after [`QUIET_TIME`].
async fn collect(lines: &mut Lines, window: &mut Window, opened: &str, batch_time: Duration) -> VecDeque<Line> {
    let started = Instant::now();
    let mut deadline = started + QUIET_TIME;
    let mut notes = Vec::new();
    let mut is_first = true;

    while Instant::now() < deadline {
        let Ok(Some(line)) = timeout_at(deadline, lines.next()).await else { break };
        if std::mem::take(&mut is_first) || line.time.as_str() < opened {
            deadline = (Instant::now() + batch_time).min(started + BACKLOG_TIME);
        }
        if line.is_note { notes.push(line) } else { window.add(line) }
    }

    let mut batch = window.take_batch();
    batch.extend(notes);
    batch
}

async fn show(mut batch: VecDeque<Line>, names: &TaskNames, pattern: Option<&Pattern>, chosen: &str) -> Vec<ShownLine> {
    let mut lines = Vec::new();
    let mut spent = Duration::ZERO;
    while !batch.is_empty() {
        let pattern = if spent < MARKING_MAX { pattern.cloned() } else { None };
        let chosen = chosen.to_owned();
        let turn = readers::LOGS.run(move |_| {
            let start = std::time::Instant::now();
            let mut split = Vec::new();
            while (split.is_empty() || start.elapsed() < MARKING_TURN)
                && let Some(line) = batch.pop_back()
            {
                let is_chosen = chosen.starts_with(&line.time) && line.id() == chosen;
                let bytes_max = if is_chosen { usize::MAX } else { LINE_BYTES_MAX };
                split.push((
                    spans::split(&line.text, bytes_max, pattern.as_ref(), start + MARKING_MAX),
                    line,
                    is_chosen,
                ));
            }
            (split, batch, start.elapsed())
        });
        let Ok((split, rest, elapsed)) = turn.await else { break };
        batch = rest;
        spent += elapsed;

        for (Split { spans, has_no_match, is_cut }, line, is_chosen) in split {
            let (task, colour) = names.of(&line);
            let is_context = has_no_match && !line.is_note;
            lines.push(ShownLine { line, task, colour, is_context, is_chosen, is_cut, spans });
        }
    }

    lines.reverse();
    lines
}
