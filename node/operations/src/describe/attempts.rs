//! Describes the restart state of slots whose tasks have exited. Every node produces the same text.

use shoal_api::services::GIVEN_UP;
use shoal_cluster::reports::attempts::{Attempts, Next};
use shoal_cluster::reports::task::TaskReport;
use shoal_cluster::view::TaskView;
use shoal_cluster::{ServiceId, Views};

use super::tasks::{in_slot, reported_error};

/// After this number of short runs in a row, a slot is in a fast crash loop.
const QUICK_EXITS: u64 = 3;

/// Returns `true` if the last tasks of a slot have all exited soon after their start.
pub fn exits_quickly(views: &Views, slot: (ServiceId, u32)) -> bool {
    views.attempts.get(&slot).is_some_and(|past| past.in_a_row >= QUICK_EXITS)
}

/// Returns the error of a slot's last task.
pub fn last_error(views: &Views, slot: (ServiceId, u32)) -> Option<String> {
    let last = last_of(views, slot, views.attempts.get(&slot)?)?;
    Some(reported_error(views, &last.report).to_owned()).filter(|error| !error.is_empty())
}

/// Returns `true` if a slot's last task has exited with code 0, was not a server, and will not be restarted.
pub fn is_done(views: &Views, slot: (ServiceId, u32)) -> bool {
    views.attempts.get(&slot).is_some_and(|past| past.next == Next::Done)
}

/// Returns the reason why a failed task will not be restarted, if that is the case.
pub fn end_of(views: &Views, task: &TaskReport) -> Option<String> {
    let past = views.attempts.get(&(task.service, task.slot)).filter(|past| is_last(past, task))?;
    (past.next == Next::GivenUp).then(|| given_up(past))
}

pub(crate) fn given_up(past: &Attempts) -> String {
    format!("{GIVEN_UP} {}", counted(past.in_a_row, "attempt"))
}

pub(crate) fn counted(number: u64, what: &str) -> String {
    format!("{number} {what}{}", if number == 1 { "" } else { "s" })
}

/// Returns the task whose exit is the last in a slot's history, if it is still listed.
pub fn last_of<'a>(views: &'a Views, slot: (ServiceId, u32), past: &Attempts) -> Option<&'a TaskView> {
    in_slot(views, slot).iter().find(|task| is_last(past, &task.report))
}

fn is_last(past: &Attempts, task: &TaskReport) -> bool {
    task.state.is_final() && task.since_ms == past.since_ms
}
