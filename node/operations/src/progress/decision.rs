//! Decides the result of a write from its fate, the phase of the service's rollout, and the stages of its slots.

use shoal_api::progress::{Stage, WriteResult};

use super::fate::Fate;

/// How far the service's current version has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Phase {
    /// No rollout needs to be awaited.
    #[default]
    Settled,
    /// The version has not worked yet, although no rollout is in progress, as in a new service.
    Unproven,
    /// A rollout has yet to show that its version works. It decides by itself whether a failure stops it.
    OnTrial,
    /// The version has worked, and only late slots keep its rollout open.
    Open,
    /// A canary has started, and holds back the other slots.
    Canary {
        needs_operator: bool,
    },
    Paused,
    /// The service is a job, whose slots leave the list when they have completed.
    Job,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Facts<'a> {
    pub(super) phase: Phase,
    pub(super) stages: &'a [Stage],
    /// Whether a task has yet to stop, to pass the monitor period of its rollout, or to finish its job.
    pub(super) is_busy: bool,
    /// Whether an overdue task is worth waiting for.
    pub(super) keeps_trying: bool,
    pub(super) is_unreachable: bool,
    /// Whether a node that is up keeps a task of an earlier version, without having a slot.
    pub(super) leaves_out_tasks: bool,
}

pub(super) fn decide(fate: Fate, facts: &Facts<'_>) -> WriteResult {
    match (fate, of_current_version(facts)) {
        (Fate::NotReceived, _) => WriteResult::Running,
        (Fate::CanaryReplaced, _) => WriteResult::Replaced,
        (Fate::Superseded, WriteResult::Succeeded) => WriteResult::Superseded,
        (Fate::InForce | Fate::Superseded, result) => result,
        // The result comes when the earlier version is back, as far as it can be.
        (Fate::RolledBack, result @ (WriteResult::Running | WriteResult::Paused)) => result,
        (Fate::RolledBack, _) => WriteResult::RolledBack,
    }
}

fn of_current_version(facts: &Facts<'_>) -> WriteResult {
    let has = |stage: Stage| facts.stages.contains(&stage);

    // Failures come first, because waiting for the other slots would not change them.
    match facts.phase {
        Phase::Paused => return WriteResult::Paused,
        _ if has(Stage::DataConflict) => return WriteResult::DataConflict,
        Phase::Canary { needs_operator: true } => return WriteResult::NeedsPromotion,
        Phase::Canary { needs_operator: false } => return WriteResult::Running,
        Phase::OnTrial => {}
        _ if has(Stage::GivenUp) => return WriteResult::GivenUp,
        _ if has(Stage::Overdue) && !facts.keeps_trying => return WriteResult::Overdue,
        _ if facts.is_unreachable => return WriteResult::Unreachable,
        _ => {}
    }

    let on_their_way = [Stage::Pending, Stage::Preparing, Stage::Starting, Stage::Overdue, Stage::Restarting];
    if facts.is_busy || on_their_way.into_iter().any(has) {
        return WriteResult::Running;
    }
    // A blocked slot can hold back the slots that wait for their turn, and keeps the rollout open.
    if has(Stage::Blocked) {
        return WriteResult::Blocked;
    }

    match facts.phase {
        Phase::OnTrial | Phase::Open => WriteResult::Running,
        Phase::Job if !facts.stages.is_empty() => WriteResult::Running,
        _ if has(Stage::Waiting) => WriteResult::Running,
        Phase::Unproven if has(Stage::Running) => WriteResult::Monitoring,
        _ if has(Stage::Outdated) || facts.leaves_out_tasks => WriteResult::Incomplete,
        _ => WriteResult::Succeeded,
    }
}

#[cfg(test)]
mod tests {
    use shoal_api::progress::{Stage as S, WriteResult as R};

    use super::*;

    fn facts(phase: Phase, stages: &[Stage]) -> Facts<'_> {
        Facts { phase, stages, keeps_trying: true, ..Facts::default() }
    }

    #[test]
    fn result_follows_from_the_phase_and_the_slots() {
        let table: &[(Phase, &[Stage], WriteResult)] = &[
            (Phase::Settled, &[], R::Succeeded),
            (Phase::Settled, &[S::Running, S::Completed], R::Succeeded),
            (Phase::Settled, &[S::Running, S::Starting], R::Running),
            (Phase::Settled, &[S::Running, S::Waiting], R::Running),
            (Phase::Settled, &[S::Running, S::Restarting], R::Running),
            (Phase::Settled, &[S::Running, S::Overdue], R::Running),
            (Phase::Settled, &[S::Running, S::Outdated], R::Incomplete),
            (Phase::Settled, &[S::Running, S::Blocked], R::Blocked),
            (Phase::Settled, &[S::Preparing, S::Blocked], R::Running),
            (Phase::Settled, &[S::Pending, S::Blocked], R::Running),
            (Phase::Settled, &[S::Starting, S::GivenUp], R::GivenUp),
            (Phase::Settled, &[S::Starting, S::DataConflict], R::DataConflict),
            (Phase::Unproven, &[S::Running], R::Monitoring),
            (Phase::Unproven, &[S::Completed], R::Succeeded),
            (Phase::Unproven, &[], R::Succeeded),
            (Phase::OnTrial, &[S::Running], R::Running),
            (Phase::OnTrial, &[S::GivenUp], R::Running),
            (Phase::OnTrial, &[S::Blocked, S::Waiting], R::Blocked),
            (Phase::OnTrial, &[S::DataConflict], R::DataConflict),
            (Phase::Open, &[S::Running, S::Running], R::Running),
            (Phase::Open, &[S::Running, S::Blocked], R::Blocked),
            (Phase::Open, &[S::Running, S::GivenUp], R::GivenUp),
            (Phase::Canary { needs_operator: true }, &[S::Running, S::Waiting], R::NeedsPromotion),
            (Phase::Canary { needs_operator: false }, &[S::Running, S::Blocked], R::Running),
            (Phase::Paused, &[S::Running], R::Paused),
            (Phase::Paused, &[S::GivenUp], R::Paused),
            (Phase::Job, &[], R::Succeeded),
            (Phase::Job, &[S::Completed], R::Running),
            (Phase::Job, &[S::Blocked], R::Blocked),
            (Phase::Job, &[S::Running, S::GivenUp], R::GivenUp),
        ];
        for &(phase, stages, expected) in table {
            assert_eq!(decide(Fate::InForce, &facts(phase, stages)), expected, "{phase:?} {stages:?}");
        }
    }

    #[test]
    fn other_facts_change_the_result() {
        let running = facts(Phase::Settled, &[S::Running]);
        for (facts, expected) in [
            (Facts { is_busy: true, ..running }, R::Running),
            (Facts { is_busy: true, ..facts(Phase::OnTrial, &[S::Running, S::Blocked]) }, R::Running),
            (Facts { leaves_out_tasks: true, ..running }, R::Incomplete),
            (Facts { is_unreachable: true, ..facts(Phase::Unproven, &[S::Running]) }, R::Unreachable),
            (Facts { keeps_trying: false, ..facts(Phase::Unproven, &[S::Overdue]) }, R::Overdue),
            (Facts { keeps_trying: false, ..facts(Phase::OnTrial, &[S::Overdue]) }, R::Running),
        ] {
            assert_eq!(decide(Fate::InForce, &facts), expected, "{facts:?}");
        }
    }

    #[test]
    fn success_of_another_version_is_no_success_of_the_write() {
        let states = [
            facts(Phase::Settled, &[S::Running]),
            facts(Phase::OnTrial, &[S::Starting]),
            facts(Phase::Open, &[S::Blocked]),
            facts(Phase::Paused, &[S::Running]),
        ];
        for (fate, expected) in [
            (Fate::NotReceived, [R::Running; 4]),
            (Fate::CanaryReplaced, [R::Replaced; 4]),
            (Fate::Superseded, [R::Superseded, R::Running, R::Blocked, R::Paused]),
            (Fate::RolledBack, [R::RolledBack, R::Running, R::RolledBack, R::Paused]),
        ] {
            assert_eq!(states.map(|facts| decide(fate, &facts)), expected, "{fate:?}");
        }
    }
}
