//! The rules about rows: in the writers, in the backups, and after a restore.

use std::collections::BTreeMap;

use super::{commands, last_success, serving};
use crate::promises::application::BACKUPS_KEPT;
use crate::promises::history::{Event, Moment, Observation, Request, Role, Rows, Task};

/// Returns the rows that the writer in this slot must have.
///
/// A writer starts afresh when the operator replaces or gives up its data, or when the disk with its volume goes back.
fn acknowledged_rows(events: &[Event], role: Role, slot: u32) -> Rows {
    let mut rows = Rows::new();
    for (position, event) in events.iter().enumerate() {
        match event {
            Event::Wrote(task, row) if task.role == role && task.slot == slot => drop(rows.insert(*row)),
            Event::DiskWentBack if matches!(role, Role::Database | Role::Anonymous) => rows.clear(),
            Event::DataGivenUp(given_up) if *given_up == role => rows.clear(),
            Event::Command(command) if role == Role::Database => match command.request {
                // The rule for backups judges a restore that has succeeded.
                Request::RestoreRows if !command.has_succeeded => {
                    rows = &rows & &all_backed_up_rows(&events[..position])
                }
                Request::RestoreRows | Request::DiscardRows => rows.clear(),
                _ => {}
            },
            _ => {}
        }
    }
    rows
}

pub(super) fn one_writer_has_all_rows(before: &[Event], event: &Event) -> Vec<String> {
    match event {
        Event::Started(task) => second_task(before, task).into_iter().chain(start_without_data(before, task)).collect(),
        Event::Command(command) if command.request == Request::LeaveDataBehind && command.has_succeeded => {
            vec![format!("`{}` has left data behind without asking", command.line)]
        }
        Event::Observed(seen) => {
            // Only the database has backups, and their own rule judges its restored rows.
            let roles: &[Role] = if seen.moment == Moment::Restored { &[Role::Share] } else { &Role::WRITERS };
            let writers = seen.tasks.iter().filter(|task| roles.contains(&task.role));
            writers.filter_map(|task| lacking_rows(before, task)).collect()
        }
        _ => Vec::new(),
    }
}

fn lacking_rows(before: &[Event], task: &Task) -> Option<String> {
    let missing = &acknowledged_rows(before, task.role, task.slot) - &task.rows;
    (!missing.is_empty()).then(|| format!("{} on {} lacks the rows {missing:?}", task.role.service(), task.node))
}

/// A task must not run without the data that its slot has written, even if it is gone before the next observation.
///
/// The database is left out, because a restore starts its task before the history has the command.
fn start_without_data(before: &[Event], task: &Task) -> Option<String> {
    let is_judged = matches!(task.role, Role::Files | Role::Directory | Role::Anonymous);
    if !is_judged || before.iter().any(|event| matches!(event, Event::AllMachinesLost)) {
        return None;
    }
    lacking_rows(before, task)
}

fn second_task(before: &[Event], task: &Task) -> Option<String> {
    if task.role == Role::Job {
        let has_run = before.iter().any(|event| matches!(event, Event::Started(other) if other.role == Role::Job));
        return has_run.then(|| format!("a completed job runs again on {}", task.node));
    }

    // Only a share is the same data on all nodes.
    let has_same_data = |other: &&Task| {
        other.role == task.role && other.slot == task.slot && (task.role == Role::Share || other.node == task.node)
    };
    let other = serving(before).into_iter().find(has_same_data)?;
    let service = task.role.service();
    (task.role != Role::Web).then(|| format!("{service} starts on {} while it writes on {}", task.node, other.node))
}

/// Returns the rows that the database had when each successful backup began.
fn backed_up_rows(events: &[Event]) -> Vec<Rows> {
    let backups =
        commands(events).filter(|(_, command)| command.has_succeeded && command.request == Request::BackUpRows);
    backups.map(|(_, command)| last_reported_rows(&events[..command.began])).collect()
}

fn last_reported_rows(events: &[Event]) -> Rows {
    let reported = events.iter().rev().find_map(|event| match event {
        Event::Started(task) | Event::Wrote(task, _) if task.role == Role::Database => Some(task.rows.clone()),
        _ => None,
    });
    reported.unwrap_or_default()
}

fn all_backed_up_rows(events: &[Event]) -> Rows {
    backed_up_rows(events).into_iter().flatten().collect()
}

/// Returns `true` if a backup may lack something that an earlier backup had.
pub(super) fn have_backups_diverged(events: &[Event]) -> bool {
    let was_isolated = commands(events).any(|(_, command)| {
        command.has_succeeded && command.cut_off_at.is_some() && command.request == Request::BackUpCluster
    });
    was_isolated || backed_up_rows(events).windows(2).any(|pair| !pair[0].is_subset(&pair[1]))
}

pub(super) fn backups_keep_their_rows(before: &[Event], event: &Event) -> Vec<String> {
    match event {
        Event::Backups(target, backups) => retention_keeps_enough(before, target, backups),
        // A worker cannot have changed the cluster's state, so its absence is no reason for doubt.
        Event::Command(command) if command.request == Request::BackUpWithoutWorkers && !command.has_succeeded => {
            vec!["the cluster is not backed up, although only a worker is missing".to_owned()]
        }
        Event::Observed(seen) => restore_returns_all_rows(before, seen),
        _ => Vec::new(),
    }
}

fn retention_keeps_enough(before: &[Event], target: &str, backups: &BTreeMap<String, Rows>) -> Vec<String> {
    let mut messages = Vec::new();
    let held: Rows = backups.values().flatten().copied().collect();
    let lost = &all_backed_up_rows(before) - &held;
    if !lost.is_empty() {
        messages.push(format!("the rows {lost:?} were backed up, but no backup holds them any more"));
    }

    let expected = backed_up_rows(before).len().min(BACKUPS_KEPT);
    if backups.len() < expected {
        messages.push(format!("{} backups are left, although the schedule keeps {expected}", backups.len()));
    }

    for rows in backed_up_rows(before).into_iter().rev().take(BACKUPS_KEPT) {
        let is_listed = backups.values().any(|listed| *listed == rows);
        if !is_listed && backups.values().any(|listed| !listed.is_empty() && listed.is_subset(&rows)) {
            messages.push(format!("the backup with the rows {rows:?} was removed before an older backup"));
        }
    }

    let since = last_success(before, Request::KeepAllBackups).unwrap_or(before.len());
    for event in &before[since..] {
        let Event::Backups(listed, earlier) = event else { continue };
        if *listed != target {
            continue;
        }
        let removed = earlier.keys().filter(|id| !backups.contains_key(*id));
        messages.extend(removed.map(|id| format!("backup {id} was removed despite `--keep-all`")));
    }
    messages
}

fn restore_returns_all_rows(before: &[Event], seen: &Observation) -> Vec<String> {
    let request = if seen.moment == Moment::Restored { Request::RestoreCluster } else { Request::RestoreRows };
    let Some(restore) = last_success(before, request) else { return Vec::new() };
    let expected = all_backed_up_rows(&before[..restore]);

    let missing = seen.tasks_of(Role::Database).map(|task| &expected - &task.rows).filter(|rows| !rows.is_empty());
    missing.map(|rows| format!("the restore has succeeded, but lacks the backed-up rows {rows:?}")).collect()
}
