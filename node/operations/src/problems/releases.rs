//! Finds the deployments whose command has ended before it had deployed all services.
//!
//! A client that is killed cannot say so. But a client that still runs always waits for something that the cluster can
//! see, and otherwise makes its next write within seconds.

use std::collections::BTreeMap;

use shoal_api::problems::{Problem, ProblemKind};
use shoal_cluster::Views;
use shoal_cluster::intent::model::deployment::Deployment;
use shoal_cluster::intent::model::release::{Release, Stage};
use shoal_cluster::intent::model::service::Service;

use super::{Fix, problem};
use crate::describe::workers;
use crate::status::{Activity, ServiceStatus};

/// How long a stack must have been at rest. A client can wait 40 s for the tasks of a service that it has removed.
const REST_MS: u64 = 45_000;

pub(super) fn all(views: &Views, now_ms: u64) -> Vec<Problem> {
    let mut problems = Vec::new();
    for release in unfinished(views).filter(|release| is_abandoned(views, release, now_ms)) {
        let Release { stack, position, .. } = release;
        let summary = format!("Deployment {} of stack {stack} was interrupted", position.sequence);
        let cause = "Its command ended before it had deployed all services, so some still run the previous release.";
        // Without a change of this deployment, a rollback would undo the release before it.
        let advice = if views.deployments.changes(&Deployment { stack: stack.clone(), id: position.id }).is_empty() {
            "Deploy the stack again. Show the releases:".to_owned()
        } else {
            format!("Deploy the stack again, or run `shoal stack rollback {stack}`. Show the releases:")
        };
        let fix = Fix::new(advice, format!("shoal stack services {stack}"));
        problems.push(problem(ProblemKind::DeploymentInterrupted, stack.as_str(), &summary, cause, fix));
    }
    problems
}

/// Returns the last deployment of each stack, if some of its writes are missing.
pub(super) fn unfinished(views: &Views) -> impl Iterator<Item = &Release> {
    let mut last: BTreeMap<_, &Release> = BTreeMap::new();
    for release in views.releases.iter() {
        let known = last.entry(&release.stack).or_insert(release);
        if known.position < release.position {
            *known = release;
        }
    }
    last.into_values().filter(|release| release.stage == Stage::Started)
}

/// Returns `true` if the client of an unfinished deployment would have continued by now.
pub fn is_abandoned(views: &Views, release: &Release, now_ms: u64) -> bool {
    let services = views.services.iter().filter(|service| service.spec.is_in_stack(&release.stack));
    let mut services = services.filter(|service| service.scheduled.is_none()).peekable();

    now_ms.abs_diff(release.position.started_ms) >= REST_MS
        && services.peek().is_some()
        && services.all(|service| is_at_rest(views, release, service, now_ms))
}

fn is_at_rest(views: &Views, release: &Release, service: &Service, now_ms: u64) -> bool {
    let must_exit = service.spec.mode.is_job() || release.plan.awaited.contains(&service.spec.name);
    let status = ServiceStatus::of(views, service, now_ms);
    // A worker that exits to be restarted is never at rest, but no client waits for it once it has been deployed.
    if !must_exit && status.slots.iter().any(|slot| workers::exits_on_purpose(views, service, slot.number)) {
        return !views.verdict(&service.id).is_open() && now_ms.abs_diff(service.updated_ms) >= REST_MS;
    }

    let has_arrived =
        status.slots.iter().all(|slot| slot.is_over() || (slot.activity == Activity::Steady && !must_exit));

    let changes = views.tasks_of(&service.id).iter().map(|task| task.report.since_ms).chain([service.updated_ms]);
    let rest_ms = changes.map(|time_ms| now_ms.abs_diff(time_ms)).min().unwrap_or(u64::MAX);

    has_arrived
        && !views.verdict(&service.id).is_open()
        && rest_ms >= REST_MS.saturating_add(service.spec.update.monitor_ms)
}

#[cfg(test)]
mod tests {
    use shoal_cluster::intent::model::deployment::{Position, STACK_LABEL};
    use shoal_cluster::intent::model::object::ObjectName;
    use shoal_cluster::intent::model::release::ReleasePlan;
    use shoal_cluster::reports::task::TaskState;
    use shoal_engine::testing::cluster::NOW_MS;

    use super::*;
    use crate::problems::tests::only_web;

    const LATER_MS: u64 = NOW_MS + 120_000;

    fn release(sequence: u64, stage: Stage) -> Release {
        Release {
            stack: ObjectName::new("shop").unwrap(),
            position: Position { sequence, started_ms: NOW_MS, id: sequence },
            author: String::new(),
            plan: ReleasePlan::default(),
            stage,
            continues: false,
            revisions: [].into(),
        }
    }

    fn count(state: TaskState, releases: &[Release], now_ms: u64) -> usize {
        let mut views = only_web(&[state]);
        views.services[1].spec.labels.insert(STACK_LABEL.to_owned(), "shop".to_owned());
        views.releases = releases.iter().cloned().collect();
        all(&views, now_ms).len()
    }

    #[test]
    fn only_the_last_deployment_of_a_stack_at_rest_is_interrupted() {
        let started = release(1, Stage::Started);
        let mut awaiting = started.clone();
        awaiting.plan.awaited.insert(shoal_cluster::name::Name::new("web").unwrap());

        assert_eq!(count(TaskState::Running, std::slice::from_ref(&started), LATER_MS), 1);
        assert_eq!(count(TaskState::Running, std::slice::from_ref(&started), NOW_MS), 0, "the client may continue");
        assert_eq!(count(TaskState::Starting, std::slice::from_ref(&started), LATER_MS), 0, "it waits for the task");
        assert_eq!(count(TaskState::Running, &[awaiting], LATER_MS), 0, "it waits for a long migration");
        assert_eq!(count(TaskState::Running, &[release(1, Stage::Written)], LATER_MS), 0);
        assert_eq!(count(TaskState::Running, &[started, release(2, Stage::Succeeded)], LATER_MS), 0);
    }
}
