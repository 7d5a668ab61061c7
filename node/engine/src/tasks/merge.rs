//! Merges log lines from several sources by time.
//!
//! A line is released once no source can still send an older line: each source has ended, has sent a later line, or
//! has reported that it is complete up to a later time. This gives an exact order for existing logs.
//!
//! When following, new lines arrive from many nodes as they are written. Each line then waits [`REORDER_WINDOW`] for
//! older lines. A line that arrives later than that is released out of order, but no line is ever dropped.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::Instant;

use super::{LogEvent, TaskError, TaskLine};
use shoal_cluster::TaskId;

/// How long a followed line waits for older lines from other sources. This covers the 160 ms until a line written by a
/// shim is read, plus the network delay.
pub const REORDER_WINDOW: Duration = Duration::from_millis(300);
/// How long a line waits for a source that sends nothing at all.
const SILENCE_MAX: Duration = Duration::from_secs(6);
/// A source is not read while this many of its bytes are buffered.
const WAITING_BYTES_MAX: usize = 1 << 20;
/// A batch is complete when it reaches either of these limits.
const BATCH_LINES_MAX: usize = 500;
const BATCH_BYTES_MAX: usize = 64 << 10;
/// The estimated memory use of a line, excluding its text.
const LINE_OVERHEAD_BYTES: usize = 64;

/// Selects how long a line waits for older lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MergeOrder {
    /// Lines are always in order, however long a source takes.
    Strict,
    /// The sources do not end. Each new line waits this long for older lines.
    Following(Duration),
}

#[derive(Debug, Default)]
struct Source {
    waiting_bytes: usize,
    /// The source will not send lines older than this time.
    complete_until: String,
    /// The source has sent its existing lines and is now following.
    is_caught_up: bool,
    /// The source is a single log, so its lines stay in order even while following.
    sorted: bool,
}

/// The buffered lines. This type has no side effects: the current time is passed in.
#[derive(Debug)]
struct MergeBuffer {
    order: MergeOrder,
    /// Keyed by timestamp, source and sequence number. The value includes the arrival time.
    lines: BTreeMap<(String, u64, u64), (Instant, TaskLine)>,
    open: BTreeMap<u64, Source>,
    number: u64,
}

fn size_bytes(line: &TaskLine) -> usize {
    line.line.log.len() + LINE_OVERHEAD_BYTES
}

impl MergeBuffer {
    fn new(order: MergeOrder) -> Self {
        Self { order, lines: BTreeMap::new(), open: BTreeMap::new(), number: 0 }
    }

    fn wants(&self, source: u64) -> bool {
        self.open.get(&source).is_some_and(|source| source.waiting_bytes < WAITING_BYTES_MAX)
    }

    fn push(&mut self, id: u64, lines: Vec<TaskLine>, now: Instant) {
        let Some(source) = self.open.get_mut(&id) else { return };
        for line in lines {
            source.waiting_bytes += size_bytes(&line);
            if source.sorted || !source.is_caught_up {
                source.complete_until = source.complete_until.as_str().max(&line.line.time).to_owned();
            }
            self.lines.insert((line.line.time.clone(), id, self.number), (now, line));
            self.number += 1;
        }
    }

    fn mark_caught_up(&mut self, id: u64, since: String) {
        if let Some(source) = self.open.get_mut(&id) {
            source.is_caught_up = true;
            source.complete_until = since.max(std::mem::take(&mut source.complete_until));
        }
    }

    /// Returns when the oldest line can be released, or `None` if that depends on further input.
    fn due(&self, now: Instant) -> Option<Instant> {
        let ((time, ..), (arrived, _)) = self.lines.first_key_value()?;
        if self.open.values().all(|source| source.complete_until >= *time) {
            return Some(now);
        }

        match self.order {
            MergeOrder::Strict => None,
            MergeOrder::Following(window) if self.open.values().all(|source| source.is_caught_up) => {
                Some(*arrived + window)
            }
            MergeOrder::Following(_) => Some(*arrived + SILENCE_MAX),
        }
    }

    fn pop(&mut self, now: Instant) -> Option<TaskLine> {
        if self.due(now)? > now {
            return None;
        }

        let ((_, id, _), (_, line)) = self.lines.pop_first()?;
        if let Some(source) = self.open.get_mut(&id) {
            source.waiting_bytes = source.waiting_bytes.saturating_sub(size_bytes(&line));
        }
        Some(line)
    }
}

/// An item of the merged stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Merged {
    /// A batch of at least one line.
    Lines(Vec<TaskLine>),
    /// The log of this task is unavailable.
    Missing(TaskId, TaskError),
    /// The source with this number failed. The other sources continue.
    Failed(u64, TaskError),
    /// All lines before this time have been released. Only used when following, and sent once per time.
    CompleteUntil(String),
}

/// Reads several log streams and merges them.
#[derive(Debug)]
pub struct LogMerger {
    merge: MergeBuffer,
    inputs: BTreeMap<u64, mpsc::Receiver<LogEvent>>,
    notices: VecDeque<Merged>,
    reported_until: String,
}

impl LogMerger {
    /// Creates a merger without sources.
    pub fn new(order: MergeOrder) -> Self {
        Self {
            merge: MergeBuffer::new(order),
            inputs: BTreeMap::new(),
            notices: VecDeque::new(),
            reported_until: String::new(),
        }
    }

    /// Adds a source. `number` must be unique. Set `sorted` if the source is a single log.
    pub fn add(&mut self, number: u64, input: mpsc::Receiver<LogEvent>, sorted: bool) {
        self.inputs.insert(number, input);
        self.merge.open.insert(number, Source { sorted, ..Source::default() });
    }

    /// Returns `true` if all sources have ended and all of their lines have been released.
    pub fn is_over(&self) -> bool {
        self.inputs.is_empty() && self.notices.is_empty() && self.merge.lines.is_empty()
    }

    /// Returns the next item, or `None` once all sources have ended. This method is cancel-safe.
    pub async fn next(&mut self) -> Option<Merged> {
        loop {
            if let Some(notice) = self.notices.pop_front() {
                return Some(notice);
            }

            let now = Instant::now();
            let lines = self.batch(now);
            if !lines.is_empty() {
                return Some(Merged::Lines(lines));
            }

            if self.inputs.is_empty() {
                return None;
            }
            if let Some(until) = self.complete_until() {
                return Some(Merged::CompleteUntil(until));
            }

            let due = self.merge.due(now);
            tokio::select! {
            (number, event) = poll_fn(|context| self.poll(context)) => self.handle_event(number, event),
                            () = async { tokio::time::sleep_until(due.unwrap_or(now)).await }, if due.is_some() => {}
                        }
        }
    }

    fn batch(&mut self, now: Instant) -> Vec<TaskLine> {
        let mut lines = Vec::new();
        let mut bytes = 0;
        while lines.len() < BATCH_LINES_MAX
            && bytes < BATCH_BYTES_MAX
            && let Some(line) = self.merge.pop(now)
        {
            bytes += size_bytes(&line);
            lines.push(line);
        }
        lines
    }

    /// Returns the time up to which all sources are complete, if it has advanced since the last call.
    fn complete_until(&mut self) -> Option<String> {
        let all_caught_up = self.merge.open.values().all(|source| source.is_caught_up);
        if self.merge.order == MergeOrder::Strict || !self.merge.lines.is_empty() || !all_caught_up {
            return None;
        }

        let until = self.merge.open.values().map(|source| &source.complete_until).min()?;
        if *until <= self.reported_until {
            return None;
        }

        self.reported_until.clone_from(until);
        Some(until.clone())
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<(u64, Option<LogEvent>)> {
        for (number, input) in &mut self.inputs {
            if self.merge.wants(*number)
                && let Poll::Ready(event) = input.poll_recv(context)
            {
                return Poll::Ready((*number, event));
            }
        }
        Poll::Pending
    }

    fn handle_event(&mut self, number: u64, event: Option<LogEvent>) {
        match event {
            Some(LogEvent::Lines(lines)) => self.merge.push(number, lines, Instant::now()),
            Some(LogEvent::CompleteUntil(since)) => self.merge.mark_caught_up(number, since),
            Some(LogEvent::Missing(task, error)) => self.notices.push_back(Merged::Missing(task, error)),
            Some(LogEvent::Failed(error)) => {
                self.notices.push_back(Merged::Failed(number, error));
                self.end(number);
            }
            None => self.end(number),
        }
    }

    fn end(&mut self, number: u64) {
        self.inputs.remove(&number);
        self.merge.open.remove(&number);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use shoal_containers::log::LogLine;

    use super::*;

    fn line(source: u8, time: u64) -> TaskLine {
        let line = LogLine { log: format!("{source}\n"), stream: "stdout".to_owned(), time: format!("{time:020}") };
        TaskLine { task: TaskId([source; 16]), line }
    }

    /// Returns a source that sends its lines in batches of `piece`. If `quiet` is set, the source then stays open.
    fn source(number: u8, times: Vec<u64>, piece: usize, quiet: Option<u64>) -> mpsc::Receiver<LogEvent> {
        let (sender, receiver) = mpsc::channel(1);
        tokio::spawn(async move {
            for piece in times.chunks(piece.max(1)) {
                let lines = piece.iter().map(|time| line(number, *time)).collect();
                let _ = sender.send(LogEvent::Lines(lines)).await;
                tokio::task::yield_now().await;
            }
            if let Some(time) = quiet {
                let _ = sender.send(LogEvent::CompleteUntil(format!("{time:020}"))).await;
                std::future::pending::<()>().await;
            }
        });
        receiver
    }

    fn run<T>(work: impl Future<Output = T>) -> T {
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(work)
    }

    async fn lines_of(merger: &mut LogMerger, count: usize) -> Vec<TaskLine> {
        let mut lines = Vec::new();
        while lines.len() < count {
            match merger.next().await {
                Some(Merged::Lines(more)) => lines.extend(more),
                Some(_) => {}
                None => break,
            }
        }
        lines
    }

    proptest! {
        /// The result must not depend on how the sources split their lines into batches.
        #[test]
        fn strict_merge_is_sorted_and_complete(
            sources in proptest::collection::vec(proptest::collection::vec(0..50u64, 0..40), 0..6),
            piece in 1..9usize,
        ) {
            let merged = run(async {
                let mut merger = LogMerger::new(MergeOrder::Strict);
                for (number, times) in sources.iter().enumerate() {
                    let mut times = times.clone();
                    times.sort_unstable();
                    merger.add(number as u64, source(number as u8, times, piece, None), true);
                }
                lines_of(&mut merger, usize::MAX).await
            });

            prop_assert!(merged.is_sorted_by(|one, two| one.line.time <= two.line.time));
            let mut expected: Vec<(u8, String)> = sources.iter().enumerate()
                .flat_map(|(number, times)| times.iter().map(move |time| (number as u8, format!("{time:020}"))))
                .collect();
            let mut found: Vec<(u8, String)> =
                merged.into_iter().map(|line| (line.task.0[0], line.line.time)).collect();
            expected.sort();
            found.sort();
            prop_assert_eq!(found, expected);
        }

        /// Existing lines arrive in order although no source ends. Later lines may arrive in any order.
        #[test]
        fn following_delivers_every_line(
            sources in proptest::collection::vec(proptest::collection::vec(0..50u64, 0..40), 1..6),
            late in proptest::collection::vec(0..50u64, 0..9),
            piece in 1..9usize,
        ) {
            let count: usize = sources.iter().map(Vec::len).sum();
            let (existing, later) = run(async {
                let mut merger = LogMerger::new(MergeOrder::Following(Duration::from_millis(1)));
                for (number, times) in sources.iter().enumerate() {
                    let mut times = times.clone();
                    times.sort_unstable();
                    merger.add(number as u64, source(number as u8, times, piece, Some(50)), false);
                }
                let existing = lines_of(&mut merger, count).await;
                merger.add(99, source(99, late.clone(), piece, Some(60)), false);
                (existing, lines_of(&mut merger, late.len()).await)
            });

            prop_assert_eq!(existing.len(), count);
            prop_assert!(existing.is_sorted_by(|one, two| one.line.time <= two.line.time));
            prop_assert_eq!(later.len(), late.len());
        }
    }

    #[test]
    fn older_line_overtakes_within_window() {
        run(async {
            let window = Duration::from_secs(1);
            let mut merger = LogMerger::new(MergeOrder::Following(window));
            let (one, first) = mpsc::channel(4);
            let (two, second) = mpsc::channel(4);
            merger.add(1, first, true);
            merger.add(2, second, true);
            for sender in [&one, &two] {
                sender.send(LogEvent::CompleteUntil("0".to_owned())).await.unwrap();
            }
            assert_eq!(merger.next().await, Some(Merged::CompleteUntil("0".to_owned())));

            one.send(LogEvent::Lines(vec![line(1, 9)])).await.unwrap();
            let started = Instant::now();
            tokio::spawn(async move {
                tokio::time::sleep(window / 10).await;
                two.send(LogEvent::Lines(vec![line(2, 5)])).await.unwrap();
                std::future::pending::<()>().await;
            });

            let times: Vec<u8> = lines_of(&mut merger, 2).await.iter().map(|line| line.task.0[0]).collect();
            assert_eq!(times, [2, 1]);
            assert!(started.elapsed() >= window, "{:?}", started.elapsed());
        });
    }

    #[test]
    fn failed_source_does_not_block_others() {
        run(async {
            let mut merger = LogMerger::new(MergeOrder::Strict);
            let (failing, input) = mpsc::channel(1);
            merger.add(7, input, true);
            merger.add(8, source(8, vec![1, 2, 3], 1, None), true);
            failing.send(LogEvent::Failed(TaskError::Busy)).await.unwrap();

            let mut events = Vec::new();
            while let Some(next) = merger.next().await {
                events.push(next);
            }

            assert!(events.contains(&Merged::Failed(7, TaskError::Busy)), "{events:?}");
            let lines = events.iter().map(|event| if let Merged::Lines(lines) = event { lines.len() } else { 0 });
            assert_eq!(lines.sum::<usize>(), 3);
        });
    }
}
