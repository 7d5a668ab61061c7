//! Finds the problem that explains each problem.

use std::collections::{BTreeMap, BTreeSet};

use shoal_api::problems::{Problem, ProblemKind, SubjectKind};
use shoal_cluster::{NodeId, Views};
use shoal_engine::diagnostics::conditions::kind::{Condition, ConditionKind};

use super::effects::{ProblemKey, key};
use super::{backups, culprits, struggling};
use crate::describe::names::node_name;
use crate::status::ServiceStatus;

#[derive(Default)]
pub(super) struct Causes {
    pub(super) by_effect: BTreeMap<ProblemKey, ProblemKey>,
    /// The shortages of nodes that are problems only because they have effects.
    pub(super) shortages: Vec<Problem>,
}

/// A problem, with the status of its service if it concerns one.
type Subject<'a> = (&'a Problem, Option<ServiceStatus<'a>>);

impl Causes {
    /// The problems must be in order of urgency.
    pub(super) fn of(views: &Views, problems: &[Problem], now_ms: u64) -> Self {
        let mut subjects: Vec<Subject<'_>> = Vec::new();
        for problem in problems {
            let service = match problem.kind.subject_kind() {
                SubjectKind::Service => views.services.named(&problem.subject),
                _ => None,
            };
            subjects.push((problem, service.map(|service| ServiceStatus::of(views, service, now_ms))));
        }

        // The widest cause comes first. A problem that it explains takes no part in the narrower causes.
        let mut causes = Self { by_effect: wide_causes(views, &subjects, now_ms), shortages: Vec::new() };
        let leaders: BTreeSet<ProblemKey> = causes.by_effect.values().cloned().collect();
        subjects.retain(|(problem, _)| !causes.by_effect.contains_key(&key(problem)));
        let mut present: BTreeSet<ProblemKey> = subjects.iter().map(|(problem, _)| key(problem)).collect();

        for (problem, status) in &subjects {
            // A cause within the service rules out its node, unless the problem also stands for other services.
            let own = match status {
                Some(status) if !leaders.contains(&key(problem)) => within_service(problem, status, &present),
                _ => None,
            };
            if let Some(cause) = own.or_else(|| causes.struggling_node(views, problem, status.as_ref(), &mut present)) {
                causes.by_effect.insert(key(problem), cause);
            }
        }
        causes
    }

    fn struggling_node(
        &mut self,
        views: &Views,
        effect: &Problem,
        status: Option<&ServiceStatus<'_>>,
        present: &mut BTreeSet<ProblemKey>,
    ) -> Option<ProblemKey> {
        let node = if effect.kind == ProblemKind::NodeDown {
            views.listed().find(|member| !member.state.is_up() && member.meta.name.as_str() == effect.subject)?.id
        } else {
            culprits::slow_node(status?, effect.kind)?
        };
        // A bad link fails no health check, and a node that has flapped may now be down for good.
        if struggling::is_flapping(views, &node) && effect.kind != ProblemKind::RouteFailing {
            return None;
        }

        let cause = (ProblemKind::NodeStruggling, node_name(views, &node));
        if !present.contains(&cause) {
            self.shortages.push(struggling::shortage(views, &node, effect.kind)?);
            present.insert(cause.clone());
        }
        Some(cause)
    }
}

/// Finds the effects of nodes that are down, and of obstacles on the hosts, such as a missing bind path.
///
/// The most urgent problem of a service stands for an obstacle. The condition of a node is only a warning, and would
/// hide an outage.
fn wide_causes(views: &Views, subjects: &[Subject<'_>], now_ms: u64) -> BTreeMap<ProblemKey, ProblemKey> {
    use ProblemKind::{
        BackupOverdue, FailoverWaiting, JobFailed, JobMissed, NoMajority, NodeCondition, NodeDown, PlacementBlocked,
        ServiceDegraded, UpdatePaused,
    };

    let down = views.listed().filter(|member| !member.state.is_up() && !views.removed.contains_key(&member.id));
    let down: BTreeSet<NodeId> = down.map(|member| member.id).collect();
    let listed: BTreeSet<ProblemKey> = subjects.iter().map(|(problem, _)| key(problem)).collect();
    let backed_up = backups::volume_holders(views, now_ms);

    let mut causes = BTreeMap::new();
    let mut first: BTreeMap<&str, ProblemKey> = BTreeMap::new();
    for (problem, status) in subjects {
        let node = match (problem.kind, status) {
            (NoMajority | FailoverWaiting, _) => culprits::only(&down),
            (JobMissed, _) if views.standing.is_isolated() => culprits::only(&down),
            (ServiceDegraded | PlacementBlocked | JobMissed, Some(status)) => culprits::missing_node(status, &down),
            (BackupOverdue, _) => backed_up.get(&problem.subject).copied().filter(|node| down.contains(node)),
            _ => None,
        };

        // A node that is down for maintenance has only a warning, which must not hide an error.
        if let Some(cause) = node.map(|node| (NodeDown, node_name(views, &node))).filter(|it| listed.contains(it)) {
            causes.insert(key(problem), cause);
        } else if let (ServiceDegraded | JobFailed | PlacementBlocked | UpdatePaused, Some(status)) =
            (problem.kind, status)
            && !culprits::fails_after_start(status)
        {
            let obstacles = views.conditions.values().flatten().filter(|it| it.blocks.contains(&status.service.id));
            if let Some(cause) = obstacles.clone().find_map(|obstacle| first.get(obstacle.text.as_str())) {
                causes.insert(key(problem), cause.clone());
            }
            for obstacle in obstacles {
                first.entry(&obstacle.text).or_insert_with(|| key(problem));
            }
        }
    }

    for (node, conditions) in &views.conditions {
        // One problem lists all these conditions, so it stays separate if any of them is unexplained.
        let others = conditions.iter().filter(|condition| Condition::decode(condition).kind == ConditionKind::Other);
        let explained: Option<Vec<&ProblemKey>> = others.map(|condition| first.get(condition.text.as_str())).collect();
        if let Some(cause) = explained.and_then(|all| all.first().copied()) {
            causes.insert((NodeCondition, node_name(views, node)), cause.clone());
        }
    }
    causes
}

/// Returns another problem of the same service from which a problem follows.
fn within_service(problem: &Problem, status: &ServiceStatus<'_>, present: &BTreeSet<ProblemKey>) -> Option<ProblemKey> {
    let mut candidates = possible_causes(problem.kind).iter().map(|kind| (*kind, problem.subject.clone()));
    let cause = candidates.find(|cause| present.contains(cause))?;

    // A slot that no node can take is a second cause.
    let is_degraded = problem.kind == ProblemKind::ServiceDegraded || cause.0 == ProblemKind::ServiceDegraded;
    if is_degraded && status.slots.iter().any(|slot| slot.is_unplaced()) { None } else { Some(cause) }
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
