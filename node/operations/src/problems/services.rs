//! Finds the services whose tasks are missing, keep crashing, or run out of memory or processes.

use shoal_api::problems::{Problem, ProblemKind};
use shoal_cluster::Views;
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::reports::symptoms::Symptom;
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::view::TaskView;

use super::{Fix, placement, problem, reporters, slots, task_with};
use crate::describe::advice::{Change, Edit};
use crate::describe::names::node_name;
use crate::describe::{tasks, workers};
use crate::status::{Activity, ServiceStatus};

pub(super) fn of(status: &ServiceStatus<'_>) -> Vec<Problem> {
    let ServiceStatus { views, service, .. } = *status;
    let missing = degraded(status).or_else(|| placement::blocked(status));
    let failing = out_of_memory(views, service).or_else(|| crash_loop(views, service));
    missing.into_iter().chain(failing).collect()
}

fn degraded(status: &ServiceStatus<'_>) -> Option<Problem> {
    let slot = match status.missing().find(|slot| !matches!(slot.activity, Activity::Starting(_))) {
        Some(unexpected) => unexpected,
        None if is_outage(status) => status.missing().next()?,
        None => return None,
    };

    let name = status.service.spec.name.as_str();
    let summary = format!("Service {name} has {} of {} tasks running", status.working(), status.wanted());
    Some(problem(ProblemKind::ServiceDegraded, name, &summary, &slots::cause(status, slot), slots::fix(status, slot)))
}

/// Returns `true` if clients lose a service while all its slots start. Nobody depends on a service that has never
/// run, and a worker is expected to pause between two runs.
fn is_outage(status: &ServiceStatus<'_>) -> bool {
    let ServiceStatus { views, service, .. } = *status;
    status.working() == 0
        && views.tasks_of(&service.id).iter().any(|task| task.report.state > TaskState::Starting)
        && !status.missing().all(|slot| workers::exits_on_purpose(views, service, slot.number))
}

fn out_of_memory(views: &Views, service: &Service) -> Option<Problem> {
    let (task, _) = affected_task(views, service, Symptom::OomKills(service.id))?;
    let name = service.spec.name.as_str();
    let limit = match slots::reached_limit(views, service, &task.node) {
        Some(bytes) => format!("The limit is {} MiB.", bytes.div_ceil(1 << 20)),
        None => "The service has not reached a limit of its own, but the node's memory is full.".to_owned(),
    };

    let summary = format!("Service {name} keeps running out of memory");
    let cause = format!("Its processes on {} were OOM killed repeatedly. {limit}", node_name(views, &task.node));
    Some(problem(ProblemKind::OutOfMemory, name, &summary, &cause, slots::more_memory(views, service, &task.node)))
}

pub(super) fn process_limit(views: &Views, service: &Service) -> Option<Problem> {
    let (task, _) = task_with(views, service, Symptom::ProcessLimit)?;
    let limit = tasks::spec_of(service, task.report.revision)?.limits.pids_max?;
    let name = service.spec.name.as_str();
    let cause = format!(
        "{} keeps reaching its limit of {limit} processes and threads, and cannot start more.",
        slots::task_on_node(views, service, task)
    );

    let doubled = limit.saturating_mul(2).to_string();
    let edit = Edit::Set("deploy.resources.limits.pids", &doubled);
    let change = Change::update(&service.spec, &format!("--limit-pids {doubled}"), &[edit]);
    let fix = Fix::change("Unless the application leaks processes, raise the limit", change);
    Some(problem(ProblemKind::ProcessLimit, name, &format!("Service {name} is at its process limit"), &cause, fix))
}

fn crash_loop(views: &Views, service: &Service) -> Option<Problem> {
    let (task, error) = affected_task(views, service, Symptom::Crashes(service.id))?;
    let name = service.spec.name.as_str();
    let node = node_name(views, &task.node);

    let cause = format!("A task on {node} has failed at least three times within an hour. Last error: {error}");
    let fix = match task.report.outcome() {
        TaskState::Failed => slots::after_exit(views, service, task),
        _ => Fix::read_logs(service),
    };
    Some(problem(ProblemKind::CrashLoop, name, &format!("Service {name} keeps crashing"), &cause, fix))
}

/// Returns a task on a node that reports the symptom, preferably the last failed task, and the node's description.
fn affected_task<'a>(views: &'a Views, service: &Service, symptom: Symptom) -> Option<(&'a TaskView, &'a String)> {
    reporters(views, symptom).find_map(|(node, text)| {
        let local = views.tasks_of(&service.id).iter().filter(|task| task.node == *node);
        Some((local.max_by_key(|task| (task.report.outcome() == TaskState::Failed, task.report.since_ms))?, text))
    })
}
