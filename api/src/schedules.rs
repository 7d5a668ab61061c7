//! The state of scheduled jobs, which Docker's models do not have. Times are in RFC 3339.

use serde::{Deserialize, Serialize};

/// The `Schedule` field of a service that is a scheduled job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ScheduleStatus {
    /// The cron expression.
    pub expression: String,
    /// The next tick. It is in the past if the tick is queued or overdue, and absent if the job runs only on request.
    pub next_run: Option<String>,
    /// The next tick in the schedule's time zone, such as `2026-03-29 03:00 CEST`.
    pub next_run_local: Option<String>,
    /// The most recent runs, newest first.
    pub runs: Vec<JobRun>,
    /// Problems with the schedule or the newest run, each with a suggested fix.
    pub warnings: Vec<String>,
}

/// One run of a scheduled job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct JobRun {
    /// The `JobIteration` of the run's tasks.
    pub iteration: u64,
    pub state: RunState,
    /// The tick that caused the run. Absent if an operator started it.
    pub scheduled_at: Option<String>,
    pub started_at: String,
    pub finished_at: Option<String>,
    /// Number of ticks directly before this run that did not start in time.
    pub missed: u32,
    /// Number of ticks that were skipped because this run was still in progress.
    pub skipped: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RunState {
    Running,
    Succeeded,
    Failed,
    /// A newer run started before this run had ended.
    Replaced,
}

impl RunState {
    pub fn word(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Succeeded => "succeeded",
            Self::Failed => "failed",
            Self::Replaced => "replaced",
        }
    }
}

/// The response to `POST /shoal/services/{id}/run`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct RunStarted {
    /// The [`JobRun::iteration`] of the new run.
    pub iteration: u64,
    #[serde(flatten)]
    pub stored: crate::status::Stored,
}
