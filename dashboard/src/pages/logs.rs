//! The frame of the logs page. Its lines arrive separately, from [`crate::logs`].

use std::cmp::Reverse;
use std::collections::BTreeSet;

use askama::Template;
use shoal_api::escape::short_line;

use super::{Content, Context};
use crate::logs::{SERVICES_MAX, selected};
use crate::snapshot::State;
use crate::widgets::{DETAIL_BYTES_MAX, Empty, Time};

const FAILURES_SHOWN: usize = 3;
/// The maximum number of stacks and of services in the menu. The page of every service also links to its logs.
const CHOICES_MAX: usize = 1_000;

#[derive(Template)]
#[template(path = "logs.html")]
struct Logs<'a> {
    chosen: &'a str,
    term: &'a str,
    stacks: Vec<&'a str>,
    services: Vec<&'a str>,
    /// A task that fails before its process starts has no log, so the errors of tasks are shown too.
    failures: Vec<Failure>,
    /// The number of selected services whose logs are not followed.
    left_out: usize,
    empty: Option<Empty>,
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
    let failures = failed.into_iter().take(FAILURES_SHOWN).map(|(service, task)| Failure {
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

    let page = Logs {
        chosen: context.address.get("of"),
        term: context.term(),
        stacks: stacks.into_iter().take(CHOICES_MAX).collect(),
        services: snapshot.services.iter().take(CHOICES_MAX).map(|service| service.name.as_str()).collect(),
        failures: failures.collect(),
        left_out: services.len().saturating_sub(SERVICES_MAX),
        empty: services.is_empty().then_some(empty),
    };
    Content::new("Logs", "Logs", &page)
}
