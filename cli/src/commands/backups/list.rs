//! `shoal backup ls` and `shoal backup snapshots`.

use std::process::ExitCode;
use std::time::Duration;

use shoal_api::backups::{BackupList, BackupState, Retention, Selection, ShownSchedule, ShownSnapshot, periods};
use shoal_api::timestamp::rfc3339;
use shoal_api::units::size;
use shoal_client::Client;

use crate::commands::format::FormatArgs;
use crate::commands::output::Output;
use crate::commands::words::{ago, short_error};

/// The maximum number of volumes in a note.
const NAMED_MAX: usize = 10;

pub(super) async fn schedules(format: &FormatArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let list = client.backups().await?;
    let columns = [
        ("NAME", "Name"),
        ("TARGET", "Target"),
        ("NODE", "Node"),
        ("SCHEDULE", "Schedule"),
        ("STATE", "State"),
        ("LAST SUCCESS", "LastSuccess"),
        ("VERIFIED", "Verified"),
        ("SIZE", "Size"),
        ("PAUSE", "Pause"),
        ("KEEP", "Keep"),
        ("ERROR", "Error"),
    ];
    let rows: Vec<_> = list.schedules.iter().map(|schedule| schedule_row(schedule, format.is_plain())).collect();
    format.table(columns, &rows, output)?;

    if format.is_plain() {
        note("Volumes without a schedule", &list.unscheduled, output);
        note_left_out(&list, output);
    }
    Ok(ExitCode::SUCCESS)
}

pub(super) async fn snapshots(
    selection: &Selection,
    format: &FormatArgs,
    quiet: bool,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<ExitCode> {
    let snapshots = client.backup_snapshots(selection, None).await?;
    for ShownSnapshot { target, unreadable_files, unpaired, .. } in &snapshots {
        if *unreadable_files > 0 {
            output.warning_once(&format!(
                "{unreadable_files} file(s) in the repository cannot be read, so backups may be missing"
            ));
        }
        if !unpaired.is_empty() {
            output.warning(format!(
                "target {target} has snapshots that are no complete backups, such as {}: shoal keeps them until you \
                 remove them with `restic forget`",
                unpaired.join(", ")
            ));
        }
    }

    let snapshots = snapshots.into_iter();
    if quiet {
        output.lines(&snapshots.map(|snapshot| snapshot.id).collect::<Vec<_>>())?;
    } else {
        let columns = [
            ("ID", "ID"),
            ("TIME", "Time"),
            ("SIZE", "Size"),
            ("NODE", "Node"),
            ("CLUSTER", "Cluster"),
            ("BRANCH", "Branch"),
            ("TARGET", "Target"),
        ];
        format.table(columns, &snapshots.map(snapshot_row).collect::<Vec<_>>(), output)?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Names the data that the schedule of the cluster does not cover.
pub(super) fn note_left_out(list: &BackupList, output: &mut Output) {
    note(
        "Host directories without a backup (add one with `shoal backup schedule NAME`)",
        &list.unscheduled_homes,
        output,
    );
    note("Data that cannot have a schedule", &list.unsupported, output);
}

fn note(title: &str, names: &[String], output: &mut Output) {
    let (named, others) = names.split_at(names.len().min(NAMED_MAX));
    let more = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
    if !named.is_empty() {
        output.note(&format!("{title}: {}{more}", named.join(", ")));
    }
}

pub(super) fn times(schedule: &ShownSchedule) -> String {
    format!("{} {}", schedule.cron, schedule.timezone.as_deref().unwrap_or("UTC"))
}

pub(super) fn retention(keep: Retention) -> String {
    let parts: Vec<String> = periods(keep).map(|(period, count)| format!("{period}={count}")).collect();
    if parts.is_empty() { "all".to_owned() } else { parts.join(",") }
}

fn schedule_row(schedule: &ShownSchedule, shortens: bool) -> [String; 11] {
    let success = schedule.last_success.as_ref();
    let paused = success.filter(|success| success.paused_ms > 0);
    [
        schedule.volume.clone().unwrap_or_else(|| "(cluster)".to_owned()),
        schedule.target.clone(),
        schedule.node.clone().unwrap_or_default(),
        times(schedule),
        if schedule.verify_error.is_some() && schedule.state == BackupState::Ok {
            "damaged"
        } else {
            schedule.state.word()
        }
        .to_owned(),
        success.map_or_else(|| "never".to_owned(), |success| ago(Some(&rfc3339(success.started_ms)))),
        schedule.verified_ms.map_or_else(|| "never".to_owned(), |time_ms| ago(Some(&rfc3339(time_ms)))),
        success.map_or_default(|success| size(success.bytes)),
        paused.map_or_default(|success| format!("{:?}", Duration::from_millis(success.paused_ms))),
        retention(schedule.keep),
        schedule.trouble().map_or_default(|error| if shortens { short_error(&error) } else { error }),
    ]
}

fn snapshot_row(snapshot: ShownSnapshot) -> [String; 7] {
    let cluster = if snapshot.is_own_cluster { "this cluster".to_owned() } else { snapshot.cluster };
    let branch = if snapshot.is_newest { format!("{} (newest)", snapshot.branch) } else { snapshot.branch };
    [snapshot.id, rfc3339(snapshot.time_ms), size(snapshot.bytes), snapshot.node, cluster, branch, snapshot.target]
}
