//! Streams the log lines of a service or a stack to the logs page.

mod decoder;
mod search;

use std::collections::{HashMap, HashSet, VecDeque};
use std::time::Duration;

use askama::Template;
use futures::stream::{BoxStream, SelectAll};
use futures::{StreamExt, stream};
use shoal_api::escape::short_line;
use shoal_client::Client;
use shoal_client::options::{LogOptions, LogSource};
use shoal_client::streams::Log;
use shoal_cluster::intent::model::monitoring::Login;
use tokio::time::{Instant, timeout_at};

use self::decoder::{Decoder, Line};
use crate::Dashboard;
use crate::address::Address;
use crate::live::Events;
use crate::snapshot::{Service, Snapshot};

/// The maximum number of services whose logs one page follows.
pub(crate) const SERVICES_MAX: usize = 32;
/// The number of earlier lines that are read from all tasks together, without and with a search term.
const TAIL_LINES: usize = 1_000;
const SEARCHED_LINES: usize = 100_000;
/// The time for which lines are collected before they are sent.
const BATCH_TIME: Duration = Duration::from_millis(200);
/// After a batch with this many lines, the next batch takes longer, so that the browser has time to show them.
const FLOOD_LINES: usize = 200;
const FLOOD_BATCH_TIME: Duration = Duration::from_secs(2);
/// The time after which a page that has received no lines says so.
const QUIET_TIME: Duration = Duration::from_secs(1);
/// The maximum number of lines in one batch. If tasks write more, the oldest lines of the batch are skipped.
const BATCH_LINES_MAX: usize = 1_000;
/// The number of colours for task names.
const COLOURS: usize = 6;

#[derive(Template)]
#[template(path = "widgets/log_lines.html")]
struct Batch {
    skipped: usize,
    lines: Vec<ShownLine>,
}

struct ShownLine {
    time: String,
    task: String,
    colour: usize,
    is_error: bool,
    /// The text before, of and after the first match of the search term.
    parts: [String; 3],
}

/// Returns the services that the parameter `of` selects. It is the name of a service, or `stack:NAME`.
pub(crate) fn selected<'a>(snapshot: &'a Snapshot, address: &Address) -> Vec<&'a Service> {
    match address.get("of").strip_prefix("stack:") {
        Some(stack) => snapshot.services.iter().filter(|service| service.stack.as_deref() == Some(stack)).collect(),
        None => snapshot.service(address.get("of")).into_iter().collect(),
    }
}

/// Sends lines for as long as the page is open. Returns at once for any other page.
pub(crate) async fn follow(dashboard: &Dashboard, login: &Login, address: &Address, events: &Events) {
    if address.segments() != ["logs"] {
        return;
    }

    let api = dashboard.api(login);
    let term = search::folded(address.get("q"));
    let mut names = HashMap::new();
    let mut followed = HashSet::new();
    let mut lines = stream::select_all([stream::pending().boxed()]);
    let mut has_sent = false;
    let mut batch_time = BATCH_TIME;

    // A deployment may add services to the stack, or create a service again under the same name.
    while let Ok(snapshot) = dashboard.backend.snapshot() {
        let mut services = selected(&snapshot, address);
        services.truncate(SERVICES_MAX);
        followed.retain(|id| services.iter().any(|service| service.id == *id));
        services.retain(|service| followed.insert(service.id));
        lines.extend(open(&api, services, !term.is_empty()).await);
        drop(snapshot);

        let (batch, skipped) = collect(&mut lines, &term, batch_time).await;
        if batch.is_empty() && has_sent {
            continue;
        }
        batch_time = if batch.len() > FLOOD_LINES { FLOOD_BATCH_TIME } else { BATCH_TIME };
        if batch.iter().any(|line| !names.contains_key(&line.task)) {
            names = task_names(dashboard, address);
        }
        let lines = batch.into_iter().map(|line| show(line, &names, &term)).collect();
        events.send("lines", &Batch { skipped, lines }.to_string().trim()).await;
        has_sent = true;
    }
}

async fn open(api: &Client, services: Vec<&Service>, is_search: bool) -> SelectAll<BoxStream<'static, Line>> {
    let tasks: usize = services.iter().map(|service| service.tasks.len()).sum();
    let tail = (if is_search { SEARCHED_LINES } else { TAIL_LINES } / tasks.max(1)).max(5);

    let options =
        LogOptions { follow: true, tail: Some(tail as u64), timestamps: true, details: true, ..LogOptions::default() };
    let mut streams = SelectAll::new();
    for service in services {
        streams.push(match api.logs(LogSource::Service(&service.id.to_string()), options).await {
            Ok(Log { is_raw, chunks }) => {
                let mut decoder = Decoder::new(is_raw);
                chunks.flat_map(move |chunk| stream::iter(decoder.push(&chunk.unwrap_or_default()))).boxed()
            }
            // The stream stays open, so that the error is shown only once.
            Err(error) => {
                stream::iter([Line::note(format!("{}: {error}", service.name))]).chain(stream::pending()).boxed()
            }
        });
    }
    streams
}

/// Returns the next matching lines and the number of skipped lines. The batch is empty after [`QUIET_TIME`].
async fn collect(
    lines: &mut SelectAll<BoxStream<'static, Line>>,
    term: &str,
    batch_time: Duration,
) -> (VecDeque<Line>, usize) {
    let mut deadline = Instant::now() + QUIET_TIME;
    let mut batch = VecDeque::new();
    let mut skipped = 0;

    while Instant::now() < deadline {
        let Ok(Some(line)) = timeout_at(deadline, lines.next()).await else { break };
        if !term.is_empty() && !search::folded(&line.text).contains(term) && !line.is_note {
            continue;
        }

        if batch.is_empty() {
            deadline = Instant::now() + batch_time;
        } else if batch.len() == BATCH_LINES_MAX {
            batch.pop_front();
            skipped += 1;
        }
        batch.push_back(line);
    }
    (batch, skipped)
}

/// Returns the name and the colour of each task, by task ID.
fn task_names(dashboard: &Dashboard, address: &Address) -> HashMap<String, (String, usize)> {
    let snapshot = dashboard.backend.snapshot().unwrap_or_default();
    let mut names = HashMap::new();
    for (position, service) in selected(&snapshot, address).into_iter().enumerate() {
        for task in &service.tasks {
            let shown = (snapshot.task_name(service, task), (position + task.slot as usize) % COLOURS);
            names.extend(task.id.map(|id| (id.to_string(), shown)));
        }
    }
    names
}

fn show(line: Line, names: &HashMap<String, (String, usize)>, term: &str) -> ShownLine {
    let known = names.get(&line.task).filter(|_| !line.is_note).cloned();
    let (task, colour) =
        known.unwrap_or_else(|| (if line.is_note { "shoal".to_owned() } else { short_line(&line.task, 12) }, 0));

    let parts = search::excerpt(&line.text, term);
    ShownLine { time: line.time, task, colour, is_error: line.is_error, parts }
}
