//! Reports the progress of rollouts in Docker's format.

use std::collections::BTreeSet;

use bollard::models::{ServiceUpdateStatus, ServiceUpdateStatusStateEnum as DockerState};
use shoal_api::canary::rates;
use shoal_api::timestamp::rfc3339;
use shoal_cluster::intent::model::canary::{Canary, Phase, Policy};
use shoal_cluster::intent::model::service::restrictions::KEPT_SEPARATOR;
use shoal_cluster::intent::model::service::{Mode, Service, ServiceSpec};
use shoal_cluster::intent::model::update::{Authority, Verdict};
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::{NodeId, ServiceId, Views};

/// Returns a warning if an earlier update or rollback of the service is still paused.
pub fn still_paused(views: &Views, service: &ServiceId) -> Option<String> {
    let view = views.rollouts.get(service).filter(|view| view.verdict.is_paused())?;
    let name = &views.service(service)?.spec.name;
    let what = if view.verdict == Verdict::Paused { "update" } else { "rollback" };
    Some(format!(
        "an earlier {what} of {name} is still paused, and tasks keep their current version: run \
         `service update {name}` without other options to resume it, or `service rollback {name}` to roll back"
    ))
}

/// Returns a warning if `service rollback` is about to return to a version that has never worked, or that the
/// last rollback has undone.
pub fn unproven_target_warning(views: &Views, id: &ServiceId, to: Option<u64>) -> Option<String> {
    let service = views.service(id)?;
    let target = views.rollback_target(service, to)?;
    let name = &service.spec.name;
    if service.has_worked(target.revision, views.outcome(id)) {
        let follows_rollback = service.rollout.is_some_and(|rollout| rollout.backward) && !views.verdict(id).is_back();
        return (to.is_none() && follows_rollback && target.revision != service.revision).then(|| {
            let version = target.version;
            format!("the last change of {name} was a rollback, so this returns to version {version}, which it undid")
        });
    }

    let mut warning = format!("the rollback returns to version {} of {name}, which has never worked", target.version);
    if let Some(base) = service.base() {
        warning +=
            &format!(": to return to a version that worked, run `shoal service rollback --to {} {name}`", base.version);
    }
    Some(warning)
}

/// Returns the progress of a service's rollout in Docker's format, or `None` if it never had a rollout.
pub fn status(views: &Views, service: &Service) -> Option<ServiceUpdateStatus> {
    let rollout = service.rollout?;
    let view = views.rollouts.get(&service.id)?;
    let task = view.task.map(|task| format!(" due to failure or early termination of task {task}"));
    let mut task = task.unwrap_or_default();
    if view.verdict == Verdict::Paused && view.authority == Authority::CutOff {
        task.push_str(", until this node reaches a majority again or you run `shoal failover now`");
    }
    let rejection = match view.canary.map(|canary| canary.phase) {
        Some(Phase::Rejected(comparison)) => format!(" after the canary was rejected ({})", rates(&comparison)),
        _ if let Some(failed) = service.failed_update()
            && !views.inputs.nodes.iter().any(|node| node.suits(&failed.spec)) =>
        {
            " (no node meets the constraints or the platform of the update)".to_owned()
        }
        _ => String::new(),
    };
    let wait = views.undecided_canary(&service.id).map(|canary| format!(", {}", canary_wait(service, &canary, None)));
    let wait = wait.unwrap_or_default();

    let mut of = format!("{} of {} tasks updated", view.arrived, view.slots);
    if view.blocked > 0 {
        of += &format!(", {} waiting for a suitable node", view.blocked);
    }
    let (state, message) = match (view.verdict, rollout.backward) {
        (Verdict::Progressing, false) => (DockerState::UPDATING, format!("update in progress: {of}{wait}")),
        (Verdict::Progressing, true) => (DockerState::ROLLBACK_STARTED, format!("manually requested rollback: {of}")),
        (Verdict::Completed, false) => {
            (DockerState::COMPLETED, format!("update completed{}", left_out(views, service)))
        }
        (Verdict::Paused, false) => (DockerState::PAUSED, format!("update paused{task}")),
        (Verdict::RolledBack, _) => {
            (DockerState::ROLLBACK_STARTED, format!("update rolled back{task}{rejection}: {of}"))
        }
        (Verdict::RollbackCompleted, _) | (Verdict::Completed, true) => {
            (DockerState::ROLLBACK_COMPLETED, format!("rollback completed{rejection}{}", left_out(views, service)))
        }
        (Verdict::RollbackPaused, _) | (Verdict::Paused, true) => {
            (DockerState::ROLLBACK_PAUSED, format!("rollback paused{task}"))
        }
    };

    let message = match service.kept_restrictions() {
        Some(kept) => format!("{message}{KEPT_SEPARATOR}{kept}"),
        None => message,
    };

    let completed = matches!(state, DockerState::COMPLETED | DockerState::ROLLBACK_COMPLETED);
    Some(ServiceUpdateStatus {
        state: Some(state),
        started_at: Some(rfc3339(rollout.started_ms)),
        completed_at: view.ruled_ms.filter(|_| completed).map(rfc3339),
        message: Some(message),
    })
}

/// Names the nodes that a completed rollout of a global service has left out, and that still have another version.
fn left_out(views: &Views, service: &Service) -> String {
    let tasks = views.tasks_of(&service.id).iter().filter(|task| task.report.state == TaskState::Running);
    let nodes: BTreeSet<NodeId> =
        tasks.filter(|task| task.report.revision != service.revision).map(|task| task.node).collect();
    if service.spec.mode != Mode::Global || nodes.is_empty() {
        return String::new();
    }

    let members = views.members.iter().filter(|member| nodes.contains(&member.id));
    let names: Vec<&str> = members.map(|member| member.meta.name.as_str()).collect();
    format!("; these nodes are updated once they can start the task: {}", names.join(", "))
}

/// Says what an undecided canary is waiting for. If the current time is given, the text counts down.
pub fn canary_wait(service: &Service, canary: &Canary, now_ms: Option<u64>) -> String {
    let name = &service.spec.name;
    let Some(since_ms) = canary.phase.since_ms() else { return "the canary is starting".to_owned() };
    let Some(hold_ms) = canary.policy.hold_ms else {
        return format!("the canary waits for `shoal service promote {name}`");
    };

    if matches!(canary.phase, Phase::Inconclusive { .. }) {
        let needs = canary_needs(&canary.policy);
        return format!("the canary is inconclusive: it needs {needs}, or `shoal service promote {name}`");
    }

    let until_ms = since_ms.saturating_add(hold_ms);
    match now_ms.map(|now_ms| until_ms.saturating_sub(now_ms).div_ceil(1_000)) {
        Some(seconds) => format!("the canary holds for another {}m{:02}s", seconds / 60, seconds % 60),
        None => format!("the canary holds until {}", rfc3339(until_ms)),
    }
}

/// Names the conditions for an automatic promotion.
pub fn canary_needs(policy: &Policy) -> String {
    let stability = "a whole hold time without a failed task";
    match policy.error_rate_max_ppm {
        Some(_) => format!("{} successful requests within the error limit and {stability}", policy.requests_min),
        None => stability.to_owned(),
    }
}

/// Returns a warning if a service has too few replicas for its canary.
pub fn canary_warning(spec: &ServiceSpec) -> Option<String> {
    let policy = Policy::of(spec).ok()??;
    let name = &spec.name;
    match (spec.mode, spec.replicas) {
        (Mode::Replicated, 1) => Some(format!(
            "{name} has one replica, so its canary gets all requests, and HTTP errors cause no rollback: to \
             compare two versions, {}",
            super::advice::Change::scale(spec, 2)
        )),
        (Mode::Replicated, replicas @ 2..) if policy.tasks >= replicas => Some(format!(
            "the canary of {name} is limited to {} of {replicas} tasks, so that one task keeps the old version",
            replicas - 1
        )),
        _ => None,
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use shoal_cluster::id::RolloutId;
    use shoal_cluster::intent::model::update::Rollout;
    use shoal_cluster::view::RolloutView;
    use shoal_engine::testing;

    use super::*;

    /// Returns views after a rollout of `web`. Slots 1 and 2 run, slot 1 also has a failed task, and slot 3 waits.
    pub(crate) fn after(verdict: Verdict, written_since: bool) -> Views {
        let mut views = testing::views();
        let web = &mut views.services[1];
        web.rollout = Some(Rollout { id: RolloutId(1), started_ms: 1, backward: false });
        let rollout = RolloutView {
            verdict,
            has_worked: verdict.is_completed(),
            blocked: 0,
            task: None,
            ruled_ms: Some(2),
            written_since,
            authority: Default::default(),
            slots: 0,
            arrived: 0,
            failed: 0,
            canary: None,
        };
        views.rollouts.insert(web.id, rollout);
        views
    }

    #[test]
    fn status_counts_the_replicas_that_wait_for_a_node() {
        let mut views = after(Verdict::Progressing, false);
        let view = views.rollouts.values_mut().next().unwrap();
        *view = RolloutView { slots: 3, arrived: 2, blocked: 1, has_worked: true, ..*view };

        let status = status(&views, &views.services[1]).unwrap();
        assert_eq!(status.state, Some(DockerState::UPDATING));
        assert_eq!(status.message.unwrap(), "update in progress: 2 of 3 tasks updated, 1 waiting for a suitable node");
    }

    #[test]
    fn completion_of_a_global_service_names_the_nodes_with_another_version() {
        let mut views = after(Verdict::Completed, false);
        views.services[1].spec.mode = Mode::Global;
        let message = |views: &Views| status(views, &views.services[1]).unwrap().message.unwrap();
        assert_eq!(message(&views), "update completed");

        views.services[1].revision ^= 1;
        assert!(message(&views).contains(views.members[0].meta.name.as_str()), "{}", message(&views));
    }
}
