//! Reports the progress of rollouts in Docker's format.

use std::collections::BTreeSet;

use bollard::models::{ServiceUpdateStatus, ServiceUpdateStatusStateEnum as DockerState};
use shoal_api::canary::rates;
use shoal_api::timestamp::rfc3339;
use shoal_cluster::intent::model::canary::{Canary, Phase, Policy};
use shoal_cluster::intent::model::service::restrictions::KEPT_SEPARATOR;
use shoal_cluster::intent::model::service::{Mode, Service, ServiceSpec};
use shoal_cluster::intent::model::update::{Authority, FailureAction, Verdict};
use shoal_cluster::plan::rollout::Goal;
use shoal_cluster::reports::task::{End, TaskState};
use shoal_cluster::view::TaskView;
use shoal_cluster::{NodeId, ServiceId, Views};

use super::tasks::numbers;

/// Returns a service's `UpdateStatus`.
///
/// As in Swarm, a finished rollout is hidden once the service is written again. Otherwise a client that waits for the
/// new write would mistake the old result for its own. A paused rollout keeps its message, and shows its state again
/// when the only slots that are not running have failed.
pub fn update_status(views: &Views, service: &Service) -> Option<ServiceUpdateStatus> {
    let status = status(views, service)?;
    let view = views.rollouts.get(&service.id)?;
    if !view.written_since || view.verdict.is_open() {
        return Some(status);
    }
    let shown = is_held_up(views, service);
    view.verdict.is_paused().then(|| ServiceUpdateStatus { state: status.state.filter(|_| shown), ..status })
}

/// Returns `true` if some slots have no running task and all of those slots have a failed task.
fn is_held_up(views: &Views, service: &Service) -> bool {
    let tasks = || views.tasks_of(&service.id).iter();
    let runs = |task: &&TaskView| task.reachable && task.desired && task.report.state == TaskState::Running;
    let running: BTreeSet<u32> = tasks().filter(runs).map(|task| task.report.slot).collect();
    let failed = tasks().filter(|task| task.report.state == TaskState::Failed);
    let failed: BTreeSet<u32> = failed.map(|task| task.report.slot).collect();
    let mut idle = numbers(views, service).into_iter().filter(|slot| !running.contains(slot)).peekable();
    idle.peek().is_some() && idle.all(|slot| failed.contains(&slot))
}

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

/// Returns a warning if `service rollback` is about to return to a version that has never worked.
pub fn unproven_target_warning(views: &Views, id: &ServiceId, to: Option<u64>) -> Option<String> {
    let service = views.service(id)?;
    let target = views.rollback_target(service, to)?;
    if service.has_worked(target.revision, views.verdict(id)) {
        return None;
    }

    let name = &service.spec.name;
    let mut warning =
        format!("the rollback returns to version {} of {name}, whose update never completed", target.version);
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

    let of = format!("{} of {} tasks updated", view.arrived, view.slots);
    let (state, message) = match (view.verdict, rollout.backward) {
        (Verdict::Progressing, false) => (DockerState::UPDATING, format!("update in progress: {of}{wait}")),
        (Verdict::Progressing, true) => (DockerState::ROLLBACK_STARTED, format!("manually requested rollback: {of}")),
        (Verdict::Completed, false) if has_outdated_tasks(views, service) => {
            (DockerState::UPDATING, "update in progress: some tasks still run an earlier version".to_owned())
        }
        (Verdict::Completed, true) if has_outdated_tasks(views, service) => (
            DockerState::ROLLBACK_STARTED,
            "manually requested rollback: some tasks still run another version".to_owned(),
        ),
        (Verdict::Completed, false) => (DockerState::COMPLETED, "update completed".to_owned()),
        (Verdict::Paused, false) => (DockerState::PAUSED, format!("update paused{task}")),
        (Verdict::RolledBack, _) => {
            (DockerState::ROLLBACK_STARTED, format!("update rolled back{task}{rejection}: {of}"))
        }
        (Verdict::RollbackCompleted, _) | (Verdict::Completed, true) => {
            (DockerState::ROLLBACK_COMPLETED, format!("rollback completed{rejection}"))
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

/// Returns `true` if a replica has yet to replace its running task. The verdict does not wait for slots that have no
/// node, or get one later, but clients take a completed update for a success.
fn has_outdated_tasks(views: &Views, service: &Service) -> bool {
    if service.spec.mode != Mode::Replicated {
        return false;
    }

    let tasks = || views.tasks_of(&service.id).iter().filter(|task| task.reachable);
    let is_current = |task: &&TaskView| task.report.revision == service.revision;

    // A rollout may also complete by design while slots keep their old tasks: if its settings tolerate failures, or if
    // a host cannot start the target. Clients must not wait for these slots.
    let config = Goal::of(service, Verdict::Completed).config;
    let tolerates_failures = config.failure_action == FailureAction::Continue || config.failure_ratio_max_ppm > 0;
    let never_started = tasks().filter(is_current).filter(|task| task.report.end() == Some(End::NeverStarted));
    let faulty_hosts: BTreeSet<NodeId> = never_started.map(|task| task.node).collect();

    let running = tasks().filter(|task| task.report.state == TaskState::Running);
    let mut outdated = running.filter(|task| !is_current(task) && service.spec.has_slot(task.report.slot));
    outdated.any(|task| {
        let may_stay = tolerates_failures || faulty_hosts.contains(&task.node);
        !may_stay || views.keeps_old_task(service, task.report.slot)
    })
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
mod tests {
    use shoal_cluster::id::RolloutId;
    use shoal_cluster::intent::model::update::Rollout;
    use shoal_cluster::reports::task::TaskReport;
    use shoal_cluster::view::RolloutView;
    use shoal_engine::testing;

    use super::*;

    /// Returns views after a rollout of `web`. Slots 1 and 2 run, slot 1 also has a failed task, and slot 3 waits.
    fn after(verdict: Verdict, written_since: bool) -> Views {
        let mut views = testing::views();
        let web = &mut views.services[1];
        web.rollout = Some(Rollout { id: RolloutId(1), started_ms: 1, backward: false });
        let rollout = RolloutView {
            verdict,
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

    fn state(views: &Views) -> Option<Option<DockerState>> {
        update_status(views, &views.services[1]).map(|status| status.state)
    }

    #[test]
    fn next_write_hides_a_finished_rollout() {
        use Verdict::{Completed, Paused, Progressing, RollbackCompleted};
        for (verdict, told, later) in [
            (Progressing, DockerState::UPDATING, Some(Some(DockerState::UPDATING))),
            (Completed, DockerState::COMPLETED, None),
            (RollbackCompleted, DockerState::ROLLBACK_COMPLETED, None),
            (Paused, DockerState::PAUSED, Some(None)),
        ] {
            assert_eq!(state(&after(verdict, false)), Some(Some(told)));
            assert_eq!(state(&after(verdict, true)), later, "{verdict:?}");
        }
    }

    fn first_task(views: &mut Views, state: TaskState) -> &mut TaskReport {
        let web = views.services[1].id;
        let mut tasks = views.tasks.to_mut().iter_mut().map(|task| &mut task.report);
        tasks.find(|task| (task.service, task.slot, task.state) == (web, 1, state)).unwrap()
    }

    /// Returns views after a completed rollout, in which slot 1 runs an outdated task next to an unhealthy successor.
    fn with_outdated_task() -> Views {
        let mut views = after(Verdict::Completed, false);
        let revision = views.services[1].revision;
        views.assignments = [((views.services[1].id, 1), testing::cluster::node(1))].into_iter().collect();
        first_task(&mut views, TaskState::Running).revision = revision ^ 1;

        let successor = first_task(&mut views, TaskState::Failed);
        successor.revision = revision;
        successor.reported_end = Some(End::Unhealthy);
        views
    }

    #[test]
    fn rollout_is_not_completed_while_a_slot_runs_another_version() {
        let mut views = with_outdated_task();
        assert_eq!(state(&views), Some(Some(DockerState::UPDATING)));

        views.services[1].rollout.as_mut().unwrap().backward = true;
        assert_eq!(state(&views), Some(Some(DockerState::ROLLBACK_STARTED)));
    }

    #[test]
    fn update_completes_despite_a_tolerated_failure_or_a_faulty_host_unless_the_slot_has_no_node() {
        let excuses: [fn(&mut Views); 3] = [
            |views| views.services[1].spec.update.failure_action = FailureAction::Continue,
            |views| views.services[1].spec.update.failure_ratio_max_ppm = 500_000,
            |views| {
                // A faulty host does not try its other slots.
                let failed = first_task(views, TaskState::Failed);
                failed.reported_end = Some(End::NeverStarted);
                failed.slot = 3;
            },
        ];
        for excuse in excuses {
            let mut views = with_outdated_task();
            excuse(&mut views);
            assert_eq!(state(&views), Some(Some(DockerState::COMPLETED)));

            views.assignments = Default::default();
            assert_eq!(state(&views), Some(Some(DockerState::UPDATING)));
        }
    }

    /// Without the paused state, the Docker CLI would wait forever for the failing slot.
    #[test]
    fn pause_reappears_when_only_failures_remain() {
        let mut views = after(Verdict::Paused, true);
        views.services[1].spec.replicas = 2;
        assert_eq!(state(&views), Some(None), "all slots are running");

        let web = views.services[1].id;
        let second =
            views.tasks.to_mut().iter_mut().find(|task| task.report.service == web && task.report.slot == 2).unwrap();
        second.report.state = TaskState::Failed;
        assert_eq!(state(&views), Some(Some(DockerState::PAUSED)));

        views.services[1].spec.replicas = 3;
        assert_eq!(state(&views), Some(None), "the third slot has not started yet");
    }
}
