//! Scheduled jobs: the flags that set a schedule, the table in `service ls`, and `shoal service run`.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::bail;
use bollard::models::{Service, ServiceSpec};
use clap::Args;
use shoal_api::progress::Write;
use shoal_api::schedules::JobRun;
use shoal_api::units::parse_duration;
use shoal_client::Client;
use shoal_client::options::Filters;
use shoal_cluster::intent::model::schedule::{OVERLAP_LABEL, SCHEDULE_LABEL, TIMEZONE_LABEL};

use super::{Goal, WaitArgs, Waiter};
use crate::commands::output::Output;
use crate::commands::table::table;
use crate::commands::words::{ago, capitalised};

// Docker's API has no fields for a schedule, so it is stored in service labels.
#[derive(Debug, Args)]
pub(super) struct ScheduleArgs {
    /// Run the job on a cron schedule, such as "30 2 * * *" or @daily, instead of now.
    #[arg(long, value_name = "EXPRESSION")]
    schedule: Option<String>,
    /// Time zone of the schedule, such as Europe/Berlin [default: UTC].
    #[arg(long, value_name = "ZONE")]
    schedule_timezone: Option<String>,
    /// Action when a run is due before the previous run has ended [default: skip].
    #[arg(long, value_name = "POLICY", value_parser = ["skip", "queue", "replace"])]
    schedule_overlap: Option<String>,
}

impl ScheduleArgs {
    /// Writes the flags that were given to the service's labels.
    pub(super) fn apply(&self, spec: &mut ServiceSpec) -> anyhow::Result<()> {
        let flags = [
            (SCHEDULE_LABEL, &self.schedule),
            (TIMEZONE_LABEL, &self.schedule_timezone),
            (OVERLAP_LABEL, &self.schedule_overlap),
        ];

        for (label, value) in flags {
            let Some(value) = value else { continue };
            spec.labels.get_or_insert_default().insert(label.to_owned(), value.clone());
            if !has_schedule(spec) {
                bail!("--schedule-timezone and --schedule-overlap need a schedule: add --schedule");
            }
        }
        Ok(())
    }
}

#[derive(Debug, Args)]
pub struct RunArgs {
    /// Exit immediately instead of waiting until the run has ended.
    #[arg(short, long)]
    detach: bool,
    /// Fail after waiting this long, such as 90s. The run continues in the background [default: until tasks have kept
    /// exiting for 2 minutes, or no node has been able to take a task for 30 seconds].
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    timeout: Option<Duration>,
    /// Name or ID of a scheduled job.
    #[arg(value_name = "SERVICE")]
    service: String,
}

fn has_schedule(spec: &ServiceSpec) -> bool {
    spec.labels.as_ref().is_some_and(|labels| labels.contains_key(SCHEDULE_LABEL))
}

/// Starts a run, and waits until it has ended.
pub(super) async fn run(args: &RunArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let name = &args.service;
    let wait = WaitArgs { detach: args.detach, quiet: false, timeout: args.timeout };
    let mut waiter = Waiter::before_writing(wait, &[], client).await?;

    let started = client.run_job(name).await?;
    output.line(name)?;
    output.stored(&started.stored);

    waiter.follow(name, name, Write { version: None, run: Some(started.iteration) }, Goal::Run);
    waiter.finish(output).await
}

/// Prints the last and the next run of the scheduled jobs among `services`, which were listed with `filters`.
pub(super) async fn print_table(
    services: &[Service],
    filters: &Filters,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<()> {
    if !services.iter().filter_map(|service| service.spec.as_ref()).any(has_schedule) {
        return Ok(());
    }

    let jobs = client.schedules(filters).await?;
    let mut rows = Vec::new();
    let mut warnings = Vec::new();
    for job in jobs {
        let Some(schedule) = job.schedule else { continue };
        let next = schedule.next_run_local.unwrap_or_else(|| "-".to_owned());
        rows.push([job.spec.name, schedule.expression, last_run(schedule.runs.first()), next]);
        warnings.extend(schedule.warnings);
    }

    if !rows.is_empty() {
        output.line("")?;
        output.lines(&table(["JOB", "SCHEDULE", "LAST RUN", "NEXT RUN"], &rows))?;
    }
    for warning in warnings {
        output.warning(warning);
    }
    Ok(())
}

fn last_run(run: Option<&JobRun>) -> String {
    match run {
        None => "Never".to_owned(),
        Some(JobRun { finished_at: None, started_at, .. }) => format!("Started {}", ago(Some(started_at))),
        Some(JobRun { state, finished_at, .. }) => {
            format!("{} {}", capitalised(state.word()), ago(finished_at.as_deref()))
        }
    }
}
