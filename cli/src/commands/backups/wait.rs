//! Waits for requested backups, and reports their results.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

use shoal_api::backups::{BackupList, BackupSuccess, Changed, ShownSchedule, subject};
use shoal_api::units::size;
use shoal_client::Client;

use crate::commands::output::Output;
use crate::commands::report;

const INTERVAL: Duration = Duration::from_millis(500);

/// Prints the warnings of a change, and returns the schedules that it has selected.
pub(super) fn requested(changed: Changed, output: &mut Output) -> Vec<ShownSchedule> {
    output.stored(&changed.stored);
    for warning in &changed.warnings {
        output.warning_once(warning);
    }
    changed.schedules
}

/// A backup of the cluster's state schedules new volumes, so this also waits for the schedules that `before` lacks.
pub(super) async fn for_runs(
    mut waiting: Vec<ShownSchedule>,
    before: &BackupList,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<ExitCode> {
    let mut status = ExitCode::SUCCESS;
    let mut known: BTreeSet<String> = before.schedules.iter().chain(&waiting).map(|one| one.id.clone()).collect();
    let covering = waiting.iter().filter(|schedule| schedule.volume.is_none());
    let covered_targets: BTreeSet<String> = covering.map(|schedule| schedule.target.clone()).collect();

    while let Some(first) = waiting.first() {
        output.progress(&format!("Backing up {}; Ctrl-C leaves it running", subject(first.volume.as_deref())));
        tokio::time::sleep(INTERVAL).await;
        let schedules = client.backups().await?.schedules;
        for schedule in &schedules {
            if schedule.volume.is_some()
                && covered_targets.contains(&schedule.target)
                && known.insert(schedule.id.clone())
            {
                waiting.push(schedule.clone());
            }
        }

        for request in std::mem::take(&mut waiting) {
            let backup = format!("{} to {}", subject(request.volume.as_deref()), request.target);
            let current = schedules.iter().find(|schedule| schedule.id == request.id);
            match outcome(&request, current) {
                Ok(None) => waiting.push(request),
                Ok(Some(success)) => {
                    output.line(&format!("Backed up {backup}: {}", describe(success)))?;
                    if let Some(error) = current.and_then(|current| current.cleanup_error.as_ref()) {
                        output.warning(format!("cannot remove old backups {error}"));
                    }
                    if let Some(current) = current.filter(|current| current.branches > 1) {
                        output.warning(format!(
                            "the backups of {backup} have {} branches, and a restore will not choose between them: \
                             see `shoal status`",
                            current.branches
                        ));
                    }
                }
                Err(error) => {
                    output.clear_progress();
                    status = report(&error.context(format!("cannot back up {backup}")));
                }
            }
        }
    }
    Ok(status)
}

/// Returns `None` while the requested run has not ended.
fn outcome<'a>(
    request: &ShownSchedule,
    current: Option<&'a ShownSchedule>,
) -> anyhow::Result<Option<&'a BackupSuccess>> {
    let Some(current) = current else { anyhow::bail!("its schedule was removed") };
    let has_ended = current.finished_requests >= request.requests;

    match if has_ended { &current.error } else { &current.obstacle } {
        Some(reason) => anyhow::bail!("{reason}\nThe schedule stays in place, and the backup will be tried again."),
        None if has_ended => Ok(current.last_success.as_ref()),
        None => Ok(None),
    }
}

fn describe(success: &BackupSuccess) -> String {
    let text = format!("snapshot {}, {}", success.snapshot, size(success.bytes));
    match success.paused_ms {
        0 => text,
        ms => format!("{text}, tasks paused for {:?}", Duration::from_millis(ms)),
    }
}
