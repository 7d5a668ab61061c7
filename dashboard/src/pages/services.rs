//! The list of services by stack, and the page of one service or job.

use askama::Template;
use shoal_api::escape::short_line;
use shoal_api::services::ServiceVersion;
use shoal_api::status::FailedProbe;
use shoal_client::ClientError;

use super::jobs::ShownSchedule;
use super::{Content, Context};
use crate::actions;
use crate::address::matches;
use crate::format::counted;
use crate::history::Subject;
use crate::snapshot::Service;
use crate::specs::{Changes, Fields, Group};
use crate::widgets::{
    Badge, Canary, Charts, Empty, Pager, Problems, Prose, Search, ServiceTable, Squares, TaskTable, Time,
};

const STACK_NAME_BYTES_MAX: usize = 200;

#[derive(Template)]
#[template(path = "services.html")]
struct List<'a> {
    search: Search<'a>,
    stacks: Vec<Stack<'a>>,
    pager: Pager,
    empty: Empty,
}

struct Stack<'a> {
    /// `None` for the services that belong to no stack.
    label: Option<&'a str>,
    name: String,
    summary: String,
    table: ServiceTable<'a>,
}

#[derive(Template)]
#[template(path = "service.html")]
struct Detail<'a> {
    service: &'a Service,
    badge: Badge,
    actions: Vec<(&'static str, &'static str)>,
    problems: Problems,
    probe: Option<&'a FailedProbe>,
    /// The number of running tasks.
    progress: String,
    rollout: Option<Prose>,
    /// The percentage of updated tasks during a rollout.
    rollout_percent: Option<u64>,
    canary: Option<Canary<'a>>,
    squares: Squares,
    schedule: Option<ShownSchedule<'a>>,
    charts: Charts<'a>,
    tasks: TaskTable<'a>,
    versions: Vec<Version>,
    groups: Vec<Group>,
}

struct Version {
    number: u64,
    state: String,
    author: String,
    written: Time,
    /// The changes in one line. Unlike the table, it includes new contents of secrets and configs.
    summary: String,
    /// `None` for the oldest version.
    changes: Option<Changes>,
}

pub(super) fn none_yet() -> Empty {
    Empty::new("No services yet", "Create a service, or deploy a Compose file with shoal stack deploy.")
        .with_command("shoal service create --name web --replicas 3 -p 8080:80 nginx:alpine")
}

pub(super) fn list(context: &Context<'_>) -> Content {
    let snapshot = context.snapshot;
    let mut services: Vec<&Service> = snapshot.services.iter().filter(|service| !service.is_job).collect();
    let empty = if services.is_empty() { none_yet() } else { Empty::no_matches() };

    services.retain(|service| {
        matches(
            context.term(),
            [&service.name, &service.image]
                .into_iter()
                .chain(&service.stack)
                .chain(&service.routes)
                .map(String::as_str),
        )
    });
    services.sort_by_key(|service| (service.stack.is_none(), &service.stack));
    let pager = Pager::cut(&mut services, context.address);

    let stacks = services.chunk_by(|one, other| one.stack == other.stack).map(|services| {
        let label = services[0].stack.as_deref();
        let running: u64 = services.iter().map(|service| service.running).sum();
        let wanted: u64 = services.iter().map(|service| service.wanted).sum();
        Stack {
            label,
            name: short_line(label.unwrap_or("Without a stack"), STACK_NAME_BYTES_MAX),
            summary: format!(
                "{} · {running} of {} running",
                counted(services.len(), "service"),
                counted(wanted as usize, "task")
            ),
            table: ServiceTable::new(snapshot, services),
        }
    });

    let page = List { search: context.search("Search services"), stacks: stacks.collect(), pager, empty };
    Content::new("Services", "Services", &page)
}

pub(super) async fn show(context: &Context<'_>, name: &str) -> Result<Content, ClientError> {
    let snapshot = context.snapshot;
    let Some(service) = snapshot.service(name) else { return Ok(Content::not_found("This service")) };
    let history = context.api.service_history(&service.id.to_string(), true).await?;
    let specs: Vec<Fields> =
        history.iter().map(|version| Fields::of(version.spec.as_ref(), &snapshot.networks)).collect();

    let progress = if service.is_job {
        format!("{} running, {} completed", service.running, service.completed)
    } else {
        format!("{} of {} running", service.running, counted(service.wanted as usize, "task"))
    };
    let open_rollout = service.active_rollout().filter(|rollout| rollout.verdict.is_open());

    let page = Detail {
        service,
        badge: Badge::of_service(service),
        actions: if context.may_change(service.stack.as_deref()) { actions::offered(service) } else { Vec::new() },
        problems: Problems::new(
            context,
            snapshot
                .problems
                .iter()
                .flat_map(|problem| problem.with_effects())
                .filter(|problem| service.is_affected_by(problem)),
        ),
        probe: context.measurements.probe.as_ref(),
        progress,
        rollout: service.active_rollout().map(|rollout| Prose(rollout.message.clone())),
        rollout_percent: open_rollout.map(|rollout| 100 * u64::from(rollout.updated) / u64::from(rollout.total.max(1))),
        canary: context.measurements.canary.as_ref().map(Canary::new),
        squares: Squares::of_service(snapshot, service, Squares::limit_for(1)),
        schedule: service.schedule.as_ref().map(ShownSchedule::new),
        charts: Charts::new(
            context,
            Subject::Service(service.name.clone()),
            &[service],
            context.measurements.load_of_tasks(),
        )
        .await,
        tasks: TaskTable::new(context, service.tasks.iter().map(|task| (service, task)).collect()),
        versions: history
            .iter()
            .enumerate()
            .map(|(index, version)| show_version(version, &specs[index], specs.get(index + 1)))
            .collect(),
        groups: specs.first().map_or_default(Fields::groups),
    };
    Ok(Content::new(if service.is_job { "Jobs" } else { "Services" }, &service.name, &page))
}

fn show_version(version: &ServiceVersion, fields: &Fields, previous: Option<&Fields>) -> Version {
    let changes = previous.map(|previous| fields.changes_since(previous));

    Version {
        number: version.version,
        state: version.state.replace('_', " "),
        author: match &version.user {
            Some(user) => format!("{user} on {}", version.author),
            None => format!("on {}", version.author),
        },
        written: Time::parse(&version.written_at),
        summary: short_line(&version.changes.join(", "), 120),
        changes,
    }
}
