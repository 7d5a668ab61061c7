//! Finds the updates that have paused, were rolled back automatically, or wait for a decision.

use shoal_api::problems::{Problem, ProblemKind};
use shoal_cluster::Views;
use shoal_cluster::intent::model::canary::Phase;
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::intent::model::update::Verdict;
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::view::RolloutView;

use super::{Fix, problem, slots};
use crate::describe::{rollouts, tasks};

/// How long an automatic rollback is a problem if the service is not changed again.
const ROLLBACK_SHOWN_MS: u64 = 24 * 3_600_000;

pub(super) fn of(views: &Views, service: &Service, now_ms: u64) -> Option<Problem> {
    let rollout = views.rollouts.get(&service.id)?;
    match rollout.verdict {
        Verdict::Paused | Verdict::RollbackPaused => Some(paused(views, service, rollout)),
        Verdict::RolledBack | Verdict::RollbackCompleted => rolled_back(views, service, rollout, now_ms),
        Verdict::Progressing => inconclusive(views, service),
        Verdict::Completed => None,
    }
}

fn paused(views: &Views, service: &Service, rollout: &RolloutView) -> Problem {
    let name = service.spec.name.as_str();
    let (what, mut fix) = if slots::can_roll_back(views, service) {
        ("update", Fix::roll_back(service))
    } else {
        ("rollback", Fix::new("Fix the cause, and then resume:", format!("shoal service update {name}")))
    };

    // A rollback would interrupt a task that may be converting its data.
    let failed = rollout.task.and_then(|id| views.task(&id));
    if let Some(task) = failed.filter(|task| task.reachable && task.report.is_overdue()) {
        fix = slots::longer_start_period(views, service, task.report.slot);
    }

    let summary = format!("The {what} of service {name} is paused");
    problem(ProblemKind::UpdatePaused, name, &summary, &cause(views, service, rollout), fix)
}

fn rolled_back(views: &Views, service: &Service, rollout: &RolloutView, now_ms: u64) -> Option<Problem> {
    if rollout.written_since || now_ms.abs_diff(rollout.ruled_ms?) > ROLLBACK_SHOWN_MS {
        return None;
    }

    let name = service.spec.name.as_str();
    let summary = format!("The update of service {name} failed and was rolled back");
    let command = format!("shoal service ps --no-trunc {name} && shoal service logs --tail 50 {name}");
    let fix = Fix::new("Deploy a corrected version. Show the errors and the output of the failed tasks:", command);
    Some(problem(ProblemKind::UpdateRolledBack, name, &summary, &cause(views, service, rollout), fix))
}

fn cause(views: &Views, service: &Service, rollout: &RolloutView) -> String {
    let reported = views.tasks_of(&service.id);
    let mut failed = reported.iter().filter(|task| task.report.state == TaskState::Failed);
    let named = reported.iter().find(|task| Some(task.report.id) == rollout.task);
    let revision = service.failed_update().map_or(service.revision, |update| update.revision);
    let task = named.or_else(|| failed.find(|task| task.report.revision == revision));

    let is_rejected = rollout.canary.is_some_and(|canary| matches!(canary.phase, Phase::Rejected(_)));
    match task.and_then(|task| tasks::error_of(views, task)) {
        Some(error) if !is_rejected => format!("A new task failed: {error}"),
        _ => rollouts::status(views, service).and_then(|status| status.message).unwrap_or_default(),
    }
}

fn inconclusive(views: &Views, service: &Service) -> Option<Problem> {
    let canary = views.undecided_canary(&service.id)?;
    if !matches!(canary.phase, Phase::Inconclusive { .. }) {
        return None;
    }

    let name = service.spec.name.as_str();
    let summary = format!("The canary of service {name} waits for a decision");
    let cause = format!("To be promoted automatically, it needs {}.", rollouts::canary_needs(&canary.policy));
    let advice = format!("Send more requests, run `shoal service rollback {name}`, or continue the update:");
    let fix = Fix::new(advice, format!("shoal service promote {name}"));
    Some(problem(ProblemKind::CanaryInconclusive, name, &summary, &cause, fix))
}
