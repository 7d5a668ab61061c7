//! Reads the logs of this node's tasks concurrently and merges them by time.

mod archived;

use std::io;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use shoal_api::timestamp::{now_ms, parse_rfc3339};
use shoal_cluster::TaskId;
use shoal_containers::log::{LogLine, LogQuery, rfc3339};
use shoal_containers::{LogStream, Runtime, RuntimeError};
use shoal_sys::readers;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::SendError;
use tokio::time::timeout;

use super::super::merge::{LogMerger, MergeOrder, Merged, REORDER_WINDOW};
use super::super::{LogEvent, LogRequest, TaskError, TaskLine, WAITING_MAX};
use super::task_error;
use crate::log_archive::LogArchive;

/// A followed log is reported as complete so far once it has had no new line for this long.
const QUIET_AFTER: Duration = Duration::from_millis(50);
/// A batch is sent when it has this much text, so that it fits into a frame.
const BATCH_BYTES_MAX: usize = 64 << 10;

/// The error means that the receiver has been dropped.
type Sent = Result<(), SendError<LogEvent>>;

/// The last lines of one task's log, or all of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Part {
    task: TaskId,
    tail: Option<usize>,
}

/// Logs that do not overlap in time, and are therefore read one after another.
type Sequence = Vec<Part>;

/// The state that all logs of one request share.
#[derive(Clone)]
struct Reader {
    runtime: Runtime,
    archive: Arc<LogArchive>,
    query: LogQuery,
}

/// Reads the requested logs. The stream ends when all of them have ended.
pub(super) fn read(runtime: &Runtime, archive: &Arc<LogArchive>, request: LogRequest) -> mpsc::Receiver<LogEvent> {
    let (sender, receiver) = mpsc::channel(WAITING_MAX);
    let runtime = runtime.clone();
    let archive = Arc::clone(archive);

    readers::spawn(async move {
        let sending = async {
            match query_of(&request).await {
                Ok(query) => {
                    let reader = Reader { runtime, archive, query };
                    reader.send_all(request.tasks, request.search.is_archive, &sender).await
                }
                Err(error) => sender.send(LogEvent::Failed(error)).await,
            }
        };
        tokio::select! {
            _ = sending => {}
            () = sender.closed() => {}
        }
    });
    receiver
}

async fn query_of(request: &LogRequest) -> Result<LogQuery, TaskError> {
    let mut query = LogQuery {
        tail: request.tail.map(|lines| usize::try_from(lines).unwrap_or(usize::MAX)),
        since: request.since.clone(),
        until: request.until.clone(),
        stdout: request.stdout,
        stderr: request.stderr,
        follow: request.follow,
        filter: request.search.filter().await?,
        limits: readers::LOGS.limits_for_request(),
    };
    query.follow &= time_left(&query) != Some(Duration::ZERO);
    Ok(query)
}

/// Returns the time until the end of the requested range.
fn time_left(query: &LogQuery) -> Option<Duration> {
    let until_ms = parse_rfc3339(query.until.as_deref()?)?;
    Some(Duration::from_millis(until_ms.saturating_sub(now_ms())))
}

impl Reader {
    async fn send_all(&self, tasks: Vec<TaskId>, is_archive: bool, sender: &mpsc::Sender<LogEvent>) -> Sent {
        let sequences: Vec<Sequence> = if is_archive {
            archived::sequences(&self.archive, &tasks, &self.query).await
        } else {
            tasks.into_iter().map(|task| vec![Part { task, tail: self.query.tail }]).collect()
        };
        if let [only] = &sequences[..] {
            return self.send_sequence(only, sender).await;
        }

        // Forward new lines without delay, because the requester merges them with the lines of other nodes anyway.
        let order = if self.query.follow { MergeOrder::Following(Duration::ZERO) } else { MergeOrder::Strict };
        let mut merger = LogMerger::new(order);
        for (number, sequence) in (0..).zip(sequences) {
            merger.add(number, self.clone().spawn_sequence(sequence), true);
        }

        while let Some(merged) = merger.next().await {
            let event = match merged {
                Merged::Lines(lines) => LogEvent::Lines(lines),
                Merged::Missing(task, error) => LogEvent::Missing(task, error),
                Merged::CompleteUntil(time) => LogEvent::CompleteUntil(time),
                Merged::Failed(_, error) => return sender.send(LogEvent::Failed(error)).await,
            };
            sender.send(event).await?;
        }
        Ok(())
    }

    fn spawn_sequence(self, sequence: Sequence) -> mpsc::Receiver<LogEvent> {
        let (sender, receiver) = mpsc::channel(WAITING_MAX);
        readers::spawn(async move {
            tokio::select! {
                _ = self.send_sequence(&sequence, &sender) => {}
                () = sender.closed() => {}
            }
        });
        receiver
    }

    async fn send_sequence(&self, sequence: &[Part], sender: &mpsc::Sender<LogEvent>) -> Sent {
        for part in sequence {
            match self.open(*part).await {
                Ok(stream) => self.send_log(part.task, stream, sender).await?,
                Err(error) => sender.send(LogEvent::Missing(part.task, task_error(part.task, &error))).await?,
            }
        }
        Ok(())
    }

    async fn open(&self, part: Part) -> Result<LogStream, RuntimeError> {
        let query = LogQuery { tail: part.tail, ..self.query.clone() };
        let directory = self.archive.directory_of(&part.task);
        if self.archive.find(&part.task).is_some() {
            return LogStream::stored(&directory, query).await;
        }

        let mut stream = self.runtime.logs(&part.task.to_string(), query).await?;
        stream.continue_in(&directory);
        Ok(stream)
    }

    /// Forwards lines until the log or the requested range ends.
    async fn send_log(&self, task: TaskId, mut stream: LogStream, sender: &mpsc::Sender<LogEvent>) -> Sent {
        loop {
            let since = rfc3339(SystemTime::now());
            // A log is complete only once it has been read to its end, however long a search or its queue takes.
            let batch = match stream.available().await {
                Ok(lines) if lines.is_empty() && !self.query.follow => None,
                Ok(lines) if lines.is_empty() => self.wait_for_lines(&mut stream, since, sender).await?,
                read => Some(read),
            };

            match batch {
                Some(Ok(lines)) => send_lines(task, lines, sender).await?,
                Some(Err(error)) => {
                    let text = format!("cannot read the log of task {task}: {error}");
                    return sender.send(LogEvent::Missing(task, TaskError::Refused(text))).await;
                }
                None => return Ok(()),
            }
        }
    }

    /// Returns the next batch of a followed log that had no more lines at the time `since`.
    async fn wait_for_lines(
        &self,
        stream: &mut LogStream,
        since: String,
        sender: &mpsc::Sender<LogEvent>,
    ) -> Result<Option<io::Result<Vec<LogLine>>>, SendError<LogEvent>> {
        let mut next = std::pin::pin!(stream.next());
        if let Ok(batch) = timeout(QUIET_AFTER, &mut next).await {
            return Ok(batch);
        }

        sender.send(LogEvent::CompleteUntil(since)).await?;
        Ok(match time_left(&self.query) {
            Some(left) => timeout(left + REORDER_WINDOW, next).await.unwrap_or_default(),
            None => next.await,
        })
    }
}

async fn send_lines(task: TaskId, lines: Vec<LogLine>, sender: &mpsc::Sender<LogEvent>) -> Sent {
    let mut batch = Vec::new();
    let mut bytes = 0;
    for line in lines {
        if bytes >= BATCH_BYTES_MAX {
            sender.send(LogEvent::Lines(std::mem::take(&mut batch))).await?;
            bytes = 0;
        }
        bytes += line.log.len();
        batch.push(TaskLine { task, line });
    }
    sender.send(LogEvent::Lines(batch)).await
}
