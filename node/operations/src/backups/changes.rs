//! Decides when a change of the cluster's state gets a backup between the times of its schedule.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use shoal_api::timestamp::now_ms;
use shoal_cluster::Views;
use shoal_cluster::intent::model::backups::{BackupResult, BackupSchedule, BackupSpec};
use shoal_cluster::intent::model::schedule::Schedule;

use super::{coverage, state};
use crate::cluster::ClusterAccess;

const INTERVAL: Duration = Duration::from_secs(5);
/// A deployment makes many changes, and gets one backup after the last of them.
const QUIET: Duration = Duration::from_secs(10);
/// Changes that never end wait for this long.
const DELAY_MAX: Duration = Duration::from_mins(2);
/// Each backup reads all images, so these backups may take only a tenth of the time.
const SPACING_FACTOR: u32 = 10;
const SPACING_MAX: Duration = Duration::from_mins(5);

/// A schedule without times runs only when an operator asks for it.
pub(super) fn has_times(spec: &BackupSpec) -> bool {
    Schedule::parse(&spec.cron, spec.timezone.as_deref()).is_ok_and(|ticks| ticks.next_after(now_ms()).is_some())
}

/// Returns the schedules that save each change.
pub(super) fn followers(views: &Views) -> impl Iterator<Item = &BackupSchedule> {
    coverage::schedules_of_cluster(views).filter(|schedule| has_times(&schedule.spec))
}

/// Returns `true` if the cluster has backups of its state, but a change does not reach all of them by itself.
pub fn are_left_out(views: &Views) -> bool {
    views.backups.schedules.iter().filter(|schedule| schedule.spec.volume.is_none()).count() > followers(views).count()
}

/// The changes of the state, as the manager that runs its backups sees them.
#[derive(Default)]
pub(super) struct Changes {
    checked: Option<(Instant, Weak<Views>)>,
    /// The digest of the state, and the time since which it has been the same.
    current: Option<([u8; 16], Instant)>,
    /// The time of the first change since the last backup that a change has started.
    first_unsaved: Option<Instant>,
    last_started: Option<Instant>,
}

impl Changes {
    pub(super) fn refresh(&mut self, cluster: &ClusterAccess, views: &Arc<Views>) {
        let is_runner = |schedule| views.backup_status(schedule, now_ms()).runner() == Some(cluster.about.id);
        if !followers(views).any(is_runner) {
            *self = Self::default();
            return;
        }

        let seen = Arc::downgrade(views);
        if self.checked.as_ref().is_none_or(|(at, earlier)| at.elapsed() >= INTERVAL && !earlier.ptr_eq(&seen)) {
            self.checked = Some((Instant::now(), seen));
            if let Some(digest) = state::digest(cluster, views) {
                self.observe(digest, Instant::now());
            }
        }
    }

    fn observe(&mut self, digest: [u8; 16], now: Instant) {
        let Some((known, since)) = self.current else { return self.current = Some((digest, now)) };
        if known == digest {
            return;
        }
        if self.first_unsaved.is_none() || now - since >= DELAY_MAX {
            self.first_unsaved = Some(now);
        }
        self.current = Some((digest, now));
    }

    /// Returns `true` if a schedule with this last run has to save the state now.
    ///
    /// A failed run has its own retries, so this compares the state with the last attempt, even if it has failed.
    pub(super) fn is_due(&self, last: &BackupResult, now: Instant) -> bool {
        let (Some((digest, since)), Some(ended_ms)) = (self.current, last.ended_ms) else { return false };
        if last.state_digest == Some(digest) || last.skips_retry {
            return false;
        }

        let took = Duration::from_millis(ended_ms.saturating_sub(last.started_ms)).min(SPACING_MAX);
        let has_rested = self.last_started.is_none_or(|at| now - at >= (took * SPACING_FACTOR).min(SPACING_MAX));
        has_rested && (now - since >= QUIET || self.first_unsaved.is_some_and(|first| now - first >= DELAY_MAX))
    }

    pub(super) fn record_start(&mut self, now: Instant) {
        self.last_started = Some(now);
        self.first_unsaved = None;
    }
}

#[cfg(test)]
mod tests {
    use shoal_cluster::{NodeId, ObjectId};

    use super::*;

    /// Returns the seconds at which backups start within ten minutes, if each takes three seconds.
    fn starts(digest_at: fn(u64) -> u64) -> Vec<u64> {
        let begin = Instant::now();
        let empty = BackupResult::empty(ObjectId([1; 16]), NodeId([1; 32]));
        let mut last = BackupResult { ended_ms: Some(3_000), state_digest: Some([0; 16]), ..empty };
        let mut changes = Changes::default();

        let mut starts = Vec::new();
        for second in 0..600 {
            let now = begin + Duration::from_secs(second);
            let digest = u128::from(digest_at(second)).to_be_bytes();
            changes.observe(digest, now);
            if changes.is_due(&last, now) {
                changes.record_start(now);
                last.state_digest = Some(digest);
                starts.push(second);
            }
        }
        starts
    }

    #[test]
    fn each_change_is_saved_within_minutes_and_an_idle_cluster_never() {
        assert_eq!(starts(|_| 0), [0_u64; 0]);
        assert_eq!(starts(|second| second.clamp(100, 130) - 100), [140]);
        assert_eq!(starts(|second| u64::from(second >= 100) + u64::from(second >= 111)), [110, 140]);
        assert_eq!(starts(|second| second), [121, 242, 363, 484]);
    }
}
