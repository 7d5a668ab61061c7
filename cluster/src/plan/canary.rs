//! Decides which slots are canaries, and whether a canary is promoted or rejected.
//!
//! See `docs/internals/rollouts.md#canaries`.

use alloc::vec::Vec;

use super::StateRef;
use super::rollout::{Goal, Step, Tally, Watermark, passes_over};
use crate::intent::Intent;
use crate::intent::model::canary::{Canary, Comparison, MILLION, Phase, Policy};
use crate::intent::model::service::{Mode, Service};
use crate::intent::model::update::Verdict;
use crate::reports::task::TaskState;

/// A canary with fewer errors is never rejected, because the test of significance is unreliable for small counts.
const ERRORS_MIN: u64 = 10;
/// The number of standard errors by which the rates must differ. It is high because the test is repeated often.
const REJECTION_MARGIN: u64 = 5;
/// The number of standard errors by which a promoted canary may exceed the limit.
const PROMOTION_MARGIN: u64 = 2;

/// The requests that the proxies have counted during a canary.
///
/// Both lists have one entry for each ratio of old and new tasks. In a sum, an outage that hurts both revisions would
/// count against the revision that had a larger share of the tasks at that time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Evidence {
    pub total: Vec<Comparison>,
    /// The last minute, in which a late failure is not diluted by earlier successes.
    pub recent: Vec<Comparison>,
}

impl Evidence {
    pub fn sum(&self) -> Comparison {
        let mut sum = Comparison::default();
        for comparison in &self.total {
            sum.old += comparison.old;
            sum.new += comparison.new;
        }
        sum
    }

    /// Returns requests which prove that the new revision exceeds the limit.
    fn against(&self, policy: &Policy) -> Option<Comparison> {
        let limit = policy.error_rate_max_ppm?;
        let mut all = self.total.iter().chain(&self.recent).copied();
        all.find(|comparison| excess_ppm(comparison) > limit && is_significant(comparison))
    }

    /// Returns `true` if the requests allow a promotion. Two revisions that fail all their requests prove nothing.
    fn is_sufficient(&self, policy: &Policy) -> bool {
        let Some(limit) = policy.error_rate_max_ppm else { return true };
        let sum = self.sum();
        let passes = is_within(&sum, limit) || self.total.iter().all(|part| is_within(part, limit));
        passes && sum.new.requests.saturating_sub(sum.new.errors) >= u64::from(policy.requests_min)
    }
}

fn excess_ppm(comparison: &Comparison) -> u64 {
    comparison.new.rate_ppm().saturating_sub(comparison.old.rate_ppm())
}

/// Returns `true` if chance does not explain the higher rate of the new revision, by a two-proportion z-test.
fn is_significant(comparison: &Comparison) -> bool {
    let Comparison { old, new } = *comparison;
    if new.errors < ERRORS_MIN || old.requests == 0 {
        return false;
    }

    let mut pooled = old;
    pooled += new;
    excess_ppm(comparison) >= REJECTION_MARGIN * standard_error_ppm(comparison, pooled.rate_ppm())
}

/// Returns `true` if the new rate is within the limit, apart from the noise of errors that the old revision has too.
fn is_within(comparison: &Comparison, limit: u64) -> bool {
    excess_ppm(comparison) <= limit + PROMOTION_MARGIN * standard_error_ppm(comparison, comparison.old.rate_ppm())
}

/// Returns the standard error of the difference between the rates, if both revisions had this true rate.
fn standard_error_ppm(comparison: &Comparison, rate_ppm: u64) -> u64 {
    let variance = rate_ppm * (MILLION - rate_ppm);
    (variance / comparison.old.requests.max(1) + variance / comparison.new.requests.max(1)).isqrt()
}

/// Returns the slots that may be updated before the promotion. One slot keeps the base, unless it is the only slot.
///
/// The canaries of a replicated service do not depend on the assignments, so no failure exposes another slot.
pub(super) fn slots(service: &Service, policy: &Policy, goal: &Goal<'_>, cluster: StateRef<'_>) -> Watermark {
    if !service.spec.mode.is_global() {
        return Watermark::Upto(policy.tasks.min(service.spec.replicas.saturating_sub(1)).max(1));
    }

    let assigned = cluster.plan.assignments.slots(&service.id);
    let able: Vec<_> = assigned.filter(|(_, node)| !passes_over(service, goal, cluster, node)).collect();
    let count = (policy.tasks as usize).min(able.len().saturating_sub(1)).max(1);
    able.get(count - 1).map_or(Watermark::Closed, |(slot, _)| Watermark::Upto(*slot))
}

/// Returns `true` if a slot would be a canary, but has to keep the base because it is the last slot.
///
/// A slot with its own volumes is never taken back, because only the target may be able to read them.
pub(crate) fn is_displaced(service: &Service, slot: u32, intent: &Intent) -> bool {
    let spec = &service.spec;
    let is_last = spec.mode == Mode::Replicated && slot == spec.replicas && slot > 1;
    is_last
        && !spec.task.container.has_slot_volumes()
        && intent.undecided_canary(service).is_some_and(|canary| slot <= canary.policy.tasks)
}

/// Returns the phase that an undecided canary should have now.
pub fn next_phase(
    service: &Service,
    canary: &Canary,
    evidence: &Evidence,
    cluster: StateRef<'_>,
    now_ms: u64,
) -> Phase {
    let policy = &canary.policy;
    if let Some(comparison) = evidence.against(policy) {
        return Phase::Rejected(comparison);
    }

    let is_ready = is_ready(service, policy, cluster);
    let Some(since_ms) = canary.phase.since_ms() else {
        return if is_ready { Phase::Holding { since_ms: now_ms } } else { Phase::Starting };
    };

    // A start in the future comes from a wrong clock, which must not prolong the hold without a limit.
    let since_ms = since_ms.min(now_ms);
    let Some(hold_ms) = policy.hold_ms.filter(|hold_ms| now_ms - since_ms >= *hold_ms) else {
        return Phase::Holding { since_ms };
    };

    if !evidence.is_sufficient(policy) || has_failed_since(service, cluster, now_ms - hold_ms) {
        Phase::Inconclusive { since_ms }
    } else if is_ready {
        Phase::Promoted
    } else {
        canary.phase
    }
}

/// Returns `true` if there is a canary task, and all canaries that have a node have passed their monitor period.
fn is_ready(service: &Service, policy: &Policy, cluster: StateRef<'_>) -> bool {
    let goal = Goal::of(service, Verdict::Progressing.into());
    let tally = Tally::of(service, &goal, cluster);
    let limit = slots(service, policy, &goal, cluster);

    let mut canaries =
        tally.steps.iter().filter(|(slot, step)| limit.includes(**slot) && **step != Step::Blocked).peekable();
    tally.failures.slots.is_empty() && canaries.peek().is_some() && canaries.all(|(_, step)| *step == Step::Passed)
}

/// Returns `true` if a task of the new revision has failed lately. The monitor period misses a slow crash loop.
fn has_failed_since(service: &Service, cluster: StateRef<'_>, since_ms: u64) -> bool {
    let mut tasks = cluster.reports.iter().flat_map(|(_, report)| report.tasks_in(service.id, 0..=u32::MAX));
    tasks.any(|task| task.revision == service.revision && task.state == TaskState::Failed && task.since_ms >= since_ms)
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;
    use crate::hash;
    use crate::intent::model::canary::Sample;

    const POLICY: Policy = Policy { tasks: 1, hold_ms: None, error_rate_max_ppm: Some(20_000), requests_min: 100 };

    /// Each pair has the errors and the requests.
    fn compare(old: (u64, u64), new: (u64, u64)) -> Comparison {
        let [old, new] = [old, new].map(|(errors, requests)| Sample { requests, errors });
        Comparison { old, new }
    }

    #[test]
    fn only_a_clear_difference_decides() {
        for (old, new, rejects, promotes) in [
            ((0, 20), (10, 10), true, false),
            ((0, 900), (10, 200), true, false),
            ((0, 900), (9, 200), false, false),
            ((0, 90_000), (200, 10_000), false, true),
            ((0, 90_000), (201, 10_000), true, false),
            ((0, 900), (0, 99), false, false),
            ((0, 900), (0, 100), false, true),
            ((900, 900), (300, 300), false, false),
            ((450, 900), (165, 300), false, true),
            ((450, 900), (180, 300), false, false),
            ((900, 900), (0, 300), false, true),
            ((0, 0), (300, 300), false, false),
            ((0, u64::MAX), (u64::MAX, u64::MAX), true, false),
        ] {
            let evidence = Evidence { total: vec![compare(old, new)], recent: vec![] };
            let found = (evidence.against(&POLICY).is_some(), evidence.is_sufficient(&POLICY));
            assert_eq!(found, (rejects, promotes), "{old:?} {new:?}");
        }
    }

    #[test]
    fn late_failure_is_not_diluted() {
        let recent = compare((0, 100), (50, 50));
        let evidence = Evidence { total: vec![compare((0, 200_000), (50, 100_000))], recent: vec![recent] };
        assert_eq!(evidence.against(&POLICY), Some(recent));
    }

    #[test]
    fn outage_with_fewer_old_tasks_is_not_blamed_on_the_canary() {
        let total = vec![compare((0, 900), (0, 100)), compare((500, 500), (500, 500))];
        let evidence = Evidence { total, recent: vec![] };
        assert!(is_significant(&evidence.sum()));
        assert!(evidence.against(&POLICY).is_none() && evidence.is_sufficient(&POLICY));
    }

    #[test]
    fn errors_that_both_revisions_share_reject_nothing() {
        for percent in 1..100 {
            let mut evidence = Evidence { total: vec![Comparison::default()], recent: vec![] };
            for request in 0..2_000 {
                let random = hash::rank64("test", &[&u64::to_be_bytes(percent), &u64::to_be_bytes(request)]);
                let comparison = &mut evidence.total[0];
                let sample = if random < u64::MAX / 4 { &mut comparison.new } else { &mut comparison.old };
                *sample += Sample { requests: 1, errors: u64::from(random % 100 < percent) };
                assert_eq!(evidence.against(&POLICY), None, "{percent}%");
            }
        }
    }
}
