//! Describes tasks: their slots, specs, errors and container labels.

use std::collections::BTreeMap;

use shoal_api::services::{NODE_DOWN, TaskCondition};
use shoal_cluster::intent::model::service::{Mode, Service, TaskSpec};
use shoal_cluster::reports::symptoms::Symptom;
use shoal_cluster::reports::task::{End, TaskReport, TaskState};
use shoal_cluster::view::TaskView;
use shoal_cluster::{ServiceId, Views};
use shoal_engine::container::description::event_attributes;
use shoal_engine::executor::settings::SwarmLabels;

use super::names::{container_name, image_text, service_of};
use super::{attempts, jobs};
use crate::access::may_quote;

/// Returns a service's slot numbers. For a global service, each slot stands for a node.
pub fn numbers(views: &Views, service: &Service) -> Vec<u32> {
    match service.spec.mode {
        Mode::Replicated => (1..=service.spec.replicas).collect(),
        Mode::ReplicatedJob { .. } => jobs::open(views, service),
        Mode::Global | Mode::GlobalJob => views.assignments.slots(&service.id).map(|(slot, _)| slot).collect(),
    }
}

/// Returns the reported tasks of one slot.
pub fn in_slot(views: &Views, (service, slot): (ServiceId, u32)) -> &[TaskView] {
    let tasks = views.tasks_of(&service);
    let start = tasks.partition_point(|task| task.report.slot < slot);
    let end = tasks.partition_point(|task| task.report.slot <= slot);
    &tasks[start..end]
}

/// Returns the task spec of a revision, or `None` if the revision is no longer in the service's history.
pub fn spec_of(service: &Service, revision: u64) -> Option<&TaskSpec> {
    let run = service.scheduled.as_ref().and_then(|scheduled| scheduled.runs.find(revision));
    let revision = run.map_or(revision, |run| run.spec);

    let kept = service.history.iter().map(|kept| (kept.revision, &kept.spec.task));
    let mut all = std::iter::once((service.spec_revision(), &service.spec.task)).chain(kept);
    all.find_map(|(number, spec)| (number == revision).then_some(spec))
}

fn is_lost(task: &TaskView) -> bool {
    !task.reachable && !task.report.state.is_final()
}

/// Returns the fact that decides whether a client keeps waiting for a task.
pub fn condition_of(views: &Views, task: &TaskView) -> Option<TaskCondition> {
    if is_lost(task) {
        return Some(TaskCondition::NodeDown);
    }
    if task.report.is_overdue() {
        return Some(TaskCondition::Overdue);
    }
    attempts::end_of(views, &task.report).map(|_| TaskCondition::GivenUp)
}

/// Returns `true` if a running task has listened only at a loopback address for too long.
pub fn is_unreachable(views: &Views, task: &TaskView) -> bool {
    // The symptom appears at once, and the node adds the error when it has waited long enough.
    let symptoms = views.symptoms.get(&task.node);
    let is_on_loopback = symptoms.is_some_and(|all| all.contains_key(&Symptom::LoopbackOnly(task.report.id)));
    is_on_loopback && !task.report.error.is_empty()
}

/// Returns the reason why a task has failed or is lost.
pub fn error_of(views: &Views, task: &TaskView) -> Option<String> {
    let report = &task.report;
    match (reported_error(views, report), report.exit_code) {
        _ if is_lost(task) => Some(NODE_DOWN.to_owned()),
        ("", Some(code)) if report.state == TaskState::Failed => Some(format!("task: non-zero exit ({code})")),
        ("", _) => None,
        // The error can quote an image, and the Docker CLI prints it as it is.
        (error, _) => Some(shoal_api::escape::line(error)),
    }
}

/// Returns the error that a task's node has reported, unless it may quote a value that the caller must not see.
pub(super) fn reported_error<'a>(views: &Views, report: &'a TaskReport) -> &'a str {
    let has_run = report.is_overdue() || report.end().is_some_and(|end| end != End::NeverStarted);
    if has_run || report.error.is_empty() || may_quote(views, &report.service) {
        return &report.error;
    }

    // The runtimes, templates and plugins quote values in different ways, so the whole text is replaced.
    match report.exit_code {
        Some(126) => "cannot run the command, or cannot enter its working directory",
        Some(127) => "the command or its interpreter is not in the image",
        _ => "cannot start the task: `shoal service ps --no-trunc` shows the reason to those who manage the service",
    }
}

/// Returns the spec that a task runs, which can be older than the service's spec. `None` if it left the history.
pub fn spec_of_task<'a>(views: &'a Views, task: &TaskView) -> Option<&'a TaskSpec> {
    spec_of(service_of(views, task)?, task.report.revision)
}

/// Returns a container's labels: the container labels from the service spec, and Swarm's standard labels.
pub fn labels(views: &Views, task: &TaskView) -> BTreeMap<String, String> {
    let report = &task.report;
    let service = service_of(views, task);
    let mut labels = spec_of_task(views, task).map_or_default(|spec| spec.labels.clone());
    let name = service.map_or_else(|| report.service.to_string(), |service| service.spec.name.to_string());

    let swarm = SwarmLabels {
        node: task.node,
        service: report.service,
        service_name: name,
        task: report.id,
        task_name: container_name(views, task),
    };
    swarm.add_to(&mut labels);
    labels
}

/// Returns the attributes of a container's events: its labels, name and image.
pub fn attributes(views: &Views, task: &TaskView) -> BTreeMap<String, String> {
    let image = spec_of_task(views, task).map_or_default(|spec| image_text(&spec.image));
    event_attributes(labels(views, task), &container_name(views, task), &image)
}
