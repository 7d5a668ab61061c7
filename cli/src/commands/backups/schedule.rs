//! `shoal backup schedule` adds and changes schedules.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use shoal_api::backups::{AddSchedule, BackupList, Retention, Selection, ShownSchedule, subject};
use shoal_api::error::ErrorCode;
use shoal_api::timestamp::rfc3339;
use shoal_api::units::parse_duration;
use shoal_client::Client;

use super::{Subjects, list, wait};
use crate::commands::input;
use crate::commands::node_backup::LONG_PAUSE;
use crate::commands::output::Output;

const DEFAULT_CRON: &str = "0 3 * * *";
const DEFAULT_KEEP: Retention = Retention { last: 3, hourly: 24, daily: 7, weekly: 4, monthly: 6, yearly: 0 };

#[derive(Debug, Args)]
pub struct ScheduleArgs {
    /// Cron expression, or a shortcut such as @hourly [default: 0 3 * * *].
    #[arg(long, value_name = "EXPRESSION")]
    cron: Option<String>,
    /// Time zone of the expression, such as Europe/Berlin [default: UTC].
    #[arg(long, value_name = "ZONE")]
    timezone: Option<String>,
    #[command(flatten)]
    keep: KeepArgs,
    /// Never remove backups, for example because the repository is append-only.
    #[arg(long, conflicts_with = "KeepArgs")]
    keep_all: bool,
    /// Allow a long pause, as --pause-timeout 5m does. --pause=false returns to the default.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(hide_possible_values = true)]
    pause: Option<bool>,
    /// Resume the tasks that write to a volume and fail if their pause takes longer than this [default: 5s].
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pause_timeout: Option<Duration>,
    /// With --cluster, leave out this volume (repeatable).
    #[arg(long, value_name = "VOLUME", requires = "cluster")]
    exclude: Vec<String>,
    /// Time between two verifications of the newest backup, or 0 for none [default: 168h].
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    verify_every: Option<Duration>,
    /// Show which backups the retention would remove, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Exit immediately instead of waiting for the first backup.
    #[arg(short, long)]
    detach: bool,
    #[command(flatten)]
    subjects: Subjects,
}

#[derive(Debug, Default, PartialEq, Eq, Args)]
struct KeepArgs {
    /// Keep the last N backups.
    #[arg(long = "keep-last", value_name = "N")]
    last: Option<u32>,
    /// Keep one backup for each of the last N hours that have a backup.
    #[arg(long = "keep-hourly", value_name = "N")]
    hourly: Option<u32>,
    /// Keep one backup for each of the last N days.
    #[arg(long = "keep-daily", value_name = "N")]
    daily: Option<u32>,
    /// Keep one backup for each of the last N weeks.
    #[arg(long = "keep-weekly", value_name = "N")]
    weekly: Option<u32>,
    /// Keep one backup for each of the last N months.
    #[arg(long = "keep-monthly", value_name = "N")]
    monthly: Option<u32>,
    /// Keep one backup for each of the last N years.
    #[arg(long = "keep-yearly", value_name = "N")]
    yearly: Option<u32>,
}

impl KeepArgs {
    fn applied_to(&self, current: Option<Retention>) -> Retention {
        if *self == Self::default() {
            return current.unwrap_or(DEFAULT_KEEP);
        }

        let current = current.unwrap_or_default();
        Retention {
            last: self.last.unwrap_or(current.last),
            hourly: self.hourly.unwrap_or(current.hourly),
            daily: self.daily.unwrap_or(current.daily),
            weekly: self.weekly.unwrap_or(current.weekly),
            monthly: self.monthly.unwrap_or(current.monthly),
            yearly: self.yearly.unwrap_or(current.yearly),
        }
    }
}

impl ScheduleArgs {
    /// Builds a request that keeps the settings of an existing schedule, unless a flag changes them.
    fn request(&self, selection: Selection, current: Option<&ShownSchedule>) -> AddSchedule {
        let current_pause_ms = current.and_then(|current| current.pause_ms);
        let timeout_ms = self.pause_timeout.map(|timeout| timeout.as_millis() as u64);
        let pause_ms = match self.pause {
            Some(true) => timeout_ms.or(current_pause_ms).or(Some(LONG_PAUSE.as_millis() as u64)),
            Some(false) => timeout_ms,
            None => timeout_ms.or(current_pause_ms),
        };
        let keep = self.keep.applied_to(current.map(|current| current.keep));

        AddSchedule {
            exclude: if selection.volume.is_none() { self.exclude.clone() } else { Vec::new() },
            selection,
            cron: self.cron.as_deref().or(current.map(|current| current.cron.as_str())).unwrap_or(DEFAULT_CRON).into(),
            timezone: self.timezone.clone().or_else(|| current?.timezone.clone()),
            keep: if self.keep_all { Retention::default() } else { keep },
            pause_ms,
            verify_ms: self.verify_every.map(|every| every.as_millis() as u64),
        }
    }
}

pub(super) async fn run(args: &ScheduleArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let before = client.backups().await?;
    let existing = &before.schedules;
    let selections = args.subjects.selections(&before)?;
    // A single request is checked before it changes anything.
    let needs_check = args.dry_run || selections.len() > 1;
    if needs_check || !args.exclude.is_empty() {
        client.require_current_release().await?;
    }

    let mut requests = Vec::new();
    let mut expiring = Some(0);
    for selection in selections {
        let current = existing.iter().find(|schedule| {
            schedule.volume == selection.volume && selection.target.as_ref().is_none_or(|name| *name == schedule.target)
        });
        let request = args.request(selection, current);
        if current.is_none() && args.keep != KeepArgs::default() && request.keep != Retention::default() {
            output.warning_once(&format!(
                "the --keep options replace the default of a new schedule ({}), so it keeps only {}",
                list::retention(DEFAULT_KEEP),
                list::retention(request.keep)
            ));
        }
        if needs_check {
            for warning in client.preview_schedule_backups(&request).await?.warnings {
                output.warning_once(&warning);
            }
        }
        if args.dry_run || current.is_none_or(|current| current.keep != request.keep) {
            for request in [request.clone()].into_iter().chain(followers(&request, current, &before)) {
                let count = preview(&request, current.is_none(), client, output).await;
                expiring = expiring.zip(count).map(|(sum, count)| sum + count);
            }
        }
        requests.push(request);
    }

    let number = expiring.map_or_else(|| "an unknown number of".to_owned(), |count| count.to_string());
    if args.dry_run {
        output.line(&format!("{number} backup(s) to remove"))?;
        return Ok(ExitCode::SUCCESS);
    }
    input::confirm(expiring == Some(0), &format!("This will remove {number} backup(s)"))?;

    let mut requested = Vec::new();
    for request in &requests {
        let changed = client.schedule_backups(request).await?;
        for schedule in wait::requested(changed, output) {
            let subject = match &schedule.volume {
                Some(volume) => subject(Some(volume)),
                None => "the cluster state and the volumes".to_owned(),
            };
            let keep = list::retention(schedule.keep);
            output.line(&format!("Scheduled {subject}: {}; keep {keep}", list::times(&schedule)))?;

            // A change of settings requests no backup.
            if !existing.iter().any(|old| old.id == schedule.id && old.finished_requests >= schedule.requests) {
                requested.push(schedule);
            }
        }
    }

    if args.subjects.cluster {
        list::note_left_out(&client.backups().await?, output);
    }
    if args.detach { Ok(ExitCode::SUCCESS) } else { wait::for_runs(requested, &before, client, output).await }
}

/// Returns the same request for each volume that follows a schedule of the cluster.
fn followers(request: &AddSchedule, current: Option<&ShownSchedule>, list: &BackupList) -> Vec<AddSchedule> {
    let Some(cluster) = current.filter(|current| current.volume.is_none()) else { return Vec::new() };
    let following = list.schedules.iter().filter(|other| other.follows_cluster && other.target == cluster.target);
    let selections =
        following.map(|other| Selection { volume: other.volume.clone(), target: Some(other.target.clone()) });
    selections.map(|selection| AddSchedule { selection, ..request.clone() }).collect()
}

/// Says what a schedule would do to the backups that are already stored. Returns the number that it would remove,
/// or `None` if that is unknown.
async fn preview(request: &AddSchedule, is_new: bool, client: &Client, output: &mut Output) -> Option<usize> {
    let keeps_all = request.keep == Retention::default();
    if !is_new && keeps_all {
        return Some(0);
    }

    let subject = subject(request.selection.volume.as_deref());
    let snapshots = match client.backup_snapshots(&request.selection, Some(request.keep)).await {
        Ok(snapshots) => snapshots,
        Err(error) if error.has_code(ErrorCode::NoRepository) => {
            // Only a new schedule is expected to have no repository.
            if !is_new {
                output.warning(error);
            }
            return Some(0);
        }
        Err(error) if keeps_all => {
            output.warning(format!("cannot tell whether another cluster uses this location: {error}"));
            return Some(0);
        }
        Err(error) => {
            output.warning(format!("cannot tell which backups the new retention removes: {error}"));
            return None;
        }
    };
    if is_new && snapshots.iter().any(|snapshot| snapshot.is_newest && !snapshot.is_own_cluster) {
        output.warning(format!(
            "another cluster has made backups of {subject} in this location: if it still exists, give each cluster \
             its own location"
        ));
    }

    let expiring: Vec<_> = snapshots.iter().filter(|snapshot| snapshot.would_expire).collect();
    if let (Some(first), Some(last)) = (expiring.first(), expiring.last()) {
        output.warning(format!(
            "after the next backup, keeping {} removes {} of the {} backups of {subject}, dated {} to {}",
            list::retention(request.keep),
            expiring.len(),
            snapshots.len(),
            rfc3339(first.time_ms),
            rfc3339(last.time_ms)
        ));
    }
    Some(expiring.len())
}
