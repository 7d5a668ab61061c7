//! Finds the problems of services that have the same cause. Each function returns a map from effects to causes.

use std::collections::{BTreeMap, BTreeSet};

use shoal_api::problems::{Problem, ProblemKind};
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::reports::attempts::Attempts;
use shoal_cluster::reports::task::{End, TaskState};
use shoal_cluster::{ServiceId, Views};
use shoal_engine::diagnostics::conditions::kind::{Condition, ConditionKind};

use super::effects::{ProblemKey, key};
use super::slots;
use crate::describe::names::node_name;
use crate::describe::tasks;

/// Groups the problems that follow from one obstacle on the nodes, such as a missing bind path.
///
/// The most urgent problem of a service stands for the group. The condition of a node is only a warning, and would
/// hide an outage.
pub(super) fn of_obstacles(views: &Views, problems: &[Problem]) -> BTreeMap<ProblemKey, ProblemKey> {
    use ProblemKind::{JobFailed, PlacementBlocked, ServiceDegraded, UpdatePaused};

    let obstacles = obstacles_by_service(views);
    let mut first: BTreeMap<&str, ProblemKey> = BTreeMap::new();
    let mut causes = BTreeMap::new();
    for problem in problems {
        if matches!(problem.kind, ServiceDegraded | JobFailed | PlacementBlocked | UpdatePaused)
            && let Some(texts) = obstacles.get(problem.subject.as_str())
        {
            if let Some(cause) = texts.iter().find_map(|text| first.get(*text)) {
                causes.insert(key(problem), cause.clone());
            }
            for text in texts {
                first.entry(*text).or_insert_with(|| key(problem));
            }
        }
    }

    for (node, conditions) in &views.conditions {
        // One problem lists all these conditions, so it stays separate if any of them is unexplained.
        let listed = conditions.iter().filter(|condition| Condition::decode(condition).kind == ConditionKind::Other);
        let explained: Option<Vec<&ProblemKey>> = listed.map(|condition| first.get(condition.text.as_str())).collect();
        if let Some(cause) = explained.and_then(|all| all.first().copied()) {
            causes.insert((ProblemKind::NodeCondition, node_name(views, node)), cause.clone());
        }
    }
    causes
}

/// Returns the conditions that block each service, by its name.
fn obstacles_by_service(views: &Views) -> BTreeMap<&str, BTreeSet<&str>> {
    let mut by_id: BTreeMap<ServiceId, BTreeSet<&str>> = BTreeMap::new();
    for condition in views.conditions.values().flatten() {
        for service in &condition.blocks {
            by_id.entry(*service).or_default().insert(&condition.text);
        }
    }

    let mut by_name = BTreeMap::new();
    for service in views.services.iter() {
        // Tasks that start on other nodes and fail there have a cause of their own.
        if let Some(texts) = by_id.remove(&service.id)
            && !fails_after_start(views, service)
        {
            by_name.insert(service.spec.name.as_str(), texts);
        }
    }
    by_name
}

fn fails_after_start(views: &Views, service: &Service) -> bool {
    let mut exits =
        tasks::numbers(views, service).into_iter().filter_map(|slot| slots::last_exit(views, service, slot));
    exits.any(|task| {
        matches!(task.report.end(), Some(End::Exited | End::ServerStopped | End::Unhealthy))
            && task.report.outcome() == TaskState::Failed
    })
}

/// Groups the problems of one service that follow from each other.
pub(super) fn within_services(views: &Views, problems: &[Problem]) -> BTreeMap<ProblemKey, ProblemKey> {
    let present: BTreeSet<(ProblemKind, &str)> = problems.iter().map(|it| (it.kind, it.subject.as_str())).collect();

    let mut causes = BTreeMap::new();
    for problem in problems {
        let subject = problem.subject.as_str();
        let Some(cause) = possible_causes(problem.kind).iter().find(|kind| present.contains(&(**kind, subject))) else {
            continue;
        };

        // A slot that no node can take is a second cause, and a problem that stands for other services is one too.
        let is_degraded = problem.kind == ProblemKind::ServiceDegraded || *cause == ProblemKind::ServiceDegraded;
        let has_second_cause = !problem.effects.is_empty() || (is_degraded && lacks_node(views, subject));
        if !has_second_cause {
            causes.insert(key(problem), (*cause, problem.subject.clone()));
        }
    }
    causes
}

/// Returns the kinds that explain a problem of the same service, starting with the most specific kind.
fn possible_causes(effect: ProblemKind) -> &'static [ProblemKind] {
    use ProblemKind::{
        CrashLoop, JobFailed, JobMissed, JobSlow, ObjectMissing, OutOfMemory, PortNotListening, ProcessLimit,
        RouteFailing, ServiceDegraded, UpdatePaused,
    };

    match effect {
        ServiceDegraded => &[ObjectMissing, OutOfMemory, ProcessLimit, CrashLoop],
        UpdatePaused => &[ObjectMissing, OutOfMemory, CrashLoop, ServiceDegraded],
        CrashLoop | PortNotListening => &[ProcessLimit],
        RouteFailing => &[OutOfMemory, ProcessLimit],
        JobFailed => &[ObjectMissing],
        JobSlow => &[ProcessLimit],
        JobMissed => &[JobSlow],
        _ => &[],
    }
}

fn lacks_node(views: &Views, name: &str) -> bool {
    let Some(service) = views.services.named(name) else { return false };
    tasks::numbers(views, service).into_iter().any(|slot| {
        let slot = (service.id, slot);
        views.assignments.get(&slot).is_none() && !views.attempts.get(&slot).is_some_and(Attempts::is_over)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_is_never_listed_under_a_warning() {
        for effect in ProblemKind::ALL.into_iter().filter(|kind| kind.is_critical()) {
            assert!(possible_causes(effect).iter().all(|cause| cause.is_critical()), "{effect:?}");
        }
    }
}
