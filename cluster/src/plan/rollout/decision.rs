//! Decides the outcome of a rollout from the state of its slots. See `docs/internals/rollouts.md#verdicts`.

use super::tally::{Step, Tally, assigned_slots, confirmed_report};
use super::{Goal, Stage};
use crate::intent::model::canary::Phase;
use crate::intent::model::service::Service;
use crate::intent::model::update::{FailureAction, Outcome, Ruling, Verdict};
use crate::mutation::{self, Mutation};
use crate::plan::StateRef;
use crate::reports::symptoms::Symptom;
use crate::reports::task::TaskState;

/// What the settings of a service make of its rollout.
#[derive(Clone, Copy, Debug, Default)]
struct Policy {
    /// Whether the failures are more than the settings tolerate.
    has_failed: bool,
    /// Whether the failure action is `rollback`, and there is a version to return to.
    rolls_back: bool,
    /// Whether no member, up or down, can run the update.
    fits_nowhere: bool,
    /// Whether a canary holds back the other slots.
    awaits_promotion: bool,
}

/// Returns the next outcome of a rollout, which is `now` if nothing has changed.
fn decide(now: Outcome, policy: Policy, tally: &Tally) -> Outcome {
    let has_proof = tally.count(&[Step::Passed]) > 0;
    let is_over = tally.has_only(&[Step::Passed, Step::Failed]);

    // With the other failure actions, an update that fits nowhere waits, because the operator may still add a node.
    let needs_rollback = policy.has_failed || (policy.fits_nowhere && !is_over);
    // A replica that gets its node after a week must not undo a release that has run since then.
    let may_roll_back = policy.rolls_back && (!now.has_worked || mutation::on(Mutation::WorkedVersionRolledBack));

    if now.verdict == Verdict::Progressing && needs_rollback && may_roll_back {
        return Outcome { verdict: Verdict::RolledBack, has_worked: false };
    }
    if now.verdict.is_open() && policy.has_failed {
        return Outcome { verdict: now.verdict.paused(), ..now };
    }
    if policy.awaits_promotion {
        return now;
    }

    // A pause ends only if it holds nothing back.
    let is_completed = if now.verdict.is_paused() {
        has_proof && tally.has_only(&[Step::Passed])
    } else {
        is_over || !now.verdict.is_open()
    };
    let is_through =
        is_completed || (now.verdict.is_open() && tally.has_only(&[Step::Passed, Step::Failed, Step::Blocked]));

    Outcome {
        verdict: if is_completed { now.verdict.completed() } else { now.verdict },
        has_worked: now.has_worked || (is_through && has_proof),
    }
}

impl Policy {
    fn of(service: &Service, now: Outcome, goal: &Goal<'_>, tally: &Tally, cluster: StateRef<'_>) -> Self {
        let action = goal.config.failure_action;
        let is_forward = matches!(now.verdict, Verdict::Progressing | Verdict::Paused);
        let canary = cluster.intent.canary(service).filter(|_| is_forward && !now.has_worked);
        let awaits_promotion = match canary.map(|canary| canary.phase) {
            None | Some(Phase::Promoted) => false,
            // A service without replicas has no canary to wait for.
            Some(Phase::Starting) => !tally.steps.is_empty(),
            Some(Phase::Holding { .. } | Phase::Inconclusive { .. } | Phase::Rejected(_)) => true,
        };

        // No failure of a canary is tolerated, because the canary stands for all slots.
        let has_failed = if awaits_promotion {
            !tally.failures.slots.is_empty()
        } else {
            action != FailureAction::Continue && tally.failures.exceed_ratio(service, goal, cluster)
        };

        let base = service.other_base();
        let rolls_back = action == FailureAction::Rollback && base.is_some();
        let fits_nowhere = rolls_back
            && goal.stage != Stage::Settled
            && base.is_some_and(|base| cluster.excludes_all_members(&base.spec, &service.spec));
        Self { has_failed, rolls_back, fits_nowhere, awaits_promotion }
    }
}

/// Returns the next verdict on a service, if the reports show that its outcome has changed.
pub fn ruling(service: &Service, cluster: StateRef<'_>) -> Option<Ruling> {
    let now = cluster.intent.outcome(service);
    let goal = Goal::of(service, now);
    let tally = Tally::of(service, &goal, cluster);
    let next = decide(now, Policy::of(service, now, &goal, &tally, cluster), &tally);
    if next == now {
        return None;
    }

    let earlier = cluster.intent.ruling(service).map(|(ruling, _)| ruling);
    let task = if next.verdict == now.verdict {
        earlier.and_then(|earlier| earlier.task)
    } else if next.verdict.is_completed() {
        None
    } else {
        tally.failures.task
    };
    let canary = earlier.map_or_default(|earlier| earlier.canary);
    Some(Ruling { task, canary, ..Ruling::new(service.id, service.rollout_id(), next) })
}

/// Returns the outcome with which a version enters the history when an update replaces it now.
///
/// That ends the monitor period of a first version early. If it has been fine so far, it is a better way back than
/// none.
pub fn outcome_when_replaced(service: &Service, cluster: StateRef<'_>) -> Outcome {
    let now = cluster.intent.outcome(service);
    if now.has_worked || now.verdict != Verdict::Completed {
        return now;
    }

    // The verdict may not have been written yet.
    let has_passed = Tally::of(service, &Goal::of(service, now), cluster).count(&[Step::Passed]) > 0;
    let has_worked = has_passed || (service.rollout.is_none() && has_faultless_task(service, cluster));
    Outcome { has_worked, ..now }
}

/// Returns `true` if the first task of some slot is running, and is not known to be unreachable.
fn has_faultless_task(service: &Service, cluster: StateRef<'_>) -> bool {
    assigned_slots(service, cluster).any(|(slot, node)| {
        let Some(report) = confirmed_report(cluster, &node) else { return false };
        let attempts = report.attempts.get(&(service.id, slot, service.revision));
        let mut running = report.tasks_in(service.id, slot..=slot).filter(|task| task.state == TaskState::Running);

        attempts.is_none_or(|attempts| attempts.ended == 0)
            && running.any(|task| !report.symptoms.contains_key(&Symptom::LoopbackOnly(task.id)))
    })
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use super::*;

    const STEPS: [Step; 5] = [Step::Blocked, Step::Trying, Step::Stable, Step::Passed, Step::Failed];
    const VERDICTS: [Verdict; 6] = [
        Verdict::Progressing,
        Verdict::Completed,
        Verdict::Paused,
        Verdict::RolledBack,
        Verdict::RollbackCompleted,
        Verdict::RollbackPaused,
    ];

    fn tally(steps: &[Step]) -> Tally {
        Tally { steps: (1..).zip(steps.iter().copied()).collect(), ..Tally::default() }
    }

    /// Calls `check` with the steps, the outcome before and the outcome after every decision on up to three slots.
    fn for_each_decision(check: impl Fn(&[Step], Outcome, Outcome)) {
        for count in 0..=3 {
            for number in 0..STEPS.len().pow(count) {
                let steps: Vec<Step> = (0..count).map(|place| STEPS[number / 5_usize.pow(place) % 5]).collect();
                let tally = tally(&steps);

                for flags in 0..32_u8 {
                    let [has_worked, has_failed, rolls_back, fits_nowhere, awaits_promotion] =
                        [1, 2, 4, 8, 16].map(|bit| flags & bit != 0);
                    let policy = Policy { has_failed, rolls_back, fits_nowhere, awaits_promotion };
                    for verdict in VERDICTS {
                        let now = Outcome { verdict, has_worked };
                        check(&steps, now, decide(now, policy, &tally));
                    }
                }
            }
        }
    }

    #[test]
    fn completion_needs_every_slot() {
        for_each_decision(|steps, now, next| {
            if next.verdict.is_completed() && !now.verdict.is_completed() {
                assert!(steps.iter().all(|step| matches!(step, Step::Passed | Step::Failed)), "{steps:?} {now:?}");
            }
        });
    }

    #[test]
    fn version_works_only_with_a_replica_that_has_passed() {
        for_each_decision(|steps, now, next| {
            if next.has_worked && !now.has_worked {
                let is_waiting = steps.contains(&Step::Trying) || steps.contains(&Step::Stable);
                assert!(steps.contains(&Step::Passed), "{steps:?} {now:?}");
                assert!(!is_waiting || now.verdict.is_completed(), "{steps:?} {now:?}");
            }
        });
    }

    #[test]
    fn version_that_has_worked_is_never_rolled_back() {
        for_each_decision(|steps, now, next| {
            if now.has_worked {
                assert!(next.has_worked && next.verdict.is_back() == now.verdict.is_back(), "{steps:?} {now:?}");
            }
        });
    }

    #[test]
    fn late_slot_completes_or_pauses_the_update() {
        let policy = Policy { rolls_back: true, ..Policy::default() };
        let started = Outcome { verdict: Verdict::Progressing, has_worked: false };

        let waiting = decide(started, policy, &tally(&[Step::Passed, Step::Blocked]));
        assert_eq!(waiting, Outcome { has_worked: true, ..started });
        assert_eq!(decide(waiting, policy, &tally(&[Step::Passed, Step::Stable])), waiting);
        assert_eq!(decide(waiting, policy, &tally(&[Step::Passed, Step::Passed])).verdict, Verdict::Completed);

        let failed = Policy { has_failed: true, ..policy };
        assert_eq!(decide(waiting, failed, &tally(&[Step::Passed, Step::Failed])).verdict, Verdict::Paused);
    }
}
