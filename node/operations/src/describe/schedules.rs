//! Reports the schedules and runs of jobs.

use bollard::models::{ServiceUpdateStatus, ServiceUpdateStatusStateEnum as UpdateState};
use shoal_api::schedules::{JobRun, RunState, ScheduleStatus};
use shoal_api::timestamp::rfc3339;
use shoal_cluster::intent::model::runs::{Outcome, Run, Scheduled};
use shoal_cluster::intent::model::schedule::{MISSED_MAX, Overlap, SCHEDULE_LABEL, Schedule};
use shoal_cluster::intent::model::service::Service;

/// How long a tick may be due before it is reported. A failover to another manager takes less time.
pub const OVERDUE_MS: u64 = 60_000;

/// Returns the `UpdateStatus` of a scheduled job. The state `completed` keeps the Docker CLI from waiting for a run.
pub fn update_status(service: &Service) -> Option<ServiceUpdateStatus> {
    service.scheduled.as_ref().map(|_| ServiceUpdateStatus {
        state: Some(UpdateState::COMPLETED),
        started_at: Some(rfc3339(service.updated_ms)),
        completed_at: Some(rfc3339(service.updated_ms)),
        message: Some("the job runs on its schedule".to_owned()),
    })
}

/// Returns the state of a scheduled job, or `None` for any other service.
pub fn status(service: &Service, now_ms: u64) -> Option<ScheduleStatus> {
    let scheduled = service.scheduled.as_ref()?;
    let name = &service.spec.name;
    let mut status = ScheduleStatus {
        expression: service.spec.labels.get(SCHEDULE_LABEL).cloned().unwrap_or_default(),
        next_run: None,
        next_run_local: None,
        runs: scheduled.runs.recent.iter().map(show_run).collect(),
        warnings: run_warnings(service, scheduled),
    };

    let schedule = match Schedule::of(&service.spec) {
        Ok(schedule) => schedule?,
        Err(error) => {
            status.warnings.push(format!("this node cannot start job {name} on time ({error}): upgrade this node"));
            return Some(status);
        }
    };
    let Some(next_ms) = schedule.next_after(scheduled.handled_ms()) else { return Some(status) };
    status.next_run = Some(rfc3339(next_ms));
    status.next_run_local = schedule.local_time(next_ms);

    if now_ms.saturating_sub(next_ms) > OVERDUE_MS {
        let due = status.next_run_local.clone().unwrap_or_default();
        status.warnings.push(if schedule.overlap == Overlap::Queue && !service.is_idle() {
            format!("job {name} was due at {due} and waits for its previous run: see `shoal service ps {name}`")
        } else {
            format!(
                "job {name} was due at {due} but has not started: check with `shoal node ls` that a manager is up, \
                 and with `shoal doctor` that the clocks are correct"
            )
        });
    }
    Some(status)
}

/// Returns the problems of the newest run. They are no longer reported once a later run has started.
fn run_warnings(service: &Service, scheduled: &Scheduled) -> Vec<String> {
    let name = &service.spec.name;
    let mut warnings = Vec::new();
    let Some(run) = scheduled.runs.recent.first() else { return warnings };

    if state(run) == RunState::Failed {
        warnings.push(format!(
            "the last run of job {name} failed: see `shoal service logs {name}`, and retry with \
             `shoal service run {name}`"
        ));
    }
    if run.missed > 0 {
        let at_least = if run.missed as usize >= MISSED_MAX { "at least " } else { "" };
        warnings.push(format!(
            "job {name} missed {at_least}{} before its last run, because no manager was up, a clock jumped or an \
             earlier run took too long: see `shoal service inspect {name}`",
            scheduled_runs(run.missed)
        ));
    }
    if run.skipped > 0 {
        warnings.push(format!(
            "job {name} skipped {}, because its last run had not ended: see `shoal service ps {name}`",
            scheduled_runs(run.skipped)
        ));
    }
    warnings
}

fn scheduled_runs(count: u32) -> String {
    format!("{count} scheduled run{}", if count == 1 { "" } else { "s" })
}

pub fn state(run: &Run) -> RunState {
    match run.end {
        None => RunState::Running,
        Some((Outcome::Succeeded, _)) => RunState::Succeeded,
        Some((Outcome::Failed, _)) => RunState::Failed,
        Some((Outcome::Replaced, _)) => RunState::Replaced,
    }
}

fn show_run(run: &Run) -> JobRun {
    JobRun {
        iteration: run.order,
        state: state(run),
        scheduled_at: run.tick_ms.map(rfc3339),
        started_at: rfc3339(run.started_ms),
        finished_at: run.end.map(|(_, ended_ms)| rfc3339(ended_ms)),
        missed: run.missed,
        skipped: run.skipped,
    }
}

#[cfg(test)]
mod tests {
    use shoal_cluster::Views;
    use shoal_cluster::intent::model::runs::Runs;
    use shoal_cluster::intent::model::service::Mode;
    use shoal_engine::testing;

    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    /// Returns views in which `db` is an hourly job that has handled the first hour of 1970.
    fn hourly(recent: Vec<Run>) -> Views {
        let mut views = testing::views();
        let job = &mut views.services[0];
        job.spec.mode = Mode::ReplicatedJob { concurrent: 1 };
        job.spec.labels.insert(SCHEDULE_LABEL.to_owned(), "@hourly".to_owned());
        job.scheduled = Some(Scheduled { since_ms: 1, runs: Runs { handled_ms: HOUR_MS, since_ms: 1, recent } });
        views
    }

    #[test]
    fn overdue_tick_is_reported() {
        let views = hourly(Vec::new());
        let on_time = status(&views.services[0], 2 * HOUR_MS).unwrap();
        assert_eq!(on_time.next_run_local.as_deref(), Some("1970-01-01 02:00 UTC"));
        assert_eq!(on_time.warnings, [""; 0]);

        let late = status(&views.services[0], 3 * HOUR_MS).unwrap();
        assert!(late.warnings[0].contains("was due at 1970-01-01 02:00 UTC but has not started"), "{late:?}");
    }

    #[test]
    fn problems_of_the_newest_run_are_reported() {
        let end = Some((Outcome::Failed, 9));
        let bad = Run { revision: 1, order: 1, spec: 1, tick_ms: None, started_ms: 1, missed: 2, skipped: 1, end };
        let warnings = status(&hourly(vec![bad]).services[0], HOUR_MS).unwrap().warnings.join("\n");
        for expected in ["job db failed", "missed 2 scheduled runs", "skipped 1 scheduled run,"] {
            assert!(warnings.contains(expected), "{warnings}");
        }

        let good = Run { revision: 2, missed: 0, skipped: 0, end: None, ..bad };
        assert_eq!(status(&hourly(vec![good, bad]).services[0], HOUR_MS).unwrap().warnings, [""; 0]);
    }
}
