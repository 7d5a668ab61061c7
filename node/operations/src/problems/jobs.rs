//! Finds the jobs that fail, are overdue, take too long or cannot be placed.

use std::time::Duration;

use shoal_api::problems::{Problem, ProblemKind};
use shoal_api::timestamp::parse_rfc3339;
use shoal_api::units::duration;
use shoal_cluster::Views;
use shoal_cluster::intent::model::runs::{Outcome, Run};
use shoal_cluster::intent::model::schedule::{SCHEDULE_LABEL, Schedule};
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::reports::attempts::Next;
use shoal_cluster::reports::task::TaskState;

use super::{Fix, placement, problem, quoted, slots};
use crate::describe::schedules::{self, OVERDUE_MS};
use crate::describe::tasks;
use crate::status::ServiceStatus;

/// A job that is still being retried is reported after this number of failures in one slot.
const FAILURES_MAX: u64 = 3;
/// A run is slow if it takes this many times as long as the longest earlier run, and [`SLOW_EXCESS_MS`] longer.
const SLOW_FACTOR: u64 = 3;
const SLOW_EXCESS_MS: u64 = 60_000;
/// The number of successful runs from which the usual duration is known.
const SLOW_RUNS_MIN: usize = 2;

pub(super) fn of(status: &ServiceStatus<'_>) -> Vec<Problem> {
    let ServiceStatus { views, service: job, now_ms, .. } = *status;
    let failure = keeps_failing(status).or_else(|| failed(views, job));
    let found = [failure, missed(views, job, now_ms), placement::blocked(status), inactive_label(job)];
    found.into_iter().flatten().chain(slow(views, job, now_ms)).collect()
}

/// By default, a job is retried forever, so its run never ends as failed.
fn keeps_failing(status: &ServiceStatus<'_>) -> Option<Problem> {
    let slot = status.slots.iter().find(|slot| !slot.is_over() && slot.exits >= FAILURES_MAX)?;
    let name = status.service.spec.name.as_str();
    let summary = format!("Job {name} keeps failing");
    Some(problem(ProblemKind::JobFailed, name, &summary, &slots::cause(status, slot), slots::fix(status, slot)))
}

/// A scheduled job has failed until one of its runs succeeds. Any other job has failed if a slot has given up.
fn failed(views: &Views, job: &Service) -> Option<Problem> {
    let name = job.spec.name.as_str();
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
    if !has_failed {
        return None;
    }

    let failed = views.tasks_of(&job.id).iter().filter(|task| task.report.state == TaskState::Failed);
    let error = failed.max_by_key(|task| task.report.since_ms).and_then(|task| tasks::error_of(views, task));
    let cause = format!("the last run of job {name} failed: {}", error.as_deref().unwrap_or("no attempt succeeded"));
    let fix = Fix::new(format!("Read `shoal service logs {name}`, fix the cause, and run the job again:"), command);
    Some(problem(ProblemKind::JobFailed, name, &format!("Job {name} has failed"), &cause, fix))
}

/// A job has missed its schedule while a tick is overdue, and afterwards until a run starts on time. After a
/// skipped tick, a run must also end in time, so that a job that is always too slow causes only one alert.
fn missed(views: &Views, job: &Service, now_ms: u64) -> Option<Problem> {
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
    } else if is_cut_short(recent) {
        "A run was stopped, because it had not ended when the next run was due.".to_owned()
    } else if newest.is_some_and(|run| run.missed > 0) {
        "A run did not start, because no manager was up, a clock jumped or an earlier run took too long.".to_owned()
    } else if let Err(error) = Schedule::of(&job.spec) {
        format!("The reporting node cannot read the schedule, and needs an upgrade: {error}")
    } else {
        return None;
    };

    let name = job.spec.name.as_str();
    let fix = if is_skipped || !job.is_idle() {
        Fix::new("Check how long the runs take:", format!("shoal service ps {name}"))
    } else if views.standing.is_isolated() {
        Fix::new("The missing nodes may have run the job. List them:", "shoal node ls")
    } else {
        Fix::new("Run the job now:", format!("shoal service run {name}"))
    };
    Some(problem(ProblemKind::JobMissed, name, &format!("Job {name} has missed its schedule"), &cause, fix))
}

/// Reports a task that has run far longer than the earlier runs of its job. The wait for a node or for the image has
/// other problems, and does not count.
fn slow(views: &Views, job: &Service, now_ms: u64) -> Option<Problem> {
    let runs = &job.scheduled.as_ref()?.runs;
    let open = runs.open()?;

    let mut earlier_ms = Vec::new();
    for run in &runs.recent {
        if let Some((Outcome::Succeeded, ended_ms)) = run.end {
            earlier_ms.push(ended_ms.saturating_sub(run.started_ms));
        }
    }
    if earlier_ms.len() < SLOW_RUNS_MIN {
        return None;
    }

    let longest_ms = earlier_ms.into_iter().max()?;
    let allowed_ms = longest_ms.saturating_mul(SLOW_FACTOR).max(longest_ms.saturating_add(SLOW_EXCESS_MS));
    let task = views.tasks_of(&job.id).iter().find(|task| {
        let report = &task.report;
        let is_running = task.reachable && report.state == TaskState::Running && report.revision == open.revision;
        is_running && now_ms.saturating_sub(report.since_ms) > allowed_ms
    })?;

    let name = job.spec.name.as_str();
    let [allowed, longest] = [allowed_ms, longest_ms].map(|ms| duration(Duration::from_millis(ms)).to_lowercase());
    let cause = format!(
        "{} is still running after {allowed}. The longest of the last successful runs took {longest}.",
        slots::task_on_node(views, job, task)
    );
    let summary = format!("Job {name} takes far longer than usual");
    Some(problem(ProblemKind::JobSlow, name, &summary, &cause, Fix::read_logs(job)))
}

/// Returns `true` if the schedule, rather than an operator, has replaced the last run that ended.
fn is_cut_short(recent: &[Run]) -> bool {
    let [newest, previous, ..] = recent else { return false };
    newest.end.is_none() && newest.tick_ms.is_some() && matches!(previous.end, Some((Outcome::Replaced, _)))
}

fn inactive_label(job: &Service) -> Option<Problem> {
    let expression = job.spec.labels.get(SCHEDULE_LABEL)?;
    if job.scheduled.is_some() {
        return None;
    }

    let name = job.spec.name.as_str();
    let cause = format!("The label {SCHEDULE_LABEL} has no effect, because an earlier release stored it.");
    let command = format!("shoal service update --schedule {} {name}", quoted(expression));
    let fix = Fix::new("Set the schedule again:", command);
    Some(problem(ProblemKind::LabelInactive, name, &format!("Job {name} does not run on a schedule"), &cause, fix))
}
