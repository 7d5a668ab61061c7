//! Lists the problems that have one cause under one problem, so that one failure sends one alert.
//!
//! This module also finds the effects of missing nodes. [`super::causes`] has the other causes.

use std::collections::{BTreeMap, BTreeSet};

use shoal_api::escape;
use shoal_api::problems::{Problem, ProblemKind, SubjectKind};
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::plan::host_paths::PathObstacle;
use shoal_cluster::plan::placement::{Amounts, NodeInput};
use shoal_cluster::reports::attempts::Attempts;
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::{NodeId, Views};

use super::{CAUSE_BYTES_MAX, backups, causes, struggling};
use crate::describe::{homes, tasks};

/// Identifies a problem by its kind and subject.
pub(super) type ProblemKey = (ProblemKind, String);

pub(super) fn key(problem: &Problem) -> ProblemKey {
    (problem.kind, problem.subject.clone())
}

/// Moves each problem that another problem explains into the effects of that problem.
pub(super) fn group(views: &Views, mut problems: Vec<Problem>, now_ms: u64) -> Vec<Problem> {
    // The widest cause comes first. A problem that it explains is no longer a candidate for the narrower causes.
    let by_node = of_missing_nodes(views, &problems, now_ms);
    problems = nest(problems, &by_node);
    let by_obstacle = causes::of_obstacles(views, &problems);
    problems = nest(problems, &by_obstacle);
    let by_service = causes::within_services(views, &problems);
    problems = nest(problems, &by_service);
    // This comes last, because a cause within a service rules out its node.
    let by_shortage = struggling::explain(views, &mut problems);
    problems = nest(problems, &by_shortage);

    for problem in &mut problems {
        mention_effects(problem);
    }
    problems
}

/// Applies a map from effects to their causes. The effect of an effect is listed directly under the first cause.
fn nest(problems: Vec<Problem>, causes: &BTreeMap<ProblemKey, ProblemKey>) -> Vec<Problem> {
    let (effects, mut roots): (Vec<_>, Vec<_>) = problems.into_iter().partition(|it| causes.contains_key(&key(it)));
    let positions: BTreeMap<ProblemKey, usize> = roots.iter().map(key).zip(0..).collect();

    for mut effect in effects {
        let chain = std::iter::successors(causes.get(&key(&effect)), |cause| causes.get(*cause));
        match chain.take(causes.len()).find_map(|cause| positions.get(cause)) {
            Some(position) => {
                let indirect = std::mem::take(&mut effect.effects);
                roots[*position].effects.push(effect);
                roots[*position].effects.extend(indirect);
            }
            // A problem must never get lost, even if its cause is not in the list.
            None => roots.push(effect),
        }
    }
    roots.sort_by_cached_key(key);
    roots
}

fn of_missing_nodes(views: &Views, problems: &[Problem], now_ms: u64) -> BTreeMap<ProblemKey, ProblemKey> {
    let missing = views.listed().filter(|member| !member.state.is_up() && !views.removed.contains_key(&member.id));
    let missing: BTreeMap<NodeId, &str> = missing.map(|member| (member.id, member.meta.name.as_str())).collect();
    if missing.is_empty() {
        return BTreeMap::new();
    }

    let causes = Causes {
        views,
        services: views.services.iter().map(|service| (service.spec.name.as_str(), service)).collect(),
        backed_up: backups::volume_holders(views, now_ms),
        missing,
    };
    let explain = |problem: &Problem| {
        let node = causes.missing.get(&causes.of(problem)?)?;
        Some((key(problem), (ProblemKind::NodeDown, (*node).to_owned())))
    };
    problems.iter().filter_map(explain).collect()
}

/// Adds the essentials of the effects to the problem's own texts, which are all that an alert shows.
fn mention_effects(problem: &mut Problem) {
    if let Some(isolation) = problem.effects.iter().find(|effect| effect.kind == ProblemKind::NoMajority) {
        problem.advice.clone_from(&isolation.advice);
        problem.command.clone_from(&isolation.command);
    }

    let mut sentences = Vec::new();
    let mut others = BTreeSet::new();
    for effect in problem.effects.iter().filter(|effect| effect.kind.subject_kind() == SubjectKind::Service) {
        if problem.kind.subject_kind() == SubjectKind::Service && effect.subject == problem.subject {
            sentences.push(effect.summary.clone());
        } else {
            others.insert(effect.subject.as_str());
        }
    }
    if !others.is_empty() {
        sentences.push(format!("Affected services: {}", Vec::from_iter(others).join(", ")));
    }

    if !sentences.is_empty() {
        let cause = format!("{}. {}.", problem.cause.trim_end_matches('.'), sentences.join(". "));
        problem.cause = escape::short_line(&cause, CAUSE_BYTES_MAX);
    }
}

struct Causes<'a> {
    views: &'a Views,
    /// The nodes that are down, with their names.
    missing: BTreeMap<NodeId, &'a str>,
    services: BTreeMap<&'a str, &'a Service>,
    /// The node that has the volume of each backup schedule, by the subject of the schedule's problems.
    backed_up: BTreeMap<String, NodeId>,
}

impl Causes<'_> {
    /// Returns the node whose failure would explain a problem.
    fn of(&self, problem: &Problem) -> Option<NodeId> {
        match problem.kind {
            ProblemKind::NoMajority | ProblemKind::FailoverWaiting => self.only_missing(),
            ProblemKind::JobMissed if self.views.standing.is_isolated() => self.only_missing(),
            ProblemKind::ServiceDegraded | ProblemKind::PlacementBlocked | ProblemKind::JobMissed => {
                self.of_service(self.services.get(problem.subject.as_str())?)
            }
            ProblemKind::BackupOverdue => self.backed_up.get(&problem.subject).copied(),
            _ => None,
        }
    }

    fn only_missing(&self) -> Option<NodeId> {
        if self.missing.len() == 1 { self.missing.keys().next().copied() } else { None }
    }

    /// Returns a missing node that meets the constraints of a service, if no other node does.
    fn only_eligible(&self, service: &Service) -> Option<NodeId> {
        let is_eligible = |node: &NodeId| !is_ruled_out(self.views, service, node);
        if self.views.listed().any(|member| member.state.is_up() && is_eligible(&member.id)) {
            return None;
        }
        self.missing.keys().copied().find(is_eligible)
    }

    /// Returns a missing node, if missing nodes explain every slot of the service that has no running task.
    fn of_service(&self, service: &Service) -> Option<NodeId> {
        let views = self.views;
        let mut running = BTreeSet::new();
        let mut tried = BTreeSet::new();
        let mut lost = BTreeMap::new();
        for task in views.tasks_of(&service.id) {
            if self.missing.contains_key(&task.node) {
                lost.insert(task.report.slot, task.node);
            } else if task.report.state == TaskState::Running {
                running.insert(task.report.slot);
            } else if task.report.state != TaskState::Shutdown {
                tried.insert(task.report.slot);
            }
        }

        let spec = &service.spec.task;
        let tied_to = self.only_eligible(service);
        let mut found = None;
        for slot in tasks::numbers(views, service).into_iter().filter(|slot| !running.contains(slot)) {
            if views.attempts.get(&(service.id, slot)).is_some_and(Attempts::is_over) {
                return None;
            }

            let last_node = lost.get(&slot).copied();
            let node = match views.assignments.get(&(service.id, slot)) {
                Some(node) if views.failovers.get(node).is_some_and(|it| it.waiting.contains(&service.id)) => {
                    last_node.or_else(|| self.only_missing())
                }
                Some(_) if let Some(wait) = homes::wait(views, service, slot) => match wait.reason {
                    PathObstacle::Unclaimed(holder) if self.missing.contains_key(&holder) => Some(holder),
                    _ => None,
                },
                // The new node has tried to start the slot, so something else is wrong.
                Some(_) if tried.contains(&slot) => None,
                // Fenced tasks and writers to shares wait until the old task must have stopped.
                Some(_) => last_node,
                None => {
                    let mut holders = views.claims().of_slot(service, spec, slot).into_iter().map(|(_, node)| node);
                    holders.find(|holder| self.missing.contains_key(holder)).or(last_node).or(tied_to)
                }
            };
            found = found.or(Some(node?));
        }
        found
    }
}

/// Returns `true` if the constraints that the operator has written exclude a node, which may be down.
fn is_ruled_out(views: &Views, service: &Service, id: &NodeId) -> bool {
    let Some(member) = views.member(id) else { return false };
    let node = NodeInput {
        id: *id,
        hostname: member.meta.name.to_string(),
        manager: views.is_manager(id),
        os: member.meta.os.clone(),
        architecture: member.meta.architecture.clone(),
        labels: views.nodes.get(id).map_or_default(|node| node.spec.labels.clone()),
        engine_labels: member.meta.labels.clone(),
        capacity: Amounts::default(),
        active: true,
    };

    let spec = &service.spec;
    !spec.placement.constraints.iter().all(|constraint| node.meets(constraint))
}
