//! Handles `/tasks`, which lists the tasks that nodes report and the slots that have no task yet.
//!
//! A slot without a task is shown as a pending task. It has the ID and the creation time with which its node will
//! start it ([`NextTask`]). The filter `history=all` adds the ended tasks from the nodes' log archives.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};
use std::ops::ControlFlow;

use axum::Json;
use axum::extract::State;
use axum::http::HeaderValue;
use axum::response::Response;
use bollard::models::{
    ContainerStatus, ObjectVersion, Task, TaskSpec as DockerTaskSpec, TaskSpecContainerSpec, TaskState as DockerState,
    TaskStatus,
};
use serde::Serialize;
use serde_json::Value;
use shoal_api::services::{CONDITION_LABEL, END_LABEL, PENDING_LABEL, STOP_LABEL, TaskCondition};
use shoal_api::status::WARNING_HEADER;
use shoal_api::timestamp::{now_ms, rfc3339};
use shoal_cluster::intent::model::node::Availability;
use shoal_cluster::intent::model::service::{Mode, Service};
use shoal_cluster::intent::model::verbatim::{Verbatim, finished_tasks_kept, task_history_limit};
use shoal_cluster::plan::next_task::{NextTask, after, stand_in};
use shoal_cluster::reports::task::{TaskReport, TaskState};
use shoal_cluster::view::TaskView;
use shoal_cluster::{NodeId, ObjectId, ServiceId, TaskId, Views};
use shoal_engine::log_archive::Selection;
use shoal_operations::describe::tasks::{condition_of, error_of, in_slot, spec_of};
use shoal_operations::describe::{attempts, jobs, stops};
use shoal_operations::monitoring::MonitoringAccess;
use shoal_operations::status::{Activity, Cause, ServiceStatus, SlotStatus};

use super::ports;
use super::spec::{answer, answer_each, show_spec_of_task};
use crate::archived_tasks::{self, Archived, Collected};
use crate::http::error::ApiError;
use crate::http::filters::Filters;
use crate::http::params::{Params, Segment};
use crate::lookup::{self, TypedId};
use crate::networks::attachments;

const FILTERS: &[&str] =
    &["id", "name", "label", "service", "node", "desired-state", "_up-to-date", "runtime", "history"];
/// Maximum number of pending slots in one response. This keeps the list readable if a service cannot be placed.
const PENDING_MAX: usize = 10_000;
const PENDING_WARNING: &str = "only the first 10000 pending tasks are listed: `shoal service ls` counts all tasks";

/// The parsed filters of a task list request.
#[derive(Debug, Default)]
struct TaskFilter {
    services: Option<BTreeSet<ServiceId>>,
    slot: Option<u32>,
    nodes: Option<BTreeSet<NodeId>>,
    /// Empty if every ID matches.
    ids: Vec<TypedId>,
    up_to_date: Option<bool>,
    /// Whether `--task-history-limit` applies.
    limits_history: bool,
    filters: Filters,
}

/// A task with its `NetworksAttachments` field, which the models lack.
#[derive(Debug, Serialize)]
struct TaskWithNetworks {
    #[serde(flatten)]
    task: Task,
    #[serde(rename = "NetworksAttachments", skip_serializing_if = "Vec::is_empty")]
    networks: Vec<attachments::TaskAttachment>,
    /// The ID that the task had before it got a node. Clients that have noted it can still use it.
    #[serde(skip)]
    unassigned_id: Option<TaskId>,
}

/// Dates the tasks of each slot, which it must get newest first.
///
/// Clients sort a slot's tasks by creation time, and nodes date new tasks accordingly. A task is backdated only if
/// that has failed, because a clock was wrong by more than a day or an earlier release recorded no creation time.
#[derive(Debug, Default)]
struct Dates {
    oldest_ms: HashMap<(ServiceId, u32), u64>,
}

impl Dates {
    /// Returns the creation times of reported tasks. Tasks without an origin are the oldest, and keep their order.
    fn of_all(&mut self, tasks: &[&TaskView]) -> HashMap<TaskId, u64> {
        // States and the times of their changes must not decide, because they change, for example after a restart.
        let mut reports: Vec<&TaskReport> = tasks.iter().map(|task| &task.report).collect();
        reports
            .sort_by_key(|report| Reverse(report.origin.map(|origin| (origin.number, origin.created_ms, report.id))));
        reports.into_iter().map(|report| (report.id, self.created_ms(report))).collect()
    }

    fn created_ms(&mut self, report: &TaskReport) -> u64 {
        let reported_ms = report.origin.map_or(report.since_ms, |origin| origin.created_ms);
        let oldest_ms = self.oldest_ms.entry((report.service, report.slot)).or_insert(u64::MAX);
        *oldest_ms = reported_ms.min(oldest_ms.saturating_sub(1));
        *oldest_ms
    }
}

/// `GET /tasks`
pub(crate) async fn list(State(node): State<MonitoringAccess>, params: Params) -> Result<Response, ApiError> {
    let views = node.cluster.views();
    let filter = TaskFilter::read(&params, &views, node.cluster.about.id)?;

    let mut archived = Collected::default();
    if filter.filters.has("history") {
        let services = filter.services.clone().map(Vec::from_iter);
        archived = archived_tasks::collect(&node, Selection { services, ..Selection::default() }).await;
        archived.tasks.retain(|task| views.task(&task.view.report.id).is_none());
        archived.tasks.sort_by_key(|task| Reverse(task.view.report.since_ms));
    }

    let mut is_cut = false;
    let mut response = answer_each(&node.cluster, |show| {
        let mut visited = visit(&views, &filter, show);
        is_cut = visited.is_cut;
        visit_archived(&views, &archived.tasks, &filter, &mut visited.dates, show);
    })?;
    if is_cut {
        response.headers_mut().insert(WARNING_HEADER, HeaderValue::from_static(PENDING_WARNING));
    }
    Ok(archived.gaps.report(response))
}

/// `GET /tasks/{id}`. Docker's client inspects the task of every log line, so this also finds archived tasks.
pub(crate) async fn inspect(
    State(node): State<MonitoringAccess>,
    Segment(id): Segment,
) -> Result<Json<Value>, ApiError> {
    let views = node.cluster.views();
    let full_id = match lookup::task(&views, &id) {
        Ok(task) => task.report.id.to_string(),
        Err(ApiError::NotFound(_)) => id,
        Err(error) => return Err(error),
    };
    if let Some(task) = find(&views, &full_id, None) {
        return answer(&node.cluster, &task);
    }

    let archived = archived_tasks::find(&node, &full_id).await?;
    answer(&node.cluster, &show_archived(&views, &archived, &mut Dates::default()))
}

fn visit_archived(
    views: &Views,
    tasks: &[Archived],
    filter: &TaskFilter,
    dates: &mut Dates,
    show: &mut dyn FnMut(TaskWithNetworks),
) {
    for archived in tasks {
        let view = &archived.view;
        let service = lookup::service_of(views, view);
        let task = show_archived(views, archived, dates);
        let shown = TaskWithNetworks { task, networks: Vec::new(), unassigned_id: lookup::unassigned_id(view) };
        if filter.service(view.report.service)
            && filter.node(Some(view.node))
            && filter.id(view.report.id, shown.unassigned_id)
            && filter.revision(views, view.report.revision, service)
            && filter.task(&shown, service.map(|service| service.spec.name.as_str()))
        {
            show(shown);
        }
    }
}

fn show_archived(views: &Views, archived: &Archived, dates: &mut Dates) -> Task {
    let view = &archived.view;
    let mut task = show(views, view, lookup::service_of(views, view), dates.created_ms(&view.report));
    if lookup::service_of(views, view).is_none() {
        let labels = task.labels.get_or_insert_default();
        labels.insert("com.docker.swarm.service.name".to_owned(), archived.service_name.clone());
    }

    // The service's history may no longer have the task's spec. Clients need to know whether the log has frames.
    let container = task.spec.get_or_insert_default().container_spec.get_or_insert_default();
    if container.image.as_ref().is_none_or(String::is_empty) {
        container.image = Some(archived.image.clone());
        container.tty = Some(archived.tty);
    }
    task
}

/// Returns the task with this ID or short ID. Passing the task's node makes the search faster.
pub(crate) fn find(views: &Views, id: &str, on: Option<NodeId>) -> Option<impl Serialize + use<>> {
    let typed = TypedId::new(id);
    // The IDs of pending tasks are not indexed, so they have to be searched in all slots.
    let reported = lookup::task_with_id(views, id).map(|task| &task.report);
    let filter = TaskFilter {
        services: reported.map(|report| [report.service].into()),
        slot: reported.map(|report| report.slot),
        nodes: on.map(|node| [node].into()),
        ids: vec![typed],
        ..TaskFilter::default()
    };

    let mut found = None;
    visit(views, &filter, &mut |shown| {
        let is_own = shown.task.id.as_deref().and_then(ObjectId::parse).is_some_and(|id| typed.is_short_for(id.0));
        if is_own || (found.is_none() && shown.unassigned_id.is_some_and(|id| typed.is_short_for(id.0))) {
            found = Some(shown);
        }
    });
    found
}

impl TaskFilter {
    fn read(params: &Params, views: &Views, own: NodeId) -> Result<Self, ApiError> {
        let filters = Filters::read(params, FILTERS)?;
        let named: Vec<&Service> =
            filters.values("service").map(|text| lookup::service(views, text)).collect::<Result<_, _>>()?;

        // As in Swarm, label filters match the service's labels. Clients use this to find the tasks of a stack.
        let labelled =
            |service: &&Service| filters.labels("label", |key| service.spec.labels.get(key).map(String::as_str));
        let services = if !named.is_empty() {
            Some(named.into_iter().filter(labelled).map(|service| service.id).collect())
        } else if filters.has("label") {
            Some(views.services.iter().filter(labelled).map(|service| service.id).collect())
        } else {
            None
        };

        let nodes: BTreeSet<_> = filters
            .values("node")
            .map(|text| Ok(lookup::node(views, own, text)?.id))
            .collect::<Result<_, ApiError>>()?;

        filters.check("desired-state", is_desired_state)?;
        filters.check("history", |extent| extent == "all")?;
        Ok(Self {
            services,
            slot: None,
            nodes: (!nodes.is_empty()).then_some(nodes),
            ids: filters.values("id").map(TypedId::new).collect(),
            up_to_date: filters.flag("_up-to-date")?,
            limits_history: !filters.has("history"),
            filters,
        })
    }

    fn service(&self, id: ServiceId) -> bool {
        self.services.as_ref().is_none_or(|services| services.contains(&id))
    }

    fn slot(&self, slot: u32) -> bool {
        self.slot.is_none_or(|only| only == slot)
    }

    fn id(&self, id: TaskId, unassigned_id: Option<TaskId>) -> bool {
        let matches =
            |typed: &TypedId| typed.is_prefix_of(id.0) || unassigned_id.is_some_and(|id| typed.is_short_for(id.0));
        self.ids.is_empty() || self.ids.iter().any(matches)
    }

    /// Returns the reported tasks of the selected slots, in the order of the views.
    fn reported<'a>(&self, views: &'a Views) -> Vec<&'a TaskView> {
        let is_selected = |task: &&TaskView| self.slot(task.report.slot);
        match &self.services {
            Some(services) => services.iter().flat_map(|id| views.tasks_of(id)).filter(is_selected).collect(),
            None => views.tasks.iter().filter(is_selected).collect(),
        }
    }

    /// Returns the selected services, in the order of the views.
    fn existing_services<'a>(&self, views: &'a Views) -> Vec<&'a Service> {
        let Some(ids) = &self.services else { return views.services.iter().collect() };
        let mut services: Vec<&Service> = ids.iter().filter_map(|id| views.service(id)).collect();
        services.sort_by(|one, other| one.spec.name.cmp(&other.spec.name));
        services
    }

    /// Returns `true` if the node filter matches. `None` stands for a task that has no node yet.
    fn node(&self, id: Option<NodeId>) -> bool {
        self.nodes.as_ref().is_none_or(|nodes| id.is_some_and(|id| nodes.contains(&id)))
    }

    fn revision(&self, views: &Views, revision: u64, service: Option<&Service>) -> bool {
        // While a rollout is paused, every running revision counts as up to date.
        let is_current = |service: &Service| views.verdict(&service.id).is_paused() || service.revision == revision;
        self.up_to_date.is_none_or(|filter| filter == service.is_some_and(is_current))
    }

    fn task(&self, shown: &TaskWithNetworks, service_name: Option<&str>) -> bool {
        let task = &shown.task;
        let name = format!("{}.{}", service_name.unwrap_or_default(), task.slot.unwrap_or_default());
        let desired = task.desired_state.map_or_default(|state| word(state).to_owned());
        self.filters.any("name", |prefix| name.starts_with(prefix))
            && self.filters.any("desired-state", |state| state.eq_ignore_ascii_case(&desired))
            && self.filters.any("runtime", |runtime| runtime == "container")
    }
}

/// Returns `true` if `text` is a valid desired state.
fn is_desired_state(text: &str) -> bool {
    text.to_ascii_lowercase().parse::<bollard::models::TaskState>().is_ok()
}

fn word(state: DockerState) -> &'static str {
    match state {
        DockerState::RUNNING => "running",
        DockerState::COMPLETE => "complete",
        // shoal produces no other desired state.
        _ => "shutdown",
    }
}

struct Visited {
    dates: Dates,
    /// Whether pending tasks were left out.
    is_cut: bool,
}

/// Calls `show` for each matching task. There can be thousands, so they are not collected.
fn visit(views: &Views, filter: &TaskFilter, show: &mut dyn FnMut(TaskWithNetworks)) -> Visited {
    let mut show = |service: Option<&Service>, task: TaskWithNetworks| {
        if filter.task(&task, service.map(|service| service.spec.name.as_str())) {
            show(task);
        }
    };

    let dates = visit_reported(views, filter, &mut show);
    let is_cut = filter.nodes.is_none() && visit_pending(views, filter, &mut show).is_break();
    Visited { dates, is_cut }
}

/// A callback that receives a task's service (if it still exists) and the task.
type Show<'a> = dyn FnMut(Option<&Service>, TaskWithNetworks) + 'a;

fn visit_reported(views: &Views, filter: &TaskFilter, shown: &mut Show<'_>) -> Dates {
    // Live tasks come first, and the other tasks keep their order from the views, newest first.
    let mut order = filter.reported(views);
    order.sort_by_key(|task| (task.report.service, task.report.slot, !is_live(task)));
    if filter.limits_history {
        limit_history(&mut order, &views.settings.verbatim);
    }

    let mut dates = Dates::default();
    let created_ms = dates.of_all(&order);
    for view in order {
        let report = &view.report;
        let service = views.service(&report.service);
        let revision = filter.revision(views, report.revision, service);

        if revision && filter.node(Some(view.node)) && filter.id(report.id, lookup::unassigned_id(view)) {
            let task = show(views, view, service, created_ms[&report.id]);
            let networks = service.map_or_default(|service| attachments::of_task(views, service, view));
            shown(service, TaskWithNetworks { task, networks, unassigned_id: lookup::unassigned_id(view) });
        }
    }
    dates
}

/// Removes the finished tasks beyond the history limit from a list that has the newest tasks of each slot first.
fn limit_history(tasks: &mut Vec<&TaskView>, settings: &Verbatim) {
    let slot_limit = task_history_limit(settings).unwrap_or(usize::MAX);
    // A node applies a lower limit only when its tasks next change.
    let node_limit = finished_tasks_kept(settings);

    let mut in_slots: HashMap<(ServiceId, u32), usize> = HashMap::new();
    let mut on_nodes: HashMap<(ServiceId, u32, NodeId), usize> = HashMap::new();
    tasks.retain(|task| {
        let report = &task.report;
        let in_slot = in_slots.entry((report.service, report.slot)).or_default();
        *in_slot += 1;
        if !report.state.is_final() {
            return true;
        }

        let on_node = on_nodes.entry((report.service, report.slot, task.node)).or_default();
        *on_node += 1;
        *in_slot <= slot_limit && *on_node <= node_limit
    });
}

/// Returns `true` if a task is desired, reachable and neither stopping nor finished.
fn is_live(task: &TaskView) -> bool {
    task.desired && task.reachable && !task.report.state.is_final() && task.report.state != TaskState::Stopping
}

/// Returns `true` if a task still serves clients although its slot is not assigned to its node: the slot keeps it, or
/// the service has a stop delay and the slot is moving.
///
/// Proxies route only to tasks whose desired state is `running`, and would otherwise find no task.
fn awaits_successor(views: &Views, task: &TaskView, service: Option<&Service>) -> bool {
    let Some(service) = service.filter(|service| service.spec.has_slot(task.report.slot)) else { return false };
    // A paused node keeps the outdated task of a global service, and clients must not wait for it to stop.
    let is_paused = views.nodes.get(&task.node).is_some_and(|node| node.spec.availability == Availability::Pause);
    let is_left_out = service.spec.mode == Mode::Global && is_paused && task.report.revision != service.revision;
    let is_stranded = is_left_out || views.keeps_old_task(service, task.report.slot);
    task.reachable && task.report.state == TaskState::Running && (is_stranded || service.spec.has_stop_delay())
}

fn show(views: &Views, task: &TaskView, service: Option<&Service>, created_ms: u64) -> Task {
    let report = &task.report;
    let job = service.is_some_and(|service| service.spec.mode.is_job());
    let desired = if job && (is_live(task) || report.state == TaskState::Complete) {
        DockerState::COMPLETE
    } else if is_live(task) || awaits_successor(views, task, service) {
        DockerState::RUNNING
    } else {
        DockerState::SHUTDOWN
    };

    let labels = label(END_LABEL, report.end())
        .chain(label(CONDITION_LABEL, condition_of(views, task)))
        .chain(label(STOP_LABEL, stops::reason_of(report)));

    Task {
        id: Some(report.id.to_string()),
        version: Some(ObjectVersion { index: Some(report.since_ms) }),
        created_at: Some(rfc3339(created_ms)),
        updated_at: Some(rfc3339(report.since_ms)),
        labels: Some(labels.collect()),
        spec: Some(task_spec(service, report.revision)),
        service_id: Some(report.service.to_string()),
        slot: service.map_or_else(|| Some(i64::from(report.slot)), |service| slot_shown(service, report.slot)),
        node_id: Some(task.node.to_string()),
        status: Some(status(views, task, service)),
        desired_state: Some(desired),
        job_iteration: service
            .filter(|service| service.spec.mode.is_job())
            .map(|job| jobs::iteration(job, report.revision)),
        ..Task::default()
    }
}

/// Returns the label for a code, if there is one.
fn label(name: &str, code: Option<impl Serialize>) -> impl Iterator<Item = (String, String)> {
    let Ok(Value::String(word)) = serde_json::to_value(code) else { return None.into_iter() };
    Some((name.to_owned(), word)).into_iter()
}

/// Returns a task's spec in Docker's format, or an empty spec if it is unknown.
fn task_spec(service: Option<&Service>, revision: u64) -> DockerTaskSpec {
    let spec = service.and_then(|service| Some(show_spec_of_task(service, spec_of(service, revision)?)));
    spec.unwrap_or_else(|| DockerTaskSpec {
        container_spec: Some(TaskSpecContainerSpec { image: Some(String::new()), ..Default::default() }),
        ..DockerTaskSpec::default()
    })
}

fn status(views: &Views, task: &TaskView, service: Option<&Service>) -> TaskStatus {
    let report = &task.report;
    let (state, message) = match report.state {
        state if !state.is_final() && views.removed.contains_key(&task.node) => {
            (DockerState::ORPHANED, "its node was removed")
        }
        TaskState::Accepted => (DockerState::ACCEPTED, "accepted"),
        TaskState::Preparing => (DockerState::PREPARING, "preparing"),
        TaskState::Starting => (DockerState::STARTING, "starting"),
        TaskState::Running => (DockerState::RUNNING, "started"),
        TaskState::Stopping => (DockerState::RUNNING, "stopping"),
        TaskState::Complete => (DockerState::COMPLETE, "finished"),
        TaskState::Failed => (DockerState::FAILED, "started"),
        TaskState::Shutdown => (DockerState::SHUTDOWN, "shutdown"),
    };

    // Clients take an error for a failure, so the reason for a stop is part of the message.
    let message = match stops::reason_of(report) {
        Some(reason) => format!("{message}: {reason}"),
        None => message.to_owned(),
    };

    let last = attempts::end_of(views, report);
    let error = error_of(views, task).into_iter().chain(last).reduce(|error, last| format!("{error}; {last}"));
    // A task stays in the starting state until its container has passed the health check.
    let has_container = report.state >= TaskState::Starting;

    TaskStatus {
        timestamp: Some(rfc3339(report.since_ms)),
        state: Some(state),
        message: Some(message),
        err: error,
        container_status: has_container.then(|| ContainerStatus {
            container_id: Some(report.id.to_string()),
            pid: None,
            exit_code: report.exit_code.map(i64::from),
        }),
        port_status: service
            .filter(|_| is_live(task) && report.state == TaskState::Running)
            .and_then(|of| ports::of_task(views, of)),
    }
}

/// Shows slots without a task as pending tasks. Skips slots whose last task is listed and will not be restarted.
/// Breaks if there are too many.
fn visit_pending(views: &Views, filter: &TaskFilter, shown: &mut Show<'_>) -> ControlFlow<()> {
    let mut left = PENDING_MAX;
    for service in filter.existing_services(views) {
        // Clients inspect every task of a service, which must not compute the status of all slots each time.
        let has_task = filter.slot.is_some_and(|slot| is_taken(in_slot(views, (service.id, slot))));
        if has_task || !filter.revision(views, service.revision, Some(service)) {
            continue;
        }

        let status = ServiceStatus::of(views, service, now_ms());
        let free = status.slots.iter().filter(|slot| filter.slot(slot.number) && needs_row(&status, slot));
        for slot in free {
            if left == 0 {
                return ControlFlow::Break(());
            }
            left -= 1;
            if let Some(task) = show_pending(&status, slot, filter) {
                shown(Some(service), task);
            }
        }
    }
    ControlFlow::Continue(())
}

fn is_taken(tasks: &[TaskView]) -> bool {
    tasks.iter().any(|task| task.desired && task.reachable)
}

/// Returns `true` if no listed task stands for a slot.
fn needs_row(status: &ServiceStatus<'_>, slot: &SlotStatus<'_>) -> bool {
    let key = (status.service.id, slot.number);
    let last = status.views.attempts.get(&key).and_then(|past| attempts::last_of(status.views, key, past));
    !(is_taken(slot.tasks) || (slot.is_over() && last.is_some()))
}

fn show_pending(status: &ServiceStatus<'_>, slot: &SlotStatus<'_>, filter: &TaskFilter) -> Option<TaskWithNetworks> {
    let ServiceStatus { views, service, .. } = *status;
    let earlier: Vec<&TaskReport> = slot.tasks.iter().map(|task| &task.report).collect();
    let unassigned = NextTask::of(service, slot.number, stand_in(service, views.members.iter())?, &earlier);
    let assignee = slot.node.and_then(|node| views.member(&node));
    let next = assignee.map_or(unassigned, |member| NextTask::of(service, slot.number, member, &earlier));
    if !filter.id(next.id, Some(unassigned.id)) {
        return None;
    }

    // Clients must sort the task after the slot's other tasks, even if those were dated by a fast clock.
    let since = earlier.iter().map(|task| after(task)).fold(next.created_ms.min(status.now_ms), u64::max);
    let mut task = pending_task(service, slot.number, next.id, since);

    let state = match slot.activity {
        Activity::Finished => DockerState::COMPLETE,
        Activity::GivenUp(_) => DockerState::FAILED,
        Activity::Failing(_) | Activity::Starting(Cause::Exited(_)) => DockerState::READY,
        Activity::Steady | Activity::Starting(_) | Activity::Waiting(_) => DockerState::PENDING,
    };
    let code = slot.pending_code();
    let condition = matches!(slot.activity, Activity::GivenUp(Cause::Exited(_))).then_some(TaskCondition::GivenUp);

    // Clients take an error for a reason to stop waiting, so a task that is on its way has none.
    task.status = Some(pending_status(since, state, code.and_then(|_| status.reason(slot))));
    task.labels = Some(label(PENDING_LABEL, code).chain(label(CONDITION_LABEL, condition)).collect());
    if slot.is_over() {
        task.desired_state = Some(DockerState::SHUTDOWN);
    }
    // The Docker CLI reads the nodes of a global job's tasks only once, so they must be set from the start.
    if service.spec.mode.is_global() || state != DockerState::PENDING {
        task.node_id = slot.node.map(|node| node.to_string());
    }
    Some(TaskWithNetworks { task, networks: Vec::new(), unassigned_id: Some(unassigned.id) })
}

/// Returns the slot number that Docker shows. Tasks of global services have none.
fn slot_shown(service: &Service, slot: u32) -> Option<i64> {
    (!service.spec.mode.is_global()).then_some(i64::from(slot))
}

fn pending_status(since_ms: u64, state: DockerState, error: Option<String>) -> TaskStatus {
    let message = if state == DockerState::PENDING { "waiting for a node" } else { "started before" };
    TaskStatus {
        timestamp: Some(rfc3339(since_ms)),
        state: Some(state),
        message: Some(message.to_owned()),
        err: error,
        ..TaskStatus::default()
    }
}

fn pending_task(service: &Service, slot: u32, id: TaskId, since_ms: u64) -> Task {
    let since = rfc3339(since_ms);
    let job = service.spec.mode.is_job();

    Task {
        id: Some(id.to_string()),
        version: Some(ObjectVersion { index: Some(service.index) }),
        created_at: Some(since.clone()),
        updated_at: Some(since.clone()),
        labels: Some(Default::default()),
        spec: Some(show_spec_of_task(service, &service.spec.task)),
        service_id: Some(service.id.to_string()),
        slot: slot_shown(service, slot),
        desired_state: Some(if job { DockerState::COMPLETE } else { DockerState::RUNNING }),
        job_iteration: job.then(|| jobs::iteration(service, service.revision)),
        ..Task::default()
    }
}
