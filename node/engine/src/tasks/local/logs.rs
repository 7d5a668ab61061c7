//! Reads the logs of this node's tasks concurrently and merges them by time.

use std::time::{Duration, SystemTime};

use shoal_cluster::TaskId;
use shoal_containers::log::{LogQuery, rfc3339};
use shoal_containers::{LogStream, Runtime};
use tokio::sync::mpsc;

use super::super::merge::{LogMerger, MergeOrder, Merged};
use super::super::{LogEvent, LogRequest, TaskError, TaskLine, WAITING_MAX};
use super::task_error;
use shoal_api::timestamp::{now_ms, parse_rfc3339};

/// A followed log is reported as complete so far once it has had no new line for this long.
const QUIET_AFTER: Duration = Duration::from_millis(50);

/// Reads the requested logs. The stream ends when all of them have ended.
pub(super) fn read(runtime: &Runtime, request: LogRequest) -> mpsc::Receiver<LogEvent> {
    if let [task] = request.tasks[..] {
        return read_task(runtime.clone(), task, &request);
    }

    // Forward new lines without delay, because the requester merges them with the lines of other nodes anyway.
    let order = if request.follow { MergeOrder::Following(Duration::ZERO) } else { MergeOrder::Strict };
    let mut merger = LogMerger::new(order);
    for (number, task) in (0..).zip(&request.tasks) {
        merger.add(number, read_task(runtime.clone(), *task, &request), true);
    }

    let (sender, receiver) = mpsc::channel(WAITING_MAX);
    tokio::spawn(async move {
        while let Some(merged) = next(&mut merger, &sender).await {
            let event = match merged {
                Merged::Lines(lines) => LogEvent::Lines(lines),
                Merged::Missing(task, error) => LogEvent::Missing(task, error),
                Merged::CompleteUntil(time) => LogEvent::CompleteUntil(time),
                Merged::Failed(number, error) => {
                    let task = usize::try_from(number).ok().and_then(|number| request.tasks.get(number));
                    let Some(task) = task else { continue };
                    LogEvent::Missing(*task, error)
                }
            };
            if sender.send(event).await.is_err() {
                return;
            }
        }
    });
    receiver
}

/// Returns the next merged item, or `None` if the logs have ended or the receiver was dropped.
async fn next(merger: &mut LogMerger, sender: &mpsc::Sender<LogEvent>) -> Option<Merged> {
    tokio::select! {
        merged = merger.next() => merged,
        () = sender.closed() => None,
    }
}

fn read_task(runtime: Runtime, task: TaskId, request: &LogRequest) -> mpsc::Receiver<LogEvent> {
    let (sender, receiver) = mpsc::channel(WAITING_MAX);
    let query = LogQuery {
        tail: request.tail.map(|lines| usize::try_from(lines).unwrap_or(usize::MAX)),
        since: request.since.clone(),
        until: request.until.clone(),
        stdout: request.stdout,
        stderr: request.stderr,
        follow: request.follow,
    };
    let time_left = request.until.as_deref().and_then(parse_rfc3339).map(|until| until.saturating_sub(now_ms()));
    let time_left = time_left.filter(|_| request.follow).map(Duration::from_millis);

    tokio::spawn(async move {
        let event = match runtime.logs(&task.to_string(), query).await {
            Ok(stream) => tokio::select! {
                failed = follow(task, stream, &sender) => failed,
                () = async { tokio::time::sleep(time_left.unwrap_or_default()).await }, if time_left.is_some() => None,
                () = sender.closed() => None,
            },
            Err(error) => Some(LogEvent::Missing(task, task_error(task, &error))),
        };
        if let Some(event) = event {
            // The receiver may have been dropped.
            let _ = sender.send(event).await;
        }
    });
    receiver
}

/// Forwards lines until the log ends. Returns an event that describes the error if reading fails.
async fn follow(task: TaskId, mut stream: LogStream, sender: &mpsc::Sender<LogEvent>) -> Option<LogEvent> {
    loop {
        let since = rfc3339(SystemTime::now());
        let mut next = std::pin::pin!(stream.next());
        let batch = tokio::select! {
            batch = &mut next => batch,
            () = tokio::time::sleep(QUIET_AFTER) => {
                if sender.send(LogEvent::CompleteUntil(since)).await.is_err() {
                    return None;
                }
                next.await
            }
        };

        match batch? {
            Ok(lines) => {
                let lines = lines.into_iter().map(|line| TaskLine { task, line }).collect();
                if sender.send(LogEvent::Lines(lines)).await.is_err() {
                    return None;
                }
            }
            Err(error) => {
                let text = format!("cannot read the log of task {task}: {error}");
                return Some(LogEvent::Missing(task, TaskError::Refused(text)));
            }
        }
    }
}
