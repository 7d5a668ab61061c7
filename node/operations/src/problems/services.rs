//! Finds the problems of services and jobs.

use std::collections::BTreeSet;

use shoal_api::escape;
use shoal_api::problems::{Problem, ProblemKind};
use shoal_api::timestamp::parse_rfc3339;
use shoal_cluster::Views;
use shoal_cluster::intent::model::node::Availability;
use shoal_cluster::intent::model::runs::Outcome;
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::intent::model::update::Verdict;
use shoal_cluster::reports::attempts::Next;
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::view::TaskView;

use crate::describe::names::node_name;
use crate::describe::pending::PendingReasons;
use crate::describe::schedules::{self, OVERDUE_MS};
use crate::describe::{attempts, tasks};

/// The time after which a new task that has not started is a problem, even during an update.
const START_MS_MAX: u64 = 300_000;
/// After this number of exits in a row, a task counts as running only when it has run for [`STABLE_MS`].
const CRASH_LOOP_EXITS: u64 = 3;
const STABLE_MS: u64 = 60_000;

pub(super) fn of(
    views: &Views,
    reasons: &mut PendingReasons<'_>,
    service: &Service,
    now_ms: u64,
) -> impl Iterator<Item = Problem> + use<> {
    let problems = if service.spec.mode.is_job() {
        [job_failed(views, service), job_missed(service, now_ms)]
    } else {
        [degraded(views, reasons, service, now_ms), update_paused(views, service)]
    };
    problems.into_iter().flatten()
}

fn degraded(views: &Views, reasons: &mut PendingReasons<'_>, service: &Service, now_ms: u64) -> Option<Problem> {
    let is_done = |slot: &u32| views.attempts.get(&(service.id, *slot)).is_some_and(|past| past.next == Next::Done);
    let wanted: Vec<u32> = tasks::numbers(views, service).into_iter().filter(|slot| !is_done(slot)).collect();

    // A task that is about to be replaced still serves its slot.
    let reported = views.tasks_of(&service.id).iter();
    let running = reported.filter(|task| task.reachable && task.report.state == TaskState::Running);
    let running = running.filter(|task| !is_in_crash_loop(views, service, task, now_ms));
    let running: BTreeSet<u32> = running.map(|task| task.report.slot).collect();

    let missing: Vec<u32> = wanted.iter().copied().filter(|slot| !running.contains(slot)).collect();
    let first = *missing.first()?;
    if missing.len() < wanted.len() && is_being_updated(views, service, &missing, now_ms) {
        return None;
    }

    let name = &service.spec.name;
    let (advice, command) = fix(views, service, first);
    Some(Problem {
        kind: ProblemKind::ServiceDegraded,
        subject: name.to_string(),
        summary: format!("Service {name} has {} of {} tasks running", wanted.len() - missing.len(), wanted.len()),
        cause: cause(views, reasons, service, first),
        advice: advice.to_owned(),
        command,
    })
}

fn is_in_crash_loop(views: &Views, service: &Service, task: &TaskView, now_ms: u64) -> bool {
    let exits = views.attempts.get(&(service.id, task.report.slot)).map_or(0, |past| past.in_a_row);
    exits >= CRASH_LOOP_EXITS && now_ms.saturating_sub(task.report.since_ms) < STABLE_MS
}

/// Returns `true` if a healthy rolling update explains the missing tasks.
fn is_being_updated(views: &Views, service: &Service, missing: &[u32], now_ms: u64) -> bool {
    let verdict = views.verdict(&service.id);
    let is_backward = verdict.is_back() || service.rollout.is_some_and(|rollout| rollout.backward);
    let config = if is_backward { service.spec.rollback } else { service.spec.update };
    let is_starting = |slot: &u32| {
        let slot = (service.id, *slot);
        views.assignments.get(&slot).is_some() && views.attempts.get(&slot).is_none_or(|past| past.in_a_row == 0)
    };

    let is_stuck = |task: &TaskView| {
        let is_waiting = task.desired && !task.report.state.is_final() && missing.contains(&task.report.slot);
        is_waiting && now_ms.saturating_sub(task.report.since_ms) > START_MS_MAX
    };

    verdict.is_open()
        && missing.len() <= config.parallelism as usize
        && missing.iter().all(is_starting)
        && !views.tasks_of(&service.id).iter().any(is_stuck)
}

fn cause(views: &Views, reasons: &mut PendingReasons<'_>, service: &Service, slot: u32) -> String {
    let name = slot_name(views, service, slot);
    let mut in_slot = views.tasks_of(&service.id).iter().filter(|task| task.report.slot == slot);
    let starting = in_slot.find(|task| task.desired && task.reachable).map(|task| match task.report.state {
        TaskState::Preparing => "is waiting for its image".to_owned(),
        TaskState::Starting => "is starting, or its health check has not passed yet".to_owned(),
        TaskState::Running => "restarts repeatedly".to_owned(),
        _ => "is about to start".to_owned(),
    });

    let reason = reasons.of(service, slot).or(starting).unwrap_or_else(|| "is about to start".to_owned());
    match last_error(views, service, slot) {
        Some(error) => format!("{name}: {reason}. Last error: {error}"),
        None => format!("{name}: {reason}"),
    }
}

fn last_error(views: &Views, service: &Service, slot: u32) -> Option<String> {
    let reported = attempts::last_error(views, (service.id, slot)).map(|error| escape::line(&error));
    let mut in_slot = views.tasks_of(&service.id).iter().filter(|task| task.report.slot == slot);
    let last = in_slot.find(|task| task.report.state.is_final()).filter(|task| task.report.state == TaskState::Failed);
    reported.or_else(|| tasks::error_of(last?))
}

/// Returns the name by which `shoal why` knows a slot.
fn slot_name(views: &Views, service: &Service, slot: u32) -> String {
    match views.assignments.get(&(service.id, slot)).filter(|_| service.spec.mode.is_global()) {
        Some(node) => format!("{}.{}", service.spec.name, node_name(views, node)),
        None => format!("{}.{slot}", service.spec.name),
    }
}

/// Chooses the command for a slot that has no running task.
fn fix(views: &Views, service: &Service, slot: u32) -> (&'static str, String) {
    let name = &service.spec.name;
    let verdict = views.verdict(&service.id);

    if views.assignments.get(&(service.id, slot)).is_none() {
        let (_, task) = service.effective(verdict);
        let holder = task.container.volumes_of_slot(slot).find_map(|volume| views.volumes.get(&volume));
        let is_inactive = |id| views.nodes.get(id).is_some_and(|node| node.spec.availability != Availability::Active);

        if let Some(id) = holder.filter(|id| views.member(id).is_none_or(|member| !member.state.is_up())) {
            let advice = "Start the node that has the volume, or restore a backup. List the node's other volumes:";
            return (advice, format!("shoal volume ls | grep -w {}", node_name(views, id)));
        }
        if let Some(id) = holder.filter(|id| is_inactive(id)) {
            let command = format!("shoal node update --availability active {}", node_name(views, id));
            return ("Activate the node that has the volume:", command);
        }
    } else if last_error(views, service, slot).is_some() {
        return if matches!(verdict, Verdict::Paused | Verdict::Progressing) {
            ("Return to the previous version:", format!("shoal service rollback {name}"))
        } else {
            ("Read the output of the failed tasks:", format!("shoal service logs --tail 50 {name}"))
        };
    }
    ("Show all details of this task:", format!("shoal why {}", slot_name(views, service, slot)))
}

fn update_paused(views: &Views, service: &Service) -> Option<Problem> {
    let rollout = views.rollouts.get(&service.id).filter(|rollout| rollout.verdict.is_paused())?;
    let name = &service.spec.name;
    let is_update = rollout.verdict == Verdict::Paused && service.rollout.is_some_and(|rollout| !rollout.backward);

    let mut reported = views.tasks_of(&service.id).iter();
    let failed = reported.clone().find(|task| Some(task.report.id) == rollout.task);
    let failed = failed.or_else(|| reported.find(|task| task.report.state == TaskState::Failed));
    let (what, advice, command) = if is_update {
        ("update", "Return to the previous version:", format!("shoal service rollback {name}"))
    } else {
        ("rollback", "Fix the cause, and then resume:", format!("shoal service update {name}"))
    };

    Some(Problem {
        kind: ProblemKind::UpdatePaused,
        subject: name.to_string(),
        summary: format!("The {what} of service {name} is paused"),
        cause: failed.and_then(tasks::error_of).map(|error| format!("A new task failed: {error}")).unwrap_or_default(),
        advice: advice.to_owned(),
        command,
    })
}

/// A scheduled job has failed until one of its runs succeeds. Any other job has failed if a slot has given up.
fn job_failed(views: &Views, job: &Service) -> Option<Problem> {
    let name = &job.spec.name;
    let (has_failed, command) = match &job.scheduled {
        Some(scheduled) => {
            let mut outcomes = scheduled.runs.recent.iter().filter_map(|run| Some(run.end?.0));
            let last = outcomes.find(|outcome| *outcome != Outcome::Replaced);
            (last == Some(Outcome::Failed), format!("shoal service run {name}"))
        }
        None => {
            let mut slots = views.attempts.range((job.id, 0)..=(job.id, u32::MAX));
            (slots.any(|(_, past)| past.next == Next::GivenUp), format!("shoal service update --force {name}"))
        }
    };

    let failed = views.tasks_of(&job.id).iter().filter(|task| task.report.state == TaskState::Failed);
    has_failed.then(|| Problem {
        kind: ProblemKind::JobFailed,
        subject: name.to_string(),
        summary: format!("Job {name} has failed"),
        cause: failed.max_by_key(|task| task.report.since_ms).and_then(tasks::error_of).unwrap_or_default(),
        advice: "Read the logs of the job, fix the cause, and run the job again:".to_owned(),
        command,
    })
}

/// A job has missed its schedule while a tick is overdue, and afterwards until a run starts on time. After a
/// skipped tick, a run must also end in time, so that a job that is always too slow causes only one alert.
fn job_missed(job: &Service, now_ms: u64) -> Option<Problem> {
    let status = schedules::status(job, now_ms)?;
    let due_ms = status.next_run.as_deref().and_then(parse_rfc3339);
    let newest = status.runs.first();
    let recent = &job.scheduled.as_ref()?.runs.recent;
    let last_ended = recent.iter().find(|run| run.end.is_some());
    let is_skipped = recent.first().into_iter().chain(last_ended).any(|run| run.skipped > 0);

    let cause = if due_ms.is_some_and(|due_ms| now_ms.saturating_sub(due_ms) > OVERDUE_MS) {
        format!("It was due at {}, but has not started.", status.next_run_local.unwrap_or_default())
    } else if is_skipped {
        "A run was skipped, because the previous run had not ended.".to_owned()
    } else if newest.is_some_and(|run| run.missed > 0) {
        "A run did not start, because no manager was up, a clock jumped or an earlier run took too long.".to_owned()
    } else {
        return None;
    };

    let name = &job.spec.name;
    let (advice, verb) = if is_skipped { ("Check how long the runs take:", "ps") } else { ("Run the job now:", "run") };
    Some(Problem {
        kind: ProblemKind::JobMissed,
        subject: name.to_string(),
        summary: format!("Job {name} has missed its schedule"),
        cause,
        advice: advice.to_owned(),
        command: format!("shoal service {verb} {name}"),
    })
}
