//! Attempts: in words, what came of a slot whose tasks have ended, and whether another follows. All nodes say the
//! same.

use std::time::Duration;

use bollard::models::TaskState as DockerState;
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::reports::attempts::{Attempts, Next};
use shoal_cluster::reports::task::{TaskReport, TaskState};
use shoal_cluster::{ServiceId, Views};

/// Returns what came of a slot in which nothing lives, as the end of a sentence.
pub(crate) fn words(views: &Views, service: &Service, slot: u32, now_ms: u64) -> Option<String> {
    let past = views.attempts.get(&(service.id, slot))?;
    Some(match past.next {
        Next::Another => {
            let delay = service.effective(views.verdict(&service.id)).1.restart.delay(past.in_a_row);
            let left = delay.saturating_sub(Duration::from_millis(now_ms.saturating_sub(past.since_ms)));
            let last = last_of(views, (service.id, slot), past);
            let did = if last.is_some_and(|last| last.state == TaskState::Complete) { "ended" } else { "failed" };
            let times = counted(past.in_a_row, "time");
            format!("{did} {times}, next try in {} s", left.as_millis().div_ceil(1_000))
        }
        Next::GivenUp => given_up(past),
        Next::Done => "has done its work".to_owned(),
    })
}

/// Returns why the last task of a slot failed.
pub(crate) fn last_error(views: &Views, slot: (ServiceId, u32)) -> Option<String> {
    let last = last_of(views, slot, views.attempts.get(&slot)?)?;
    Some(last.error.clone()).filter(|error| !error.is_empty())
}

/// Returns Docker's state of a slot in which nothing lives, though tasks did.
pub(crate) fn state(views: &Views, slot: (ServiceId, u32)) -> Option<DockerState> {
    views.attempts.get(&slot).map(|past| match past.next {
        Next::Another => DockerState::READY,
        Next::GivenUp => DockerState::FAILED,
        Next::Done => DockerState::COMPLETE,
    })
}

/// Returns `true` if no other task follows in a slot, and its last one is still shown.
pub(crate) fn ends_with_a_task(views: &Views, slot: (ServiceId, u32)) -> bool {
    views.attempts.get(&slot).is_some_and(|past| past.is_over() && last_of(views, slot, past).is_some())
}

/// Returns why no other task follows this one, if it failed and none does.
pub(crate) fn end_of(views: &Views, task: &TaskReport) -> Option<String> {
    let past = views.attempts.get(&(task.service, task.slot)).filter(|past| is_last(past, task))?;
    (past.next == Next::GivenUp).then(|| given_up(past))
}

fn given_up(past: &Attempts) -> String {
    format!("given up after {}", counted(past.in_a_row, "attempt"))
}

fn counted(number: u64, what: &str) -> String {
    format!("{number} {what}{}", if number == 1 { "" } else { "s" })
}

fn last_of<'a>(views: &'a Views, slot: (ServiceId, u32), past: &Attempts) -> Option<&'a TaskReport> {
    let mut here = views.tasks.iter().map(|task| &task.report).filter(|task| (task.service, task.slot) == slot);
    here.find(|task| is_last(past, task))
}

fn is_last(past: &Attempts, task: &TaskReport) -> bool {
    task.state.is_final() && task.since_ms == past.since_ms
}
