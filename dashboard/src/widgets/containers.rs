//! The table of standalone containers.

use askama::Template;
use shoal_api::escape::short_line;
use shoal_api::problems::SubjectKind;
use shoal_api::resources::StandaloneContainer;

use super::{Badge, Few, Pager, Time};
use crate::address::matches;
use crate::format::{bytes, counted, percent};
use crate::pages::Context;

/// Other nodes choose these texts and lists, so they are limited again.
const TEXT_BYTES_MAX: usize = 300;
const PORTS_MAX: usize = 8;

#[derive(Template)]
#[template(path = "widgets/container_table.html")]
pub(crate) struct ContainerTable<'a> {
    pub(crate) rows: Vec<ContainerRow<'a>>,
    /// Sentences about the containers that are missing.
    pub(crate) notes: Vec<String>,
    pager: Pager,
}

impl askama::filters::HtmlSafe for ContainerTable<'_> {}

pub(crate) struct ContainerRow<'a> {
    pub(crate) name: String,
    pub(crate) image: String,
    pub(crate) node: &'a str,
    pub(crate) badge: Badge,
    detail: String,
    ports: Few<(u16, u16)>,
    cpu: String,
    memory: String,
    since: Option<Time>,
}

impl<'a> ContainerTable<'a> {
    pub(crate) fn new(context: &Context<'a>) -> Self {
        let (mut rows, notes) = containers(context);
        Self { pager: Pager::cut(&mut rows, context.address), rows, notes }
    }
}

/// Returns the matching containers, starting with those that need attention, and notes on what is missing.
pub(crate) fn containers<'a>(context: &Context<'a>) -> (Vec<ContainerRow<'a>>, Vec<String>) {
    let all = match context.measurements.containers.as_deref() {
        None => return (Vec::new(), Vec::new()),
        Some(Err(error)) => return (Vec::new(), vec![format!("The containers are unknown: {error}")]),
        Some(Ok(all)) => all,
    };

    let mut rows = Vec::new();
    let mut notes = Vec::new();
    for (node, reason) in &all.unanswered {
        notes.push(format!("The containers on {node} are unknown: {}.", short_line(reason, TEXT_BYTES_MAX)));
    }
    for node in &context.snapshot.nodes {
        let Some(listed) = all.nodes.get(&node.id.to_string()) else { continue };
        if listed.left_out > 0 {
            notes.push(format!("The list leaves out {} on {}.", counted(listed.left_out, "container"), node.name));
        }
        for container in &listed.containers {
            let term = context.term();
            if container.id.starts_with(term) || matches(term, [&*container.name, &container.image, &node.name]) {
                rows.push(row(context, &node.name, container));
            }
        }
    }

    rows.sort_by_cached_key(|row| (!row.badge.needs_attention(), row.badge.tone == "idle", row.name.clone()));
    (rows, notes)
}

fn row<'a>(context: &Context<'_>, node: &'a str, container: &StandaloneContainer) -> ContainerRow<'a> {
    let subject = format!("{node}/{}", container.name);
    let mut problems = context.snapshot.problems.iter();
    let has_problem = problems.any(|one| one.kind.subject_kind() == SubjectKind::Container && one.subject == subject);
    let usage = context.measurements.container_usage.get(&container.id);
    let since_ms = container.started_ms.max(container.finished_ms);

    ContainerRow {
        name: short_line(&container.name, TEXT_BYTES_MAX),
        image: short_line(&container.image, TEXT_BYTES_MAX),
        node,
        badge: badge(container, has_problem),
        detail: detail(container),
        ports: Few::new(container.ports.iter().copied(), PORTS_MAX).and_more(container.more_ports),
        cpu: usage.map_or_default(|usage| percent(usage.cpus)),
        memory: container.usage.map_or_default(|usage| bytes(usage.memory_bytes)),
        since: (since_ms > 0).then(|| Time::at(since_ms)),
    }
}

fn badge(container: &StandaloneContainer, has_problem: bool) -> Badge {
    match (container.status.as_str(), container.health.as_deref()) {
        ("restarting", _) => Badge::new("bad", "Restarting"),
        ("running", Some("unhealthy")) => Badge::new("bad", "Unhealthy"),
        _ if has_problem => Badge::new("bad", "Failing"),
        ("running", Some("starting")) => Badge::new("info", "Starting"),
        ("running", Some(_)) => Badge::new("ok", "Healthy"),
        ("running", None) => Badge::new("ok", "Running"),
        ("paused", _) => Badge::new("idle", "Paused"),
        ("created", _) => Badge::new("idle", "Created"),
        _ => Badge::new("idle", "Exited"),
    }
}

fn detail(container: &StandaloneContainer) -> String {
    let mut parts = Vec::new();
    if container.exit_code != 0 {
        parts.push(format!("exit code {}", container.exit_code));
    }
    if container.is_oom_killed {
        parts.push("out of memory".to_owned());
    }
    if container.restarts > 0 {
        parts.push(counted(container.restarts as usize, "restart"));
    }
    if !container.error.is_empty() {
        parts.push(short_line(&container.error, TEXT_BYTES_MAX));
    }
    parts.join(", ")
}
