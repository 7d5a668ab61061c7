//! Tests the state and the times of backup schedules, as users see them.

use shoal_api::problems::ProblemKind;
use shoal_cluster::ObjectId;
use shoal_cluster::intent::model::backups::{BackupResult, BackupSpec, BackupSuccess, Findings, Retention};
use shoal_cluster::intent::model::object::ObjectName;
use shoal_cluster::intent::model::service::container::Mount;
use shoal_cluster::intent::model::volume::Identity;
use shoal_cluster::plan::backups::Work;
use shoal_cluster::reports::standing::{Failover, Standing};
use shoal_engine::testing::cluster::{node, views};

use super::*;
use crate::problems;
use crate::volumes::anonymous::tests::volume_of;
use crate::volumes::homes::tests::add_home;

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;

/// Returns the state and the time of the next run.
fn status(holder: u8, results: &[BackupResult], now_ms: u64) -> (BackupState, u64) {
    let shown = shown(holder, results, now_ms);
    (shown.state, shown.next_ms.unwrap())
}

fn shown(holder: u8, results: &[BackupResult], now_ms: u64) -> ShownSchedule {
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
        coverage: Default::default(),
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
fn anonymous_volume_needs_a_backup_like_a_named_volume() {
    let mut views = scheduled(3, &[]);
    let named = VolumeName::new("data").unwrap();
    let anonymous = volume_of(&views.services[0], 1);
    let mount = Mount { target: "/named".to_owned(), ..Mount::volume(named.clone()) };
    views.services[0].spec.task.container.mounts = vec![mount];
    views.volumes.insert(anonymous.clone(), node(3));
    add_home(&mut views, 0, "/srv/db", 3);

    assert_eq!(list(&views, 0).unscheduled, [anonymous.to_string()]);
    assert_eq!(lost_volumes(&views, &views.services[0], 1), [named.clone(), anonymous.clone()]);
    assert!(Groups::of(&views).companions(&anonymous).contains(&named));
    assert!(Groups::of(&views).companions(&named).contains(&anonymous));
}

#[test]
fn schedule_of_a_replaced_volume_is_a_problem() {
    let mut views = scheduled(1, &[success(1, 5)]);
    let named = VolumeName::new("data").unwrap();
    let mount = Mount { target: "/data".to_owned(), ..Mount::volume(named) };
    views.services[0].spec.task.container.mounts = vec![mount];

    let of_named = views.backups.schedules.iter().next().unwrap().clone();
    let mut of_anonymous = BackupSchedule { id: ObjectId([2; 16]), ..of_named.clone() };
    of_anonymous.spec.volume = Some(volume_of(&views.services[0], 1));

    for (schedules, expected) in [(vec![of_anonymous.clone()], true), (vec![of_named, of_anonymous], false)] {
        views.backups.schedules = schedules.into_iter().collect();
        let mut found = problems::of_cluster(&views, 10).into_iter();
        assert_eq!(found.any(|problem| problem.kind == ProblemKind::BackupMissing), expected);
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
    assert_eq!(shown(1, &[BackupResult { ended_ms: None, ..success(1, 5) }], 6).finished_requests, 1);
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
        let views = scheduled(1, &[BackupResult { findings, ..success(1, now_ms) }]);
        views.backup_status(views.backups.schedules.iter().next().unwrap(), now_ms).due_on(node(1))
    };
    let unreachable = Findings { checked_ms: Some(HOUR_MS), ..Findings::default() };
    let passed = Findings { verified_ms: Some(HOUR_MS), ..unreachable.clone() };
    let failed = Findings { error: Some(String::new()), ..passed.clone() };

    for (findings, due_ms) in [(Findings::default(), 0), (passed, 7 * DAY_MS), (failed, DAY_MS), (unreachable, HOUR_MS)]
    {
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

    assert_eq!(views.backup_status(&of_volume, 1).runner(), Some(node(1)));
    assert_eq!(views.backup_status(&schedule, 1).runner(), None);
    let shown = show(&views, &schedule, 1);
    assert!(shown.obstacle.unwrap().contains("shoal failover now"));

    views.failovers.insert(node(2), Failover { standing: Standing::TakenOver, ..Failover::default() });
    assert_eq!(views.backup_status(&schedule, 1).runner(), Some(node(2)));
}

#[test]
fn wrong_clock_does_not_postpone_backups() {
    assert_eq!(status(1, &[success(1, u64::MAX)], 2 * DAY_MS), (BackupState::Overdue, DAY_MS));
}

#[test]
fn node_without_the_credentials_cannot_report_a_success() {
    assert_eq!(status(1, &[success(9, 5)], 6), (BackupState::Pending, 6));
}
