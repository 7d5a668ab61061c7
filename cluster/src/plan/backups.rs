//! Decides which node runs each backup schedule, and when its next backup and its next verification are due.
//!
//! See `docs/internals/storage.md#scheduled-backups`.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use crate::id::NodeId;
use crate::intent::model::backups::{BackupResult, BackupSchedule, BackupSuccess, Findings};
use crate::intent::model::schedule::Schedule;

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
pub enum Work {
    Backup,
    Verification,
}

/// The state of the cluster that concerns one schedule.
#[derive(Debug)]
pub(crate) struct Facts<'a> {
    /// The results of the nodes that are believed.
    pub(crate) results: Vec<&'a BackupResult>,
    /// The nodes of `results` that are up.
    pub(crate) up: BTreeSet<NodeId>,
    /// The nodes that may run a backup: the node of the volume, or the managers that have a current state.
    pub(crate) candidates: Vec<NodeId>,
}

/// One schedule at one time.
#[derive(Debug)]
pub struct Status<'a> {
    pub schedule: &'a BackupSchedule,
    ticks: Option<Schedule>,
    facts: Facts<'a>,
    now_ms: u64,
}

impl<'a> Status<'a> {
    pub(crate) fn new(schedule: &'a BackupSchedule, facts: Facts<'a>, now_ms: u64) -> Self {
        let ticks = Schedule::parse(&schedule.spec.cron, schedule.spec.timezone.as_deref()).ok();
        Self { schedule, ticks, facts, now_ms }
    }

    /// Returns the results of the nodes that are believed.
    pub fn results(&self) -> &[&'a BackupResult] {
        &self.facts.results
    }

    pub fn result_of(&self, node: NodeId) -> Option<&'a BackupResult> {
        self.results().iter().copied().find(|result| result.node == node)
    }

    /// Returns the result of the node that has started the last run.
    pub fn last(&self) -> Option<&'a BackupResult> {
        self.results().iter().copied().filter(|result| result.run > 0).max_by_key(|result| (result.run, result.node))
    }

    /// Each run starts with the last success that its node knows, so the last run has the last success.
    pub fn last_success(&self) -> Option<&'a BackupSuccess> {
        let succeeded = self.results().iter().filter(|result| result.success.is_some());
        succeeded.max_by_key(|result| (result.run, result.node))?.success.as_ref()
    }

    pub fn findings(&self) -> Findings {
        let last = self.results().iter().max_by_key(|result| (result.findings.sequence, result.node));
        last.map_or_default(|result| result.findings.clone())
    }

    /// Returns what a node has to start now.
    pub fn due_on(&self, node: NodeId) -> Option<Work> {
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
        if interval_ms == 0 || self.last_success().is_none() {
            return None;
        }

        let (since_ms, delay_ms) = match self.findings() {
            Findings { checked_ms: None, .. } => (self.schedule.since_ms, interval_ms.min(HOUR_MS)),
            Findings { checked_ms: Some(checked_ms), error: Some(_), .. } => (checked_ms, interval_ms.min(DAY_MS)),
            // The last attempt did not reach the storage.
            Findings { checked_ms: Some(checked_ms), verified_ms, .. } if verified_ms != Some(checked_ms) => {
                (checked_ms, interval_ms.min(HOUR_MS))
            }
            Findings { checked_ms: Some(checked_ms), .. } => (checked_ms, interval_ms),
        };
        Some(self.plausible(since_ms).saturating_add(delay_ms))
    }

    pub fn is_running(&self) -> bool {
        self.last().is_some_and(|last| last.ended_ms.is_none() && self.facts.up.contains(&last.node))
    }

    /// Returns the node that runs the next backup. For the cluster's state, managers take turns until one succeeds.
    pub fn runner(&self) -> Option<NodeId> {
        self.facts.candidates.iter().copied().min_by_key(|id| {
            let failed = self.result_of(*id).filter(|result| result.failure.is_some());
            (failed.map(|result| result.run), *id)
        })
    }

    /// Returns `true` if a run is due for a reason other than the clock: it is the first, was requested or was lost.
    pub fn is_due_at_any_time(&self) -> bool {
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

    pub fn is_overdue(&self) -> bool {
        self.deadline_ms().is_some_and(|deadline_ms| deadline_ms < self.now_ms)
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
