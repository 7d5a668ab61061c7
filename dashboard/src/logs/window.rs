//! Decides which lines a page shows, so that its link to the earlier lines loses none and repeats none.
//!
//! Lines are ordered by time, by task, and then as the task wrote them. A page has all lines from its first line on.

use std::collections::VecDeque;
use std::fmt;

use futures::{Stream, StreamExt};

use super::decoder::Line;

/// The maximum number of lines in one batch. If tasks write more, the page continues with the newest lines.
pub(super) const BATCH_LINES_MAX: usize = 500;
const BATCH_BYTES_MAX: usize = 8 << 20;
const PAGE_LINES_MAX: usize = 3_000;

/// The end of a page. A time alone is not exact, because all lines that a task writes at once have the same time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Position {
    pub(super) time: String,
    /// The number of lines with this time that follow the position.
    pub(super) later: usize,
}

impl Position {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (time, later) = text.split_once('_')?;
        Some(Self { time: time.to_owned(), later: later.parse::<u32>().ok()? as usize })
    }

    /// Finds a line among the lines that start at its time, and returns the position `distance` lines after it.
    pub(super) async fn after(time: &str, id: &str, distance: usize, lines: impl Stream<Item = Line>) -> Self {
        let mut lines = std::pin::pin!(lines);
        let mut position = Self { time: time.to_owned(), later: 0 };
        let mut left = None;
        while let Some(line) = lines.next().await {
            match left {
                _ if line.is_note => {}
                None | Some(0) if line.time != position.time => break,
                None => left = (line.id() == id).then_some(distance),
                Some(0) => position.later += 1,
                Some(count) => {
                    left = Some(count - 1);
                    position.time = line.time;
                }
            }
        }
        position
    }
}

impl fmt::Display for Position {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}_{}", self.time, self.later)
    }
}

/// The newest lines that have arrived, in any order of the tasks.
pub(super) struct Window {
    /// The number of lines that the page starts with.
    size: usize,
    /// Lines before this time may belong to the tail of a task's log, and later lines were followed.
    live_from: String,
    end: Option<Position>,
    /// The last lines with the time of `end`, which belong to the following page.
    beyond: VecDeque<Line>,
    /// The order of each line on the page, including the lines of the next batch.
    kept: VecDeque<String>,
    batch: VecDeque<Line>,
    batch_bytes: usize,
    /// The order of the last line that has made room.
    dropped: Option<String>,
}

impl Window {
    pub(super) fn new(size: usize, live_from: String, end: Option<Position>) -> Self {
        assert!(size > 0, "a page without lines has no position");
        Self {
            size,
            live_from,
            end,
            beyond: VecDeque::new(),
            kept: VecDeque::new(),
            batch: VecDeque::new(),
            batch_bytes: 0,
            dropped: None,
        }
    }

    /// Returns how many lines of each task must be read. Any task may fill the page, and one more line shows whether
    /// there is an earlier page.
    pub(super) fn tail(&self) -> u64 {
        (self.size + 1 + self.end.as_ref().map_or(0, |end| end.later)) as u64
    }

    pub(super) fn add(&mut self, mut line: Line) {
        if let Some(end) = &self.end
            && end.time == line.time
        {
            insert(&mut self.beyond, line);
            if self.beyond.len() <= end.later {
                return;
            }
            line = self.beyond.pop_front().expect("a line was just added");
        }

        let order = line.order();
        if self.dropped.as_ref().is_some_and(|dropped| order < *dropped) {
            return;
        }
        self.kept.insert(self.kept.partition_point(|earlier| *earlier <= order), order);
        self.batch_bytes += line.text.len();
        insert(&mut self.batch, line);

        while self.is_too_long() {
            // The page has the lines that were sent earlier, so the batch loses a line only if it has the first one.
            self.dropped = self.kept.pop_front();
            let first = self.dropped.as_ref();
            let in_page = self.kept.partition_point(|order| Some(order) == first);
            if self.batch.get(in_page).is_some_and(|line| Some(&line.order()) == first) {
                self.batch_bytes -= self.batch.pop_front().map_or(0, |line| line.text.len());
            }
        }
    }

    fn is_too_long(&self) -> bool {
        // Beyond the page's size, the lines of one task may reach further back than the tail of another task.
        let has_long_backlog = self.kept.get(self.size).is_some_and(|order| *order < self.live_from);
        let has_large_batch = self.batch.len() > BATCH_LINES_MAX || self.batch_bytes > BATCH_BYTES_MAX;
        has_long_backlog || has_large_batch || self.kept.len() > PAGE_LINES_MAX
    }

    /// Returns the lines that the page does not have yet.
    pub(super) fn take_batch(&mut self) -> VecDeque<Line> {
        self.batch_bytes = 0;
        std::mem::take(&mut self.batch)
    }

    /// Returns the end of the previous page and the number of lines that follow it, unless the page has all lines.
    pub(super) fn earlier(&self) -> Option<(Position, usize)> {
        self.dropped.as_ref()?;
        let (time, _) = self.kept.front()?.split_once(' ')?;
        let mut later = self.kept.partition_point(|order| order.starts_with(time));
        if self.end.as_ref().is_some_and(|end| end.time == time) {
            later += self.beyond.len();
        }
        Some((Position { time: time.to_owned(), later }, self.kept.len()))
    }
}

fn insert(lines: &mut VecDeque<Line>, line: Line) {
    lines.insert(lines.partition_point(|earlier| (&earlier.time, &earlier.task) <= (&line.time, &line.task)), line);
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt, stream};
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    /// Returns the logs of some tasks. Each is a list of bursts, with the pause before it and its number of lines.
    fn logs() -> impl Strategy<Value = Vec<Vec<Line>>> {
        let bursts = prop::collection::vec((0..2_u32, prop_oneof![9 => 1..9_usize, 1 => 490..700_usize]), 0..6);
        prop::collection::vec(bursts, 1..4).prop_map(|tasks| tasks.into_iter().enumerate().map(log_of).collect())
    }

    fn log_of((task, bursts): (usize, Vec<(u32, usize)>)) -> Vec<Line> {
        let mut lines = Vec::new();
        let mut time = 0;
        for (pause, count) in bursts {
            time += pause;
            for _ in 0..count {
                let text = lines.len().to_string();
                lines.push(Line { time: time.to_string(), task: task.to_string(), text, ..Line::default() });
            }
        }
        lines
    }

    fn merged(logs: &[Vec<Line>]) -> Vec<Line> {
        let mut all = logs.concat();
        all.sort_by_key(Line::order);
        all
    }

    /// Plays the nodes and the browser. `turns` says which task sends how many lines before each batch.
    fn load(logs: &[Vec<Line>], mut window: Window, turns: &[(usize, usize)]) -> (Vec<Line>, Option<Position>) {
        let mut streams = Vec::new();
        for log in logs {
            let end = log.partition_point(|line| window.end.as_ref().is_none_or(|end| line.time <= end.time));
            let opened = log[..end].partition_point(|line| line.time < window.live_from);
            streams.push(log[opened.saturating_sub(window.tail() as usize)..end].iter());
        }

        let mut page = Vec::new();
        for (task, count) in turns.iter().copied().chain((0..logs.len()).map(|task| (task, usize::MAX))) {
            for line in streams[task % logs.len()].by_ref().take(count) {
                window.add(line.clone());
            }
            page.extend(window.take_batch());
            page.sort_by_key(Line::order);
            if let Some((_, kept)) = window.earlier() {
                page.drain(..page.len() - kept);
            }
        }
        (page, window.earlier().map(|(position, _)| Position::parse(&position.to_string()).unwrap()))
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn pages_have_every_line_once(
            logs in logs(),
            size in prop_oneof![50..60_usize, Just(BATCH_LINES_MAX)],
            opened in 0..7_u32,
            turns in prop::collection::vec((0..3_usize, 1..600_usize), 0..8),
        ) {
            let (mut seen, mut earlier) = load(&logs, Window::new(size, opened.to_string(), None), &turns);
            while earlier.is_some() {
                let page;
                (page, earlier) = load(&logs, Window::new(size, "9".to_owned(), earlier), &turns);
                prop_assert!((1..=size).contains(&page.len()));
                seen.splice(..0, page);
            }
            prop_assert!(seen == merged(&logs));
        }

        #[test]
        fn page_of_a_line_has_that_line(logs in logs(), chosen: prop::sample::Index) {
            let all = merged(&logs);
            prop_assume!(!all.is_empty());
            let line = chosen.get(&all);

            let later = stream::iter(all.iter().filter(|other| other.time >= line.time).cloned());
            let end = Position::after(&line.time, &line.id(), 5, later).now_or_never();
            let (page, _) = load(&logs, Window::new(10, "9".to_owned(), end), &[]);
            prop_assert!(page.contains(line));
        }
    }
}
