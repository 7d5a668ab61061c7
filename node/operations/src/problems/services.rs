//! Finds the services whose tasks are missing, keep crashing, or run out of memory or processes.

use std::collections::BTreeSet;

use shoal_api::problems::{Problem, ProblemKind};
use shoal_cluster::Views;
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::reports::attempts::Next;
use shoal_cluster::reports::symptoms::Symptom;
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::view::TaskView;

use super::{Fix, placement, problem, reporters, slots, task_with};
use crate::describe::advice::{Change, Edit};
use crate::describe::names::node_name;
use crate::describe::pending::PendingReasons;
use crate::describe::{attempts, homes, tasks, workers};

/// The time after which a new task that has not started is a problem, even during a planned change. The start
/// period of its health check is added.
const START_MS_MAX: u64 = 300_000;
/// In a fast crash loop, a task counts as running only when it has run for this time.
const STABLE_MS: u64 = 60_000;

pub(super) fn of(views: &Views, reasons: &mut PendingReasons<'_>, service: &Service, now_ms: u64) -> Vec<Problem> {
    let missing = degraded(views, reasons, service, now_ms).or_else(|| placement::blocked(views, reasons, service));
    let failing = out_of_memory(views, service).or_else(|| crash_loop(views, service));
    missing.into_iter().chain(failing).collect()
}

fn degraded(views: &Views, reasons: &mut PendingReasons<'_>, service: &Service, now_ms: u64) -> Option<Problem> {
    let is_done = |slot: &u32| views.attempts.get(&(service.id, *slot)).is_some_and(|past| past.next == Next::Done);
    let wanted: Vec<u32> = tasks::numbers(views, service).into_iter().filter(|slot| !is_done(slot)).collect();

    let running = running_slots(views, service, now_ms);
    let missing: Vec<u32> = wanted.iter().copied().filter(|slot| !running.contains(slot)).collect();
    let unexpected = missing.iter().find(|slot| !is_starting_normally(views, service, **slot, now_ms));
    if unexpected.is_none() && (missing.len() < wanted.len() || !is_outage(views, service, &missing)) {
        return None;
    }

    let slot = *unexpected.or(missing.first())?;
    let name = service.spec.name.as_str();
    let summary = format!("Service {name} has {} of {} tasks running", wanted.len() - missing.len(), wanted.len());
    let cause = slots::cause(views, reasons, service, slot);
    Some(problem(ProblemKind::ServiceDegraded, name, &summary, &cause, slots::fix(views, service, slot)))
}

pub(super) fn running_slots(views: &Views, service: &Service, now_ms: u64) -> BTreeSet<u32> {
    // A task that is about to be replaced still serves its slot.
    let reported = views.tasks_of(&service.id).iter();
    let running = reported.filter(|task| task.reachable && task.report.state == TaskState::Running);
    let running = running.filter(|task| !is_in_crash_loop(views, service, task, now_ms));
    running.map(|task| task.report.slot).collect()
}

/// Returns `true` if clients lose a service while all these slots start. Nobody depends on a service that has never
/// run, and a worker is expected to pause between two runs.
fn is_outage(views: &Views, service: &Service, missing: &[u32]) -> bool {
    let has_served = views.tasks_of(&service.id).iter().any(|task| task.report.state > TaskState::Starting);
    has_served && !missing.iter().all(|slot| workers::exits_on_purpose(views, service, *slot))
}

/// A task of the previous revision is no part of the loop: it serves the slot while an update fails.
fn is_in_crash_loop(views: &Views, service: &Service, task: &TaskView, now_ms: u64) -> bool {
    let report = &task.report;
    attempts::exits_quickly(views, (service.id, report.slot))
        && now_ms.abs_diff(report.since_ms) < STABLE_MS
        && report.revision == service.revision
        && !workers::exits_on_purpose(views, service, report.slot)
}

/// Returns `true` if a deployment, a drain, scaling or a worker's restart explains why a slot has no running task yet.
fn is_starting_normally(views: &Views, service: &Service, slot: u32, now_ms: u64) -> bool {
    let key = (service.id, slot);
    let is_worker = workers::exits_on_purpose(views, service, slot);
    let past = views.attempts.get(&key).filter(|past| past.in_a_row > 0);
    let has_just_ended = past.is_some_and(|past| past.is_over() || now_ms.abs_diff(past.since_ms) <= START_MS_MAX);
    if (has_just_ended && !is_worker) || views.assignments.get(&key).is_none() {
        return false;
    }

    let spec = &service.spec.task;
    let start_period_ms = spec.health.as_ref().and_then(|check| check.start_period_ms).unwrap_or(0);
    let mut allowed_ms = START_MS_MAX.saturating_add(start_period_ms);
    if is_worker && let Some(past) = past {
        let delay_ms = u64::try_from(spec.restart.delay(past.in_a_row).as_millis()).unwrap_or(u64::MAX);
        allowed_ms = allowed_ms.saturating_add(delay_ms);
        if now_ms.abs_diff(past.since_ms) <= allowed_ms {
            return true;
        }
    }

    let tasks = views.tasks_of(&service.id);
    let from_slot = &tasks[tasks.partition_point(|task| task.report.slot < slot)..];
    let mut in_slot = from_slot.iter().take_while(|task| task.report.slot == slot);
    match in_slot.find(|task| task.reachable && !task.report.state.is_final()) {
        Some(task) => !task.report.is_overdue() && now_ms.abs_diff(task.report.since_ms) <= allowed_ms,
        None if let Some(wait) = views.home_choices.waits.get(&key) => homes::is_brief(views, service, wait, now_ms),
        None => past.is_none() && is_replacing_tasks(views, service),
    }
}

/// Returns `true` during a rollout, unless it waits for a canary or for a failover, which can take days.
fn is_replacing_tasks(views: &Views, service: &Service) -> bool {
    views.outcome(&service.id).is_moving()
        && views.undecided_canary(&service.id).is_none_or(|canary| canary.phase.since_ms().is_none())
        && !views.failovers.values().any(|failover| failover.waiting.contains(&service.id))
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
