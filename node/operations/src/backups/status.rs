//! Decides which node runs each backup schedule, and when its next backup and its next verification are due.

use std::collections::BTreeSet;

use shoal_api::backups::BackupState;
use shoal_cluster::intent::model::backups::{BackupResult, BackupSchedule, BackupSuccess, Findings};
use shoal_cluster::intent::model::schedule::Schedule;
use shoal_cluster::knowledge::{Knowledge, Step};
use shoal_cluster::rules::Rules;
use shoal_cluster::{NodeId, Views};

use super::lineage::{Memory, WithoutMarks};
use crate::volumes::inventories::is_up;

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;
/// The default time between two verifications.
const VERIFY_MS: u64 = 7 * DAY_MS;
/// The delays after consecutive failures. The last delay repeats.
const RETRY_DELAYS_MS: [u64; 5] = [10_000, MINUTE_MS, 5 * MINUTE_MS, 30 * MINUTE_MS, 2 * HOUR_MS];
/// A recorded time that is further in the future comes from a wrong clock, and must not postpone backups.
const CLOCK_ERROR_MS_MAX: u64 = 10 * MINUTE_MS;

/// What a node does for a schedule, starting with the most urgent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Work {
    Backup,
    Verification,
}

/// One schedule at one time.
pub struct Status<'a> {
    pub(crate) views: &'a Views,
    pub(crate) schedule: &'a BackupSchedule,
    ticks: Option<Schedule>,
    results: Vec<&'a BackupResult>,
    now_ms: u64,
}

impl<'a> Status<'a> {
    pub fn of(views: &'a Views, schedule: &'a BackupSchedule, now_ms: u64) -> Self {
        let results = views.backups.results.iter().filter(|result| result.schedule == schedule.id);
        let results = results.filter(|result| may_report(views, schedule, &result.node)).collect();
        let ticks = Schedule::parse(&schedule.spec.cron, schedule.spec.timezone.as_deref()).ok();
        Self { views, schedule, ticks, results, now_ms }
    }

    pub fn result_of(&self, node: NodeId) -> Option<&'a BackupResult> {
        self.results.iter().copied().find(|result| result.node == node)
    }

    /// Returns the result of the node that has started the last run.
    pub fn last(&self) -> Option<&'a BackupResult> {
        self.results.iter().copied().filter(|result| result.run > 0).max_by_key(|result| (result.run, result.node))
    }

    /// Each run starts with the last success that its node knows, so the last run has the last success.
    pub fn last_success(&self) -> Option<&'a BackupSuccess> {
        let succeeded = self.results.iter().filter(|result| result.success.is_some());
        succeeded.max_by_key(|result| (result.run, result.node))?.success.as_ref()
    }

    pub fn findings(&self) -> Findings {
        let last = self.results.iter().max_by_key(|result| (result.findings.sequence, result.node));
        last.map(|result| result.findings.clone()).unwrap_or_default()
    }

    /// Returns what the cluster's state remembers about its backups. The results are a part of that state.
    pub(super) fn memory(&self, own: NodeId) -> Memory {
        let others: Vec<_> = self.results.iter().filter_map(|result| result.mark.clone()).collect();
        let successes = self.results.iter().filter_map(|result| result.success.as_ref());
        let successes: BTreeSet<String> = successes.map(|success| success.snapshot.clone()).collect();

        let is_new = successes.is_empty() && others.is_empty();
        let without_marks = if is_new { WithoutMarks::SameCluster } else { WithoutMarks::Listed(successes) };
        Memory { own: self.result_of(own).and_then(|result| result.mark.clone()), others, without_marks }
    }

    /// Returns what a node has to start now.
    pub(super) fn due_on(&self, node: NodeId) -> Option<Work> {
        if self.runner() != Some(node) || self.is_running() {
            return None;
        }

        let is_due = |time_ms: Option<u64>| time_ms.is_some_and(|time_ms| time_ms <= self.now_ms);
        if is_due(self.next_ms()) {
            Some(Work::Backup)
        } else {
            is_due(self.next_verification_ms()).then_some(Work::Verification)
        }
    }

    /// The first verification comes early, because it is the first proof that the backups can be read at all.
    fn next_verification_ms(&self) -> Option<u64> {
        let interval_ms = self.schedule.spec.verify_ms.unwrap_or(VERIFY_MS);
        // An earlier format cannot record a verification, which would then be due for ever.
        if interval_ms == 0 || self.last_success().is_none() || self.views.upgrade.rules() < Rules::V17 {
            return None;
        }

        let (since_ms, delay_ms) = match self.findings() {
            Findings { checked_ms: None, .. } => (self.schedule.since_ms, interval_ms.min(HOUR_MS)),
            Findings { checked_ms: Some(checked_ms), error: Some(_), .. } => (checked_ms, interval_ms.min(DAY_MS)),
            Findings { checked_ms: Some(checked_ms), error: None, .. } => (checked_ms, interval_ms),
        };
        Some(self.plausible(since_ms).saturating_add(delay_ms))
    }

    pub fn is_running(&self) -> bool {
        self.last().is_some_and(|last| last.ended_ms.is_none() && is_up(self.views, &last.node))
    }

    /// Returns the node that runs the next backup. For the cluster's state, managers take turns until one succeeds.
    pub fn runner(&self) -> Option<NodeId> {
        let views = self.views;
        if let Some(volume) = &self.schedule.spec.volume {
            return views.volumes.get(volume).copied();
        }

        let managers = views.members.iter().map(|member| member.id).filter(|id| may_save_state(views, id));
        managers.min_by_key(|id| {
            let failed = self.result_of(*id).filter(|result| result.failure.is_some());
            (failed.map(|result| result.run), *id)
        })
    }

    /// Returns `true` if a run is due for a reason other than the clock: it is the first, was requested or was lost.
    pub(super) fn is_due_at_any_time(&self) -> bool {
        self.last().is_none_or(|last| {
            let was_lost = last.ended_ms.is_none() && !self.is_running();
            was_lost || last.requests < self.schedule.requests
        })
    }

    /// Returns the time at which the next run should start. It is in the past if a run is due.
    pub fn next_ms(&self) -> Option<u64> {
        if self.is_due_at_any_time() {
            return Some(self.now_ms);
        }

        let last = self.last()?;
        let retry_ms = last.failure.as_ref().zip(last.ended_ms).map(|(failure, ended_ms)| {
            let attempt = (failure.in_a_row as usize).clamp(1, RETRY_DELAYS_MS.len());
            self.plausible(ended_ms) + RETRY_DELAYS_MS[attempt - 1]
        });
        let retry_ms = if last.skips_retry { None } else { retry_ms };
        self.tick_after(last.started_ms).into_iter().chain(retry_ms).min()
    }

    pub fn state(&self) -> BackupState {
        if self.last().is_some_and(|last| last.failure.is_some()) {
            BackupState::Failed
        } else if self.deadline_ms().is_some_and(|deadline_ms| deadline_ms < self.now_ms) {
            BackupState::Overdue
        } else if self.is_running() {
            BackupState::Running
        } else if self.last_success().is_some() {
            BackupState::Ok
        } else {
            BackupState::Pending
        }
    }

    /// Returns the time by which the next backup must have succeeded.
    fn deadline_ms(&self) -> Option<u64> {
        let due_ms = match self.last_success() {
            Some(success) => self.tick_after(success.started_ms)?,
            None => self.plausible(self.schedule.since_ms),
        };
        let following_ms = self.ticks.as_ref().and_then(|ticks| ticks.next_after(due_ms));
        let interval_ms = following_ms.map_or(24 * HOUR_MS, |following_ms| following_ms - due_ms);

        let (least_ms, most_ms) = if self.is_running() { (HOUR_MS, 24 * HOUR_MS) } else { (MINUTE_MS, HOUR_MS) };
        Some(due_ms + interval_ms.clamp(least_ms, most_ms))
    }

    fn tick_after(&self, time_ms: u64) -> Option<u64> {
        self.ticks.as_ref()?.next_after(self.plausible(time_ms).max(self.plausible(self.schedule.since_ms)))
    }

    fn plausible(&self, time_ms: u64) -> u64 {
        if time_ms > self.now_ms + CLOCK_ERROR_MS_MAX { 0 } else { time_ms }
    }
}

/// Any worker can write a result, so only the nodes that have had the credentials are believed.
fn may_report(views: &Views, schedule: &BackupSchedule, node: &NodeId) -> bool {
    schedule.spec.volume.as_ref().is_some_and(|volume| views.volumes.get(volume) == Some(node))
        || views.is_manager(node)
        || views.encrypted.current(&schedule.id).is_some_and(|content| views.encrypted.had_key(&content, node))
}

/// A backup of an outdated state would start a branch, or take the place of the current state.
///
/// All nodes must choose the same runner, so this uses only the standing that a node has reported. The runner checks
/// the rest of its knowledge itself.
fn may_save_state(views: &Views, node: &NodeId) -> bool {
    let standing = views.failovers.get(node).map(|failover| failover.standing).unwrap_or_default();
    let reported = Knowledge { standing, ..Knowledge::default() };
    views.is_manager(node) && is_up(views, node) && reported.doubt(Step::Backup).is_none()
}

#[cfg(test)]
mod tests {
    use shoal_api::backups::ShownSchedule;
    use shoal_cluster::ObjectId;
    use shoal_cluster::intent::model::backups::{BackupFailure, BackupSpec, Retention};
    use shoal_cluster::intent::model::object::ObjectName;
    use shoal_cluster::intent::model::service::container::VolumeName;
    use shoal_cluster::intent::model::volume::Identity;
    use shoal_cluster::reports::standing::{Failover, Standing};
    use shoal_engine::testing::cluster::{node, views};

    use super::*;
    use crate::backups::summary::{last_of_volume, list};

    /// Returns the state and the time of the next run.
    fn status(holder: u8, results: &[BackupResult], now_ms: u64) -> (BackupState, u64) {
        let shown = show(holder, results, now_ms);
        (shown.state, shown.next_ms.unwrap())
    }

    fn show(holder: u8, results: &[BackupResult], now_ms: u64) -> ShownSchedule {
        list(&scheduled(holder, results), now_ms).schedules.remove(0)
    }

    /// Returns a cluster with a daily schedule. Node 3 is down.
    fn scheduled(holder: u8, results: &[BackupResult]) -> Views {
        let volume = VolumeName::new("data").unwrap();
        let mut views = views();
        views.volumes.insert(volume.clone(), node(holder));
        views.backups.results = results.iter().cloned().collect();

        let spec = BackupSpec {
            target: ObjectName::new("a").unwrap(),
            volume: Some(volume),
            cron: "@daily".to_owned(),
            timezone: None,
            keep: Retention::default(),
            pause_ms: None,
            verify_ms: None,
        };
        let schedule = BackupSchedule { id: ObjectId([1; 16]), spec, since_ms: 0, requests: 1, known_slots: 0 };
        views.backups.schedules = [schedule].into_iter().collect();
        views
    }

    fn success(on: u8, started_ms: u64) -> BackupResult {
        BackupResult {
            run: 1,
            requests: 1,
            started_ms,
            ended_ms: Some(started_ms),
            success: Some(BackupSuccess { snapshot: String::new(), started_ms, bytes: 1, paused_ms: 0 }),
            ..BackupResult::empty(ObjectId([1; 16]), node(on))
        }
    }

    #[test]
    fn backup_is_overdue_an_hour_after_its_tick() {
        assert_eq!(status(3, &[success(3, 5)], DAY_MS + HOUR_MS), (BackupState::Ok, DAY_MS));
        assert_eq!(status(3, &[success(3, 5)], DAY_MS + HOUR_MS + 1).0, BackupState::Overdue);
        assert_eq!(status(3, &[], HOUR_MS + 1).0, BackupState::Overdue);
    }

    #[test]
    fn run_counts_only_while_its_node_is_up() {
        let now_ms = DAY_MS + 2 * HOUR_MS;
        let [up, down] = [1, 3].map(|on| [BackupResult { started_ms: DAY_MS, ended_ms: None, ..success(on, 5) }]);
        assert_eq!(status(1, &up, now_ms), (BackupState::Running, 2 * DAY_MS));
        assert_eq!(status(1, &up, 3 * DAY_MS).0, BackupState::Overdue);
        assert_eq!(status(3, &down, now_ms), (BackupState::Overdue, now_ms));
    }

    #[test]
    fn request_stays_finished_during_the_next_run() {
        assert_eq!(show(1, &[BackupResult { ended_ms: None, ..success(1, 5) }], 6).finished_requests, 1);
    }

    #[test]
    fn failures_are_retried_with_growing_delays() {
        for (in_a_row, delay_ms) in [(1, 10_000), (2, MINUTE_MS), (u32::MAX, 2 * HOUR_MS)] {
            let failure = Some(BackupFailure { error: String::new(), in_a_row });
            assert_eq!(status(1, &[BackupResult { failure, ..success(1, 5) }], 6), (BackupState::Failed, 5 + delay_ms));
        }
    }

    #[test]
    fn failure_after_a_pause_waits_for_the_next_time() {
        let failure = Some(BackupFailure { error: String::new(), in_a_row: 1 });
        let result = BackupResult { failure, skips_retry: true, ..success(1, 5) };
        assert_eq!(status(1, &[result], 6), (BackupState::Failed, DAY_MS));
    }

    #[test]
    fn backup_is_verified_after_an_hour_and_then_weekly() {
        let due = |findings: Findings, now_ms: u64| {
            let mut views = scheduled(1, &[BackupResult { findings, ..success(1, now_ms) }]);
            views.upgrade.in_force = 17;
            Status::of(&views, views.backups.schedules.iter().next().unwrap(), now_ms).due_on(node(1))
        };
        let passed = Findings { checked_ms: Some(HOUR_MS), ..Findings::default() };
        let failed = Findings { error: Some(String::new()), ..passed.clone() };

        for (findings, due_ms) in [(Findings::default(), 0), (passed, 7 * DAY_MS), (failed, DAY_MS)] {
            assert_eq!(due(findings.clone(), due_ms + HOUR_MS - 1), None);
            assert_eq!(due(findings, due_ms + HOUR_MS), Some(Work::Verification));
        }
    }

    #[test]
    fn backup_of_an_earlier_volume_does_not_count() {
        let volume = VolumeName::new("data").unwrap();
        let mut views = scheduled(1, &[success(1, 5)]);
        for (since_ms, counts) in [(4, true), (6, false), (DAY_MS, true)] {
            views.backed_up_volumes.insert(volume.clone(), Identity { since_ms, moves: 0 });
            assert_eq!(last_of_volume(&views, &volume, 9).is_some(), counts);
        }
    }

    #[test]
    fn manager_without_a_majority_saves_the_state_only_after_a_takeover() {
        let mut views = scheduled(1, &[]);
        let mut schedule = views.backups.schedules.iter().next().unwrap().clone();
        let of_volume = schedule.clone();
        schedule.spec.volume = None;
        for number in [1, 2] {
            views.failovers.insert(node(number), Failover { standing: Standing::Minority, ..Failover::default() });
        }

        assert_eq!(Status::of(&views, &of_volume, 1).runner(), Some(node(1)));
        assert_eq!(Status::of(&views, &schedule, 1).runner(), None);
        let shown = crate::backups::summary::show(&Status::of(&views, &schedule, 1));
        assert!(shown.obstacle.unwrap().contains("shoal failover now"));

        views.failovers.insert(node(2), Failover { standing: Standing::TakenOver, ..Failover::default() });
        assert_eq!(Status::of(&views, &schedule, 1).runner(), Some(node(2)));
    }

    #[test]
    fn wrong_clock_does_not_postpone_backups() {
        assert_eq!(status(1, &[success(1, u64::MAX)], 2 * DAY_MS), (BackupState::Overdue, DAY_MS));
    }

    #[test]
    fn node_without_the_credentials_cannot_report_a_success() {
        assert_eq!(status(1, &[success(9, 5)], 6), (BackupState::Pending, 6));
    }
}
