//! Describes the restart state of slots whose tasks have exited. Every node produces the same text.

use std::time::Duration;

use bollard::models::TaskState as DockerState;
use shoal_api::services::GIVEN_UP;
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::reports::attempts::{Attempts, Next};
use shoal_cluster::reports::task::{TaskReport, TaskState};
use shoal_cluster::{ServiceId, Views};

use super::tasks::reported_error;

/// After this number of short runs in a row, a slot is in a fast crash loop.
const QUICK_EXITS: u64 = 3;

/// Returns `true` if the last tasks of a slot have all exited soon after their start.
pub fn exits_quickly(views: &Views, slot: (ServiceId, u32)) -> bool {
    views.attempts.get(&slot).is_some_and(|past| past.in_a_row >= QUICK_EXITS)
}

/// Describes the restart state of a slot that has no live task.
pub fn words(views: &Views, service: &Service, slot: u32, now_ms: u64) -> Option<String> {
    let past = views.attempts.get(&(service.id, slot))?;
    Some(match past.next {
        Next::Another => {
            let delay = service.spec.task.restart.delay(past.in_a_row);
            let left = delay.saturating_sub(Duration::from_millis(now_ms.saturating_sub(past.since_ms)));
            let last = last_of(views, (service.id, slot), past);
            let did = if last.is_some_and(|last| last.state == TaskState::Complete) { "ended" } else { "failed" };
            let times = counted(past.in_a_row, "time");
            format!("{did} {times}, next try in {} s", left.as_millis().div_ceil(1_000))
        }
        Next::GivenUp => given_up(past),
        Next::Done => "has completed".to_owned(),
    })
}

/// Returns the error of a slot's last task.
pub fn last_error(views: &Views, slot: (ServiceId, u32)) -> Option<String> {
    let last = last_of(views, slot, views.attempts.get(&slot)?)?;
    Some(reported_error(views, last).to_owned()).filter(|error| !error.is_empty())
}

/// Returns the Docker state of a slot whose tasks have all exited.
pub fn state(views: &Views, slot: (ServiceId, u32)) -> Option<DockerState> {
    views.attempts.get(&slot).map(|past| match past.next {
        Next::Another => DockerState::READY,
        Next::GivenUp => DockerState::FAILED,
        Next::Done => DockerState::COMPLETE,
    })
}

/// Returns `true` if a slot's last task has exited with code 0, was not a server, and will not be restarted.
pub fn is_done(views: &Views, slot: (ServiceId, u32)) -> bool {
    views.attempts.get(&slot).is_some_and(|past| past.next == Next::Done)
}

/// Returns `true` if a slot will not be restarted and its last task is still listed.
pub fn is_finished_with_task(views: &Views, slot: (ServiceId, u32)) -> bool {
    views.attempts.get(&slot).is_some_and(|past| past.is_over() && last_of(views, slot, past).is_some())
}

/// Returns the reason why a failed task will not be restarted, if that is the case.
pub fn end_of(views: &Views, task: &TaskReport) -> Option<String> {
    let past = views.attempts.get(&(task.service, task.slot)).filter(|past| is_last(past, task))?;
    (past.next == Next::GivenUp).then(|| given_up(past))
}

fn given_up(past: &Attempts) -> String {
    format!("{GIVEN_UP} {}", counted(past.in_a_row, "attempt"))
}

fn counted(number: u64, what: &str) -> String {
    format!("{number} {what}{}", if number == 1 { "" } else { "s" })
}

fn last_of<'a>(views: &'a Views, slot: (ServiceId, u32), past: &Attempts) -> Option<&'a TaskReport> {
    let mut here = views.tasks_of(&slot.0).iter().map(|task| &task.report).filter(|task| task.slot == slot.1);
    here.find(|task| is_last(past, task))
}

fn is_last(past: &Attempts, task: &TaskReport) -> bool {
    task.state.is_final() && task.since_ms == past.since_ms
}
