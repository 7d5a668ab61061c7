//! Derives the state of each backup schedule: which node runs it, when it is due, and when it last succeeded.

use std::time::Duration;

use shoal_api::backups::{BackupList, BackupState, ShownSchedule, ShownTarget};
use shoal_api::escape::short_line;
use shoal_api::units::duration;
use shoal_cluster::intent::model::backups::{BackupFailure, BackupResult, BackupSchedule, BackupSuccess};
use shoal_cluster::intent::model::schedule::Schedule;
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::knowledge::{Knowledge, Step};
use shoal_cluster::{NodeId, Views};

use super::names::node_name;

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
/// The delays after consecutive failures. The last delay repeats.
const RETRY_DELAYS_MS: [u64; 5] = [10_000, MINUTE_MS, 5 * MINUTE_MS, 30 * MINUTE_MS, 2 * HOUR_MS];
/// A recorded time that is further in the future comes from a wrong clock, and must not postpone backups.
const CLOCK_ERROR_MS_MAX: u64 = 10 * MINUTE_MS;
/// The maximum length of a recorded error.
pub const ERROR_BYTES_MAX: usize = 1_000;
const NO_CURRENT_MANAGER: &str = "no manager has caught up with a majority of the nodes, so the cluster state may be \
                                  outdated (if the missing nodes are off, run `shoal failover now`)";

/// One schedule at one time.
pub struct Status<'a> {
    views: &'a Views,
    schedule: &'a BackupSchedule,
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
        self.results.iter().copied().max_by_key(|result| (result.run, result.node))
    }

    pub fn last_success(&self) -> Option<&'a BackupSuccess> {
        let successes = self.results.iter().filter_map(|result| result.success.as_ref());
        successes.max_by_key(|success| self.plausible(success.started_ms))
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

    /// Returns the time at which the next run should start. It is in the past if a run is due.
    pub fn next_ms(&self) -> Option<u64> {
        let Some(last) = self.last() else { return Some(self.now_ms) };
        let was_lost = last.ended_ms.is_none() && !self.is_running();
        if was_lost || last.requests < self.schedule.requests {
            return Some(self.now_ms);
        }

        let retry_ms = last.failure.as_ref().zip(last.ended_ms).map(|(failure, ended_ms)| {
            let attempt = (failure.in_a_row as usize).clamp(1, RETRY_DELAYS_MS.len());
            self.plausible(ended_ms) + RETRY_DELAYS_MS[attempt - 1]
        });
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

    /// Explains why no node can run a backup at the moment.
    pub fn obstacle(&self) -> Option<String> {
        match (&self.schedule.spec.volume, self.runner()) {
            (_, Some(node)) if is_up(self.views, &node) => None,
            (_, Some(node)) => Some(format!("the volume is on node {}, which is not up", node_name(self.views, &node))),
            (Some(volume), None) => Some(format!("the cluster has no volume {volume}")),
            (None, None) => Some(NO_CURRENT_MANAGER.to_owned()),
        }
    }

    pub fn show(&self) -> ShownSchedule {
        let spec = &self.schedule.spec;
        let last = self.last();

        ShownSchedule {
            id: self.schedule.id.to_string(),
            volume: spec.volume.as_ref().map(VolumeName::to_string),
            target: spec.target.to_string(),
            cron: spec.cron.clone(),
            timezone: spec.timezone.clone(),
            keep: spec.keep,
            pause_ms: spec.pause_ms,
            node: self.runner().map(|node| node_name(self.views, &node)),
            state: self.state(),
            last_success: self.last_success().cloned(),
            next_ms: self.next_ms(),
            error: last.and_then(|last| last.failure.as_ref()).map(error_text),
            cleanup_error: last.and_then(|last| last.cleanup_failure.as_ref()).map(error_text),
            obstacle: self.obstacle(),
            requests: self.schedule.requests,
            finished_requests: last.map_or(0, |last| last.requests),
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

pub fn list(views: &Views, now_ms: u64) -> BackupList {
    let targets = views.backups.targets.iter();
    let unscheduled = views.volumes.keys().filter(|name| schedules_of(views, name).next().is_none());
    BackupList {
        targets: targets
            .map(|one| ShownTarget { name: one.name.to_string(), repository: one.location.clone() })
            .collect(),
        schedules: views.backups.schedules.iter().map(|schedule| Status::of(views, schedule, now_ms).show()).collect(),
        unscheduled: unscheduled.map(VolumeName::to_string).collect(),
    }
}

/// Returns the start time of the last complete backup of a volume, and its schedule.
pub fn last_of_volume<'a>(views: &'a Views, volume: &VolumeName, now_ms: u64) -> Option<(u64, &'a BackupSchedule)> {
    // A schedule outlives its volume, so an older backup belongs to an earlier volume with this name.
    let created_ms = views.backed_up_volumes.get(volume).map_or(0, |identity| identity.since_ms);
    schedules_of(views, volume)
        .filter_map(|schedule| Some((Status::of(views, schedule, now_ms).last_success()?.started_ms, schedule)))
        .filter(|(started_ms, _)| *started_ms >= created_ms)
        .max_by_key(|(started_ms, _)| *started_ms)
}

/// Returns the volumes of a slot whose node is not up.
pub fn lost_volumes(views: &Views, service: &Service, slot: u32) -> Vec<VolumeName> {
    let (_, task) = service.effective(views.verdict(&service.id));
    let volumes = task.container.volumes_of_slot(slot);
    volumes.filter(|name| views.volumes.get(name).is_some_and(|node| !is_up(views, node))).collect()
}

/// Says how much of a volume's data would survive the loss of its node.
pub fn age_of_volume(views: &Views, volume: &VolumeName, now_ms: u64) -> String {
    match last_of_volume(views, volume, now_ms) {
        Some((started_ms, _)) => format!("the last backup of volume {volume} was {}", ago(started_ms, now_ms)),
        None if views.backups.targets.is_empty() => format!("volume {volume} has no backup"),
        None => format!("volume {volume} has no current backup (`shoal backup snapshots {volume}` lists any old ones)"),
    }
}

/// Returns the command that restores a lost volume, if the volume has a backup.
pub fn restore_command(views: &Views, volume: &VolumeName, now_ms: u64) -> Option<String> {
    let (_, schedule) = last_of_volume(views, volume, now_ms)?;
    Some(format!("shoal backup restore --force --from {} {volume}", schedule.spec.target))
}

pub fn ago(time_ms: u64, now_ms: u64) -> String {
    format!("{} ago", duration(Duration::from_millis(now_ms.saturating_sub(time_ms))).to_lowercase())
}

fn schedules_of<'a>(views: &'a Views, volume: &VolumeName) -> impl Iterator<Item = &'a BackupSchedule> {
    views.backups.schedules.iter().filter(move |schedule| schedule.spec.volume.as_ref() == Some(volume))
}

fn error_text(failure: &BackupFailure) -> String {
    short_line(&failure.error, ERROR_BYTES_MAX)
}

/// Any worker can write a result, so only the nodes that have had the credentials are believed.
fn may_report(views: &Views, schedule: &BackupSchedule, node: &NodeId) -> bool {
    schedule.spec.volume.as_ref().is_some_and(|volume| views.volumes.get(volume) == Some(node))
        || views.is_manager(node)
        || views.encrypted.current(&schedule.id).is_some_and(|content| views.encrypted.had_key(&content, node))
}

/// A restore takes the newest backup, so a backup of an outdated state would displace the current state.
///
/// All nodes must choose the same runner, so this uses only the standing that a node has reported. The runner checks
/// the rest of its knowledge itself.
fn may_save_state(views: &Views, node: &NodeId) -> bool {
    let standing = views.failovers.get(node).map(|failover| failover.standing).unwrap_or_default();
    let reported = Knowledge { standing, ..Knowledge::default() };
    views.is_manager(node) && is_up(views, node) && reported.doubt(Step::Irreversible).is_none()
}

fn is_up(views: &Views, node: &NodeId) -> bool {
    !views.removed.contains_key(node) && views.member(node).is_some_and(|member| member.state.is_up())
}

#[cfg(test)]
mod tests {
    use shoal_cluster::ObjectId;
    use shoal_cluster::intent::model::backups::{BackupSpec, Retention};
    use shoal_cluster::intent::model::object::ObjectName;
    use shoal_cluster::intent::model::volume::Identity;
    use shoal_cluster::reports::standing::{Failover, Standing};
    use shoal_engine::testing::cluster::{node, views};

    use super::*;

    const DAY_MS: u64 = 24 * HOUR_MS;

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
        };
        let schedule = BackupSchedule { id: ObjectId([1; 16]), spec, since_ms: 0, requests: 1 };
        views.backups.schedules = [schedule].into_iter().collect();
        views
    }

    fn success(on: u8, started_ms: u64) -> BackupResult {
        BackupResult {
            schedule: ObjectId([1; 16]),
            node: node(on),
            run: 1,
            requests: 1,
            started_ms,
            ended_ms: Some(started_ms),
            success: Some(BackupSuccess { snapshot: String::new(), started_ms, bytes: 1, paused_ms: 0 }),
            failure: None,
            cleanup_failure: None,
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
    fn backup_of_an_earlier_volume_does_not_count() {
        let volume = VolumeName::new("data").unwrap();
        let mut views = scheduled(1, &[success(1, 5)]);
        for (since_ms, counts) in [(4, true), (6, false)] {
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
        assert!(Status::of(&views, &schedule, 1).obstacle().unwrap().contains("shoal failover now"));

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
