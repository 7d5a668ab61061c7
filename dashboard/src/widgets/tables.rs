//! The tables of services and of tasks.

use askama::Template;
use askama::filters::HtmlSafe;
use shoal_api::escape::short_line;

use super::{Badge, DETAIL_BYTES_MAX, Pager, Prose, Squares, Time};
use crate::format::{bytes, percent};
use crate::pages::Context;
use crate::snapshot::{Service, Snapshot, Task};

/// The maximum number of squares and of ports in the row of a service.
const SQUARES_MAX: usize = 24;
const PORTS_MAX: usize = 3;

#[derive(Template)]
#[template(path = "widgets/service_table.html")]
pub(crate) struct ServiceTable<'a> {
    rows: Vec<ServiceRow<'a>>,
}

struct ServiceRow<'a> {
    service: &'a Service,
    badge: Badge,
    squares: Squares,
    ports: String,
    updated: Time,
}

impl<'a> ServiceTable<'a> {
    pub(crate) fn new(snapshot: &Snapshot, services: &[&'a Service]) -> Self {
        let row = |service: &&'a Service| {
            let mut ports: Vec<&str> = service.ports.iter().take(PORTS_MAX).map(String::as_str).collect();
            ports.extend((service.ports.len() > PORTS_MAX).then_some("…"));
            ServiceRow {
                service,
                badge: Badge::of_service(service),
                squares: Squares::of_service(snapshot, service, SQUARES_MAX),
                ports: ports.join(", "),
                updated: Time::at(service.updated_ms),
            }
        };
        Self { rows: services.iter().map(row).collect() }
    }
}

#[derive(Template)]
#[template(path = "widgets/task_table.html")]
pub(crate) struct TaskTable<'a> {
    rows: Vec<TaskRow<'a>>,
    pager: Pager,
}

struct TaskRow<'a> {
    name: String,
    /// The page of the task, or of the service if the slot has no task. `None` if that page is open.
    link: Option<String>,
    node: Option<&'a str>,
    badge: Badge,
    is_history: bool,
    is_outdated: bool,
    detail: Prose,
    cpu: String,
    memory: String,
    since: Option<Time>,
}

impl<'a> TaskTable<'a> {
    /// Lists the tasks that need attention first, and the history last.
    pub(crate) fn new(context: &Context<'a>, mut tasks: Vec<(&'a Service, &'a Task)>) -> Self {
        tasks.sort_by_key(|(_, task)| {
            let newest_first = std::cmp::Reverse(task.since_ms.filter(|_| task.state.is_history()));
            (task.state.is_history(), newest_first, task.id.is_some() && !task.is_failing)
        });
        let pager = Pager::cut(&mut tasks, context.address);

        let snapshot = context.snapshot;
        let row = |(service, task): (&'a Service, &'a Task)| {
            let is_history = task.state.is_history();
            let usage = task.id.filter(|_| !is_history).and_then(|id| context.measurements.tasks.get(&id.to_string()));
            let link = task.id.map_or_else(|| format!("/services/{}", service.name), |id| format!("/tasks/{id}"));
            TaskRow {
                name: snapshot.task_name(service, task),
                link: (link != context.address.path).then_some(link),
                node: task.node.map(|node| snapshot.nodes[node].name.as_str()),
                badge: Badge::of_task(service, task),
                is_history,
                is_outdated: task.is_outdated && !is_history,
                detail: Prose(short_line(&task.detail, DETAIL_BYTES_MAX)),
                cpu: usage.map_or_default(|usage| percent(usage.cpus)),
                memory: usage.map_or_default(|usage| bytes(usage.memory_bytes)),
                since: task.since_ms.map(Time::at),
            }
        };
        Self { rows: tasks.into_iter().map(row).collect(), pager }
    }
}

impl HtmlSafe for ServiceTable<'_> {}
impl HtmlSafe for TaskTable<'_> {}
