//! The page of one task. Its log lines arrive separately, from [`crate::logs`].

use askama::Template;
use axum::http::StatusCode;
use bollard::models;
use shoal_api::escape::short_line;
use shoal_api::status::FailedProbe;

use super::{Content, Context};
use crate::format::{bytes, percent};
use crate::snapshot::{Service, State};
use crate::specs::{Fields, Group};
use crate::widgets::{Badge, Command, DETAIL_BYTES_MAX, Prose, TaskTable, Time};

#[derive(Template)]
#[template(path = "task.html")]
struct Detail<'a> {
    id: &'a str,
    name: &'a str,
    service: &'a Service,
    node: Option<&'a str>,
    badge: Badge,
    is_outdated: bool,
    error: Prose,
    probe: Option<&'a FailedProbe>,
    since: Option<Time>,
    facts: Vec<(&'static str, String)>,
    debug: Option<Command>,
    slot: TaskTable<'a>,
    groups: Vec<Group>,
}

pub(super) fn show(context: &Context<'_>, id: &str) -> Content {
    let Context { snapshot, measurements, .. } = *context;
    let inspected = measurements.inspected.as_ref().and_then(Option::as_ref);
    // The API also accepts a name or a prefix of the ID.
    let id = inspected.and_then(|task| task.id.as_deref()).unwrap_or(id);

    let reported = snapshot.task(id).map(|(service, task)| (service, task.clone()));
    let Some((service, task)) = reported.or_else(|| snapshot.archived_task(inspected?)) else {
        return match measurements.inspected {
            None => Content::message(StatusCode::OK, "Task", "Asking the nodes for this task…"),
            Some(_) => Content::not_found("This task"),
        };
    };

    let mut facts = Vec::new();
    if task.state == State::Running {
        let usage = measurements.tasks.get(id);
        facts.push(("CPU", usage.map_or("–".to_owned(), |usage| percent(usage.cpus))));
        facts.push(("Memory", usage.map_or("–".to_owned(), |usage| bytes(usage.memory_bytes))));
    }
    if !task.state.is_history() {
        facts.extend(task.address.map(|address| ("Address", address.to_string())));
    } else if task.state != State::Lost {
        facts.extend(inspected.and_then(exit_code).map(|code| ("Exit code", code.to_string())));
    }

    let spec = inspected.and_then(|task| serde_json::to_value(&task.spec).ok());
    let in_slot = service.tasks.iter().filter(|other| other.slot == task.slot);
    let name = snapshot.task_name(service, &task);
    let page = Detail {
        id,
        name: &name,
        service,
        node: task.node.map(|node| snapshot.nodes[node].name.as_str()),
        badge: Badge::of_task(service, &task),
        is_outdated: task.is_outdated,
        error: Prose(short_line(&task.detail, DETAIL_BYTES_MAX)),
        probe: measurements.probe.as_ref(),
        since: task.since_ms.map(Time::at),
        facts,
        debug: (task.state == State::Running).then(|| Command(format!("shoal debug {id:.12}"))),
        slot: TaskTable::new(context, in_slot.map(|other| (service, other)).collect()),
        groups: Fields::of(spec.as_ref(), &snapshot.networks).groups(),
    };
    Content::new(if service.is_job { "Jobs" } else { "Services" }, &name, &page)
}

fn exit_code(task: &models::Task) -> Option<i64> {
    task.status.as_ref()?.container_status.as_ref()?.exit_code
}
