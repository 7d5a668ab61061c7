//! The frame of the logs page. Its lines arrive separately, from [`crate::logs`].

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use askama::Template;
use shoal_api::escape::short_line;
use shoal_api::timestamp::rfc3339;

use super::{Content, Context};
use crate::logs::{Filter, SERVICES_MAX, selected};
use crate::snapshot::{Service, State};
use crate::widgets::{DETAIL_BYTES_MAX, Empty, Few, Time};

const FAILURES_SHOWN: usize = 3;
const RANGES: [(&str, &str); 5] =
    [("", "Any time"), ("15m", "Last 15 minutes"), ("1h", "Last hour"), ("1d", "Last day"), ("7d", "Last week")];
const CONTEXTS: [(&str, &str); 4] = [("", "No context"), ("2", "±2 lines"), ("5", "±5 lines"), ("20", "±20 lines")];

#[derive(Template)]
#[template(path = "logs.html")]
struct Logs<'a> {
    chosen: &'a str,
    term: &'a str,
    is_regex: bool,
    /// Whether one of the filters is set that a phone folds away.
    has_filters: bool,
    task: Menu<'a>,
    range: Menu<'a>,
    surroundings: Menu<'a>,
    /// The ends of the time range in RFC 3339, or empty strings.
    since: String,
    until: String,
    download: String,
    /// The link to the first page, unless this is the first page.
    newest: Option<String>,
    error: Option<String>,
    stacks: BTreeSet<&'a str>,
    services: Vec<&'a str>,
    /// A task that fails before its process starts has no log, so the errors of tasks are shown too.
    failures: Few<Failure>,
    /// The number of selected services whose logs are not followed.
    left_out: usize,
    empty: Option<Empty>,
}

#[derive(Template)]
#[template(path = "widgets/menu.html")]
struct Menu<'a> {
    name: &'static str,
    label: &'static str,
    chosen: &'a str,
    /// The value and the text of each option.
    options: Vec<(String, String)>,
}

impl askama::filters::HtmlSafe for Menu<'_> {}

impl<'a> Menu<'a> {
    /// A value that the address has, but that is not among the options, becomes another option.
    fn new<T: ToString>(context: &Context<'a>, name: &'static str, label: &'static str, options: &[(T, T)]) -> Self {
        let chosen = context.address.get(name);
        let mut options: Vec<_> = options.iter().map(|(value, text)| (value.to_string(), text.to_string())).collect();
        if !options.iter().any(|(value, _)| value == chosen) {
            options.push((chosen.to_owned(), short_line(chosen, 12)));
        }
        Self { name, label, chosen, options }
    }
}

struct Failure {
    task: String,
    error: String,
    time: Time,
}

pub(super) fn render(context: &Context<'_>) -> Content {
    let snapshot = context.snapshot;
    let services = selected(snapshot, context.address);

    let tasks = services.iter().flat_map(|service| service.tasks.iter().map(move |task| (*service, task)));
    let mut failed: Vec<_> = tasks.filter(|(_, task)| task.state == State::Failed).collect();
    failed.sort_by_key(|(_, task)| Reverse(task.since_ms));
    failed.dedup_by_key(|(service, task)| (service.id, task.slot, task.detail.clone()));
    let failures = failed.into_iter().map(|(service, task)| Failure {
        task: snapshot.task_name(service, task),
        error: short_line(&task.detail, DETAIL_BYTES_MAX),
        time: Time::at(task.since_ms.unwrap_or_default()),
    });

    let empty = if snapshot.services.is_empty() {
        super::services::none_yet()
    } else {
        Empty::new(
            "Choose a service or a stack",
            "The logs of all its tasks are merged, including tasks that have exited.",
        )
    };
    let stacks: BTreeSet<&str> = snapshot.services.iter().filter_map(|service| service.stack.as_deref()).collect();

    let address = context.address;
    let parsed = Filter::parse(address);
    let error = parsed.as_ref().err().cloned();
    let filter = parsed.unwrap_or_default();

    let page = Logs {
        is_regex: address.given("regex").is_some(),
        has_filters: ["regex", "task", "last", "context", "since", "until"]
            .iter()
            .any(|name| address.given(name).is_some()),
        task: Menu::new(context, "task", "Task", &task_options(context, &services)),
        range: Menu::new(context, "last", "Time range", &RANGES),
        surroundings: Menu::new(context, "context", "Lines around each match", &CONTEXTS),
        since: show_time(address.given("since").and(filter.since)),
        until: show_time(filter.until),
        download: format!("/logs/download{}", address.with("of", address.get("of"))),
        newest: address.given("before").or(address.given("at")).map(|_| address.without("at").with("before", "")),
        error,
        chosen: context.address.get("of"),
        term: context.term(),
        stacks,
        services: snapshot.services.iter().map(|service| service.name.as_str()).collect(),
        failures: Few::new(failures, FAILURES_SHOWN),
        left_out: services.len().saturating_sub(SERVICES_MAX),
        empty: services.is_empty().then_some(empty),
    };
    Content::new("Logs", "Logs", &page)
}

/// Lists the slots of a single service.
fn task_options(context: &Context<'_>, services: &[&Service]) -> Vec<(String, String)> {
    let mut options = vec![(String::new(), "All tasks".to_owned())];
    if let [service] = services {
        for slot in service.tasks.chunk_by(|task, next| task.slot == next.slot) {
            options.push((slot[0].slot.to_string(), context.snapshot.task_name(service, &slot[0])));
        }
    }
    options
}

fn show_time(time: Option<Duration>) -> String {
    time.map_or_default(|time| rfc3339(time.as_millis() as u64))
}
