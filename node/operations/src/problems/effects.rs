//! Lists the problems that have one cause under one problem, so that one failure sends one alert.

use std::collections::{BTreeMap, BTreeSet};

use shoal_api::escape;
use shoal_api::problems::{Problem, ProblemKind, SubjectKind};
use shoal_cluster::Views;

use super::CAUSE_BYTES_MAX;
use super::causes::Causes;

/// Identifies a problem by its kind and subject.
pub(super) type ProblemKey = (ProblemKind, String);

pub(super) fn key(problem: &Problem) -> ProblemKey {
    (problem.kind, problem.subject.clone())
}

/// Moves each problem that another problem explains into the effects of that problem.
pub(super) fn group(views: &Views, mut problems: Vec<Problem>, now_ms: u64) -> Vec<Problem> {
    let Causes { by_effect, mut shortages } = Causes::of(views, &problems, now_ms);
    problems.append(&mut shortages);

    let mut problems = nest(problems, &by_effect);
    for problem in &mut problems {
        mention_effects(problem);
    }
    problems
}

/// Applies a map from effects to their causes. The effect of an effect is listed directly under the first cause.
fn nest(problems: Vec<Problem>, causes: &BTreeMap<ProblemKey, ProblemKey>) -> Vec<Problem> {
    let (effects, mut roots): (Vec<_>, Vec<_>) = problems.into_iter().partition(|it| causes.contains_key(&key(it)));
    let positions: BTreeMap<ProblemKey, usize> = roots.iter().map(key).zip(0..).collect();

    for effect in effects {
        let chain = std::iter::successors(causes.get(&key(&effect)), |cause| causes.get(*cause));
        match chain.take(causes.len()).find_map(|cause| positions.get(cause)) {
            Some(position) => roots[*position].effects.push(effect),
            // A problem must never get lost, even if its cause is not in the list.
            None => roots.push(effect),
        }
    }
    roots.sort_by_cached_key(key);
    roots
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
