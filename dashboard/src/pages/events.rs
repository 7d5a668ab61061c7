//! The recent events of the cluster, and the task failures on all nodes.

use std::cmp::Reverse;
use std::collections::VecDeque;

use askama::Template;
use futures::TryStreamExt;
use shoal_api::escape::short_line;
use shoal_api::timestamp::{now_ms, rfc3339};
use shoal_client::ClientError;
use shoal_client::models::Event;
use shoal_client::options::Filters;

use super::{Content, Context};
use crate::address::matches;
use crate::snapshot::State;
use crate::widgets::{DETAIL_BYTES_MAX, Empty, Pager, Search, Time};

/// The maximum number of matching events that can be paged through.
const EVENTS_MAX: usize = 2_000;

#[derive(Template)]
#[template(path = "events.html")]
struct Events<'a> {
    search: Search<'a>,
    rows: Vec<(Time, Row)>,
    pager: Pager,
    empty: Empty,
}

struct Row {
    at_ms: u64,
    tone: &'static str,
    /// The kind of object and what happened to it, such as `service update`.
    action: String,
    name: String,
    detail: String,
}

impl Row {
    fn matches(&self, term: &str) -> bool {
        matches(term, [self.action.as_str(), &self.name, &self.detail])
    }
}

pub(super) async fn render(context: &Context<'_>) -> Result<Content, ClientError> {
    let mut events = context.api.events(Some("1"), Some(&rfc3339(now_ms())), &Filters::by("scope", "swarm")).await?;
    let mut newest = VecDeque::new();
    let mut has_more = false;
    while let Some(event) = events.try_next().await? {
        let row = show(event);
        if row.matches(context.term()) {
            newest.push_front(row);
            has_more |= newest.len() > EVENTS_MAX;
            newest.truncate(EVENTS_MAX);
        }
    }

    let snapshot = context.snapshot;
    let failures = snapshot.tasks().filter(|(_, task)| task.state == State::Failed).map(|(service, task)| Row {
        at_ms: task.since_ms.unwrap_or_default(),
        tone: "bad",
        action: "task failed".to_owned(),
        name: snapshot.task_name(service, task),
        detail: short_line(&task.detail, DETAIL_BYTES_MAX),
    });

    let mut rows: Vec<Row> = newest.into_iter().chain(failures.filter(|row| row.matches(context.term()))).collect();
    let empty = if context.term().is_empty() {
        Empty::new("No events yet", "This node lists the changes that it has seen.")
    } else {
        Empty::no_matches()
    };
    rows.sort_by_key(|row| Reverse(row.at_ms));
    let pager = Pager::cut(&mut rows, context.address).of_newest(has_more);

    let rows = rows.into_iter().map(|row| (Time::at(row.at_ms), row)).collect();
    Ok(Content::new("Events", "Events", &Events { search: context.search("Search events"), rows, pager, empty }))
}

fn show(event: Event) -> Row {
    let attributes = &event.actor.attributes;
    let without_digest = |value: &str| value.split('@').next().unwrap_or_default().to_owned();
    let changes = attributes.iter().filter_map(|(key, new)| {
        let field = key.strip_suffix(".new")?;
        let old = attributes.get(&format!("{field}.old")).map(|old| format!("{} → ", without_digest(old)));
        Some(format!("{field}: {}{}", old.unwrap_or_default(), without_digest(new)))
    });

    let is_new =
        |field: &str, values: &[&str]| attributes.get(field).is_some_and(|value| values.contains(&value.as_str()));
    let tone = match event.action.as_str() {
        _ if is_new("state.new", &["down", "disconnected"]) => "bad",
        _ if is_new("updatestate.new", &["paused", "rollback_paused", "rollback_started"]) => "warn",
        "create" => "ok",
        "remove" => "idle",
        _ => "info",
    };

    Row {
        at_ms: event.time_ns / 1_000_000,
        tone,
        action: format!("{} {}", event.kind, event.action),
        name: attributes.get("name").cloned().unwrap_or_default(),
        detail: short_line(&changes.collect::<Vec<_>>().join(", "), DETAIL_BYTES_MAX),
    }
}
