//! Reads a container's log while its shim writes and rotates the files.
//!
//! Lines are returned in batches, in the order in which they were written. An empty batch means that no more lines
//! are available yet. A reader that falls behind skips the lines that rotation has deleted and continues with the
//! oldest remaining line.
//!
//! A search can take minutes. The reader therefore works in short steps, between which its caller can pause or stop.

use std::collections::VecDeque;
use std::io::{self, Seek, SeekFrom};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use tokio::sync::Semaphore;

use super::file::{CHUNK_BYTES, OpenFile, StoredFile};
use super::{JSON_BYTES_MAX, LineFilter, LogLine, numbered, rfc3339};

/// A search for the last matches first reads this many lines, and then repeatedly [`WINDOW_GROWTH`] times as many.
const WINDOW_LINES_MIN: usize = 1_024;
const WINDOW_GROWTH: usize = 8;

/// The time after which [`LogReader::read_briefly`] starts no further step.
const TURN: Duration = Duration::from_millis(20);

/// The highest allowed value of `LogLimits::files_max`.
pub const FILES_MAX: u32 = 100;

/// Selects the log lines to read.
#[derive(Clone, Debug)]
pub struct LogQuery {
    /// Start this many lines before `until` or the end, counting both streams. With a filter, only matches count.
    pub tail: Option<usize>,
    /// Return only lines from this time or later. The time is formatted by [`super::rfc3339`].
    pub since: Option<String>,
    /// Return only lines from before this time.
    pub until: Option<String>,
    /// Whether to read standard output.
    pub stdout: bool,
    /// Whether to read standard error.
    pub stderr: bool,
    /// Whether to wait for new lines until the container exits.
    pub follow: bool,
    pub filter: Option<LineFilter>,
    /// A [`LogStream`](crate::LogStream) holds a permit of each of these semaphores while it uses a thread.
    pub limits: Vec<Arc<Semaphore>>,
}

impl Default for LogQuery {
    fn default() -> Self {
        Self {
            tail: None,
            since: None,
            until: None,
            stdout: true,
            stderr: true,
            follow: false,
            filter: None,
            limits: Vec::new(),
        }
    }
}

/// The result of a short period of reading.
#[derive(Debug, PartialEq, Eq)]
pub enum Progress {
    /// The next batch. It is empty if no more lines are available yet.
    Lines(Vec<LogLine>),
    /// The reader has found nothing so far, and has more to read.
    Unfinished,
}

/// A read position in a container's log.
#[derive(Debug)]
pub struct LogReader {
    path: PathBuf,
    query: LogQuery,
    file: Option<OpenFile>,
    /// The start of a line whose end has not been read yet.
    partial: Vec<u8>,
    /// The lines that have been read but not filtered yet.
    unfiltered: VecDeque<LogLine>,
    /// Whether a line at or after `until` has been read.
    is_past_end: bool,
    /// The path to which the log is linked before its container is removed.
    later_path: Option<PathBuf>,
    seek: Option<Seeking>,
    /// Whether the last seek has found all lines of its tail, so that a longer tail could include more.
    is_tail_full: bool,
    window: Option<Window>,
}

/// A move backwards through the files that has not reached the first selected line yet.
#[derive(Debug)]
struct Seeking {
    /// The number of lines that the tail still lacks.
    left: Option<usize>,
    end: Option<String>,
}

/// A range at the end of the log whose matches are being counted. It grows until it contains the last `tail` matches.
#[derive(Debug)]
struct Window {
    tail: usize,
    context: usize,
    lines: usize,
    found: usize,
    end: String,
    /// The query's own `until`, which `end` replaces during the count.
    until: Option<String>,
}

impl LogReader {
    /// Opens a log, and reads at most its newest file. A missing log is treated as empty.
    pub fn open(path: PathBuf, query: LogQuery) -> io::Result<Self> {
        let mut reader = Self {
            path,
            query,
            file: None,
            partial: Vec::new(),
            unfiltered: VecDeque::new(),
            is_past_end: false,
            later_path: None,
            seek: None,
            is_tail_full: false,
            window: None,
        };

        let until = reader.query.until.clone();
        match (reader.query.tail, &reader.query.filter) {
            (Some(tail @ 1..), Some(filter)) => {
                // The window must not move if the container writes more lines.
                let now = rfc3339(SystemTime::now());
                let end = until.clone().filter(|until| *until < now).unwrap_or(now);
                let context = filter.context;
                reader.query.until = Some(end.clone());
                reader.start_seek(Some(WINDOW_LINES_MIN), Some(end.clone()))?;
                reader.window = Some(Window { tail, context, lines: WINDOW_LINES_MIN, found: 0, end, until });
            }
            (tail, _) => reader.start_seek(tail, until)?,
        }
        Ok(reader)
    }

    pub(crate) fn continue_at(&mut self, path: PathBuf) {
        self.later_path = Some(path);
    }

    /// Returns the next batch of up to a few hundred lines. The batch is empty if no more lines are available yet.
    pub fn read(&mut self) -> io::Result<Vec<LogLine>> {
        loop {
            if let Progress::Lines(lines) = self.read_briefly()? {
                return Ok(lines);
            }
        }
    }

    /// Like [`Self::read`], but returns soon even if it has found nothing.
    pub fn read_briefly(&mut self) -> io::Result<Progress> {
        let deadline = Instant::now() + TURN;
        let mut selected = Vec::new();
        loop {
            let has_more = self.step(&mut selected)?;
            let is_late = Instant::now() >= deadline;
            let is_chunk_done = self.unfiltered.is_empty();
            let is_batch_ready = !selected.is_empty() && (is_late || is_chunk_done);

            // An empty batch means that the log has no more lines, so a late reader without lines is `Unfinished`.
            if !has_more || is_batch_ready {
                return Ok(Progress::Lines(selected));
            }
            if is_late {
                return Ok(Progress::Unfinished);
            }
        }
    }

    /// Seeks in one file, reads one chunk or tests one line. Returns `false` if there is nothing to read yet.
    fn step(&mut self, selected: &mut Vec<LogLine>) -> io::Result<bool> {
        if let Some(seek) = self.seek.take() {
            let older = self.older_file()?;
            self.seek_in(older, seek)?;
        } else if let Some(filter) = &mut self.query.filter
            && let Some(line) = self.unfiltered.pop_front()
        {
            match &mut self.window {
                Some(window) => window.found += usize::from(filter.matches(&line)?),
                None => filter.apply(line, selected)?,
            }
        } else if let Some(lines) = self.read_chunk()? {
            match self.query.filter {
                Some(_) => self.unfiltered.extend(lines),
                None => selected.extend(lines),
            }
        } else if let Some(window) = self.window.take() {
            self.finish_window(window)?;
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    /// Starts to move to the last `tail` lines before `end`, or to `since` if that is later.
    fn start_seek(&mut self, tail: Option<usize>, end: Option<String>) -> io::Result<()> {
        self.partial.clear();
        self.is_past_end = false;
        self.is_tail_full = false;

        let newest = self.files().next().transpose()?;
        self.seek_in(newest, Seeking { left: tail, end })
    }

    /// Continues a seek in the next older file. Without such a file, the reader stays at the start of the log.
    fn seek_in(&mut self, stored: Option<StoredFile>, mut seek: Seeking) -> io::Result<()> {
        let Some(stored) = stored else { return Ok(()) };
        let file = self.file.insert(stored.into());
        let start = match &self.query.since {
            Some(since) if file.starts_before(since)? => Some(since),
            Some(_) | None => None,
        };

        if let Some(left) = &mut seek.left {
            *left -= file.seek_last_lines(*left, seek.end.as_deref())?;
        }
        if let Some(start) = start {
            file.skip_to(start)?;
        }

        self.is_tail_full = seek.left == Some(0);
        if start.is_none() && !self.is_tail_full {
            self.seek = Some(seek);
        }
        Ok(())
    }

    /// Returns the file that precedes the open file. Their numbers change if the shim rotates them between two steps.
    fn older_file(&self) -> io::Result<Option<StoredFile>> {
        let Some(own) = &self.file else { return Ok(None) };
        let mut files = self.files();
        for found in files.by_ref() {
            if own.is_same(&found?)? {
                break;
            }
        }
        files.next().transpose()
    }

    /// Moves to the start of a window that contains the last matches and their context, or counts a larger window.
    fn finish_window(&mut self, mut window: Window) -> io::Result<()> {
        if window.found < window.tail.saturating_add(window.context) && self.is_tail_full {
            window.lines = window.lines.saturating_mul(WINDOW_GROWTH);
            window.found = 0;
            self.start_seek(Some(window.lines), Some(window.end.clone()))?;
            self.window = Some(window);
            return Ok(());
        }

        self.query.until = window.until;
        if let Some(filter) = &mut self.query.filter {
            filter.surplus = window.found.saturating_sub(window.tail);
        }
        self.start_seek(Some(if window.found == 0 { window.context } else { window.lines }), Some(window.end))
    }

    /// Returns the wanted lines of the next chunk, which may be none. Returns `None` if there is nothing to read yet.
    fn read_chunk(&mut self) -> io::Result<Option<Vec<LogLine>>> {
        if self.is_past_end {
            return Ok(None);
        }
        let Some(file) = &mut self.file else {
            self.file = self.files().last().transpose()?.map(OpenFile::from);
            return Ok(self.file.is_some().then(Vec::new));
        };

        let mut chunk = vec![0; CHUNK_BYTES];
        let length = file.read(&mut chunk)?;
        if length > 0 { Ok(Some(self.take_lines(&chunk[..length]))) } else { Ok(self.advance()?.then(Vec::new)) }
    }

    fn take_lines(&mut self, chunk: &[u8]) -> Vec<LogLine> {
        let mut lines = Vec::new();
        for piece in chunk.split_inclusive(|byte| *byte == b'\n') {
            self.partial.extend_from_slice(piece);
            if piece.ends_with(b"\n") {
                match LogLine::decode(&self.partial) {
                    Some(line) if self.query.until.as_ref().is_some_and(|until| line.time >= *until) => {
                        self.is_past_end = true;
                    }
                    Some(line) if self.wanted(&line) => lines.push(line),
                    Some(_) | None => {}
                }
                self.partial.clear();
            } else if self.partial.len() > JSON_BYTES_MAX {
                self.partial.clear();
            }
        }
        lines
    }

    fn wanted(&self, line: &LogLine) -> bool {
        let query = &self.query;
        let stream = if line.stream == "stderr" { query.stderr } else { query.stdout };
        stream && query.since.as_ref().is_none_or(|since| line.time >= *since)
    }

    /// Moves from a rotated file to the next newer file. Returns `false` if there is nothing to read yet.
    fn advance(&mut self) -> io::Result<bool> {
        let Some(own) = &self.file else { return Ok(false) };
        let mut file = own.file();
        let is_plain = matches!(own, OpenFile::Plain(_));

        // The file has shrunk. Either the shim has removed an incomplete line, or it is from an older release, which
        // truncates the file if it may keep only one.
        let position = file.stream_position()?;
        let length = file.metadata()?.len();
        if is_plain && length < position {
            let line_start = position.saturating_sub(self.partial.len() as u64);
            file.seek(SeekFrom::Start(if length >= line_start { line_start } else { 0 }))?;
            self.partial.clear();
            return Ok(true);
        }

        let mut next = None;
        for found in self.files() {
            let found = found?;
            if own.is_same(&found)? {
                break;
            }
            next = Some(found);
        }
        let Some(next) = next else { return Ok(false) };

        // The file has been rotated. Finish reading the lines that were written before the rotation.
        if is_plain && file.metadata()?.len() > position {
            return Ok(true);
        }

        self.partial.clear();
        self.file = Some(next.into());
        Ok(true)
    }

    /// Opens the files of the log one by one, newest first.
    fn files(&self) -> impl Iterator<Item = io::Result<StoredFile>> + use<> {
        let path = self.later_path.as_ref().filter(|path| path.exists()).unwrap_or(&self.path).clone();
        let mut numbers = 0..FILES_MAX;
        let files = std::iter::from_fn(move || {
            // While the shim rotates the files, one number is missing.
            numbers.by_ref().take(2).find_map(|number| StoredFile::find(&numbered(&path, number)).transpose())
        });
        files.fuse()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs;

    use super::super::{LineSplitter, LogFile, stored};
    use super::*;
    use crate::{LogLimits, LogStorage};

    fn all(reader: &mut LogReader) -> Vec<String> {
        let mut lines = Vec::new();
        loop {
            let batch = reader.read().unwrap();
            if batch.is_empty() {
                return lines;
            }
            lines.extend(batch.into_iter().map(|line| line.log.trim_end().to_owned()));
        }
    }

    #[test]
    fn follower_misses_nothing_on_rotation() {
        let top = tempfile::tempdir().unwrap();
        let path = top.path().join("log.json");
        let mut file = LogFile::create(path.clone(), LogLimits { file_bytes_max: 1000, files_max: 4 });
        let mut splitter = LineSplitter::new("stdout");
        let mut reader = LogReader::open(path, LogQuery { follow: true, ..LogQuery::default() }).unwrap();

        let mut seen = Vec::new();
        for number in 0..500 {
            splitter.feed(format!("{number}\n").as_bytes(), &mut file);
            // Read less often than files are rotated, but before they are deleted.
            if number % 13 == 0 {
                seen.extend(all(&mut reader));
            }
        }
        seen.extend(all(&mut reader));

        assert_eq!(seen, (0..500).map(|number| number.to_string()).collect::<Vec<_>>());
    }

    #[test]
    fn compressed_files_are_followed_and_tailed() {
        let top = tempfile::tempdir().unwrap();
        let path = top.path().join("log.json");
        let limits = LogLimits { file_bytes_max: 1000, files_max: 5 };
        let mut file = LogFile::create(path.clone(), limits).with_storage(LogStorage::Compressed);
        let mut splitter = LineSplitter::new("stdout");
        let mut reader = LogReader::open(path.clone(), LogQuery::default()).unwrap();

        let mut seen = Vec::new();
        for number in 0..=500 {
            splitter.feed(format!("{number}\n").as_bytes(), &mut file);
            if number % 3 == 0 || number == 500 {
                file.compress_some();
            }
            if number % 25 == 0 {
                seen.extend(all(&mut reader));
            }
        }
        let written: Vec<String> = (0..=500).map(|number| number.to_string()).collect();
        assert_eq!(seen, written);

        let mut names: Vec<_> = fs::read_dir(top.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        names.sort();
        assert_eq!(names, ["log.json", "log.json.1.gz", "log.json.2.gz", "log.json.3.gz", "log.json.4.gz"]);

        for tail in 0..45 {
            let query = LogQuery { tail: Some(tail), ..LogQuery::default() };
            assert_eq!(all(&mut LogReader::open(path.clone(), query).unwrap()), written[written.len() - tail..]);
        }
    }

    #[test]
    fn follower_misses_nothing_with_one_file() {
        let top = tempfile::tempdir().unwrap();
        let path = top.path().join("log.json");
        let mut file = LogFile::create(path.clone(), LogLimits { file_bytes_max: 1000, files_max: 1 });
        let mut splitter = LineSplitter::new("stdout");
        let mut reader = LogReader::open(path, LogQuery::default()).unwrap();

        let mut seen = Vec::new();
        for number in 1..=100 {
            splitter.feed(format!("{number}\n").as_bytes(), &mut file);
            if number % 5 == 0 {
                seen.extend(all(&mut reader));
            }
        }

        assert_eq!(seen, (1..=100).map(|number| number.to_string()).collect::<Vec<_>>());
    }

    fn encoded(text: &str) -> String {
        format!("{{\"log\":\"{text}\\n\",\"stream\":\"stdout\",\"time\":\"\"}}\n")
    }

    #[test]
    fn follower_survives_truncation_by_older_shim() {
        let top = tempfile::tempdir().unwrap();
        let path = top.path().join("log.json");
        fs::write(&path, encoded("one") + &encoded("two")).unwrap();
        let mut reader = LogReader::open(path.clone(), LogQuery::default()).unwrap();
        assert_eq!(all(&mut reader), ["one", "two"]);

        fs::write(&path, encoded("three") + "{\"log").unwrap();
        assert_eq!(all(&mut reader), ["three"]);

        fs::write(&path, encoded("three")).unwrap();
        assert_eq!(all(&mut reader), [""; 0], "removing an incomplete line repeats nothing");
    }

    #[test]
    fn log_is_readable_after_power_loss() {
        let top = tempfile::tempdir().unwrap();
        let path = top.path().join("log.json");
        fs::write(&path, encoded("one") + "{\"lo\0\0\0" + &encoded("two") + "{\"log\":\"thr\0\0").unwrap();

        let read = |tail| all(&mut LogReader::open(path.clone(), LogQuery { tail, ..LogQuery::default() }).unwrap());
        assert_eq!(read(None), ["one", "two"]);
        assert_eq!(read(Some(1)), ["two"]);
    }

    #[test]
    fn slow_reader_skips_deleted_lines() {
        let top = tempfile::tempdir().unwrap();
        let path = top.path().join("log.json");
        let mut file = LogFile::create(path.clone(), LogLimits { file_bytes_max: 1000, files_max: 2 });
        let mut splitter = LineSplitter::new("stdout");
        splitter.feed(b"first\n", &mut file);
        let mut reader = LogReader::open(path, LogQuery::default()).unwrap();
        assert_eq!(all(&mut reader), ["first"]);

        for number in 0..500 {
            splitter.feed(format!("{number}\n").as_bytes(), &mut file);
        }

        let seen = all(&mut reader);
        let numbers: Vec<u32> = seen.iter().map(|line| line.parse().unwrap()).collect();
        assert_eq!(numbers.last(), Some(&499));
        assert!(numbers.windows(2).all(|pair| pair[0] < pair[1]) && numbers.len() < 500, "{numbers:?}");
    }

    /// Every three lines have the same time.
    fn time_of(number: usize) -> String {
        rfc3339(std::time::UNIX_EPOCH + std::time::Duration::from_secs(number as u64 / 3))
    }

    fn write_numbers(path: PathBuf, count: usize, storage: LogStorage) {
        let mut file = LogFile::create(path, LogLimits { file_bytes_max: 40_000, files_max: 20 }).with_storage(storage);
        for number in 0..count {
            let line = LogLine { log: format!("{number}\n"), stream: "stdout".to_owned(), time: time_of(number) };
            file.write(format!("{}\n", serde_json::to_string(&line).unwrap()).as_bytes());
        }
    }

    #[test]
    fn searches_agree_with_a_scan_of_all_lines() {
        for storage in [LogStorage::Plain, LogStorage::Compressed] {
            let top = tempfile::tempdir().unwrap();
            let path = top.path().join("log.json");
            write_numbers(path.clone(), 3_000, storage);

            for range in [0..3_000, 0..3, 537..1_800, 900..900, 2_997..3_000] {
                for (tail, suffix, context) in
                    [(None, "", 0), (Some(700), "", 0), (None, "00", 2), (Some(12), "00", 3), (Some(1), "x", 1)]
                {
                    let matches = range.clone().rev().filter(|number: &usize| number.to_string().ends_with(suffix));
                    let matches = matches.take(tail.unwrap_or(usize::MAX));
                    let shown: BTreeSet<usize> = matches.flat_map(|at| at - context..=at + context).collect();
                    let expected: Vec<String> = shown.range(range.clone()).map(ToString::to_string).collect();

                    let query = LogQuery {
                        tail,
                        since: Some(time_of(range.start)),
                        until: Some(time_of(range.end)),
                        filter: (!suffix.is_empty())
                            .then(|| LineFilter::new(move |text| Ok(text.ends_with(suffix)), context)),
                        ..LogQuery::default()
                    };
                    let found = all(&mut LogReader::open(path.clone(), query).unwrap());
                    assert_eq!(found, expected, "{storage:?} {range:?} {tail:?} {suffix}");
                }
            }
        }
    }

    #[test]
    fn search_without_a_match_pauses() {
        let top = tempfile::tempdir().unwrap();
        let path = top.path().join("log.json");
        write_numbers(path.clone(), 100, LogStorage::Plain);
        let slow = |_: &str| {
            std::thread::sleep(TURN);
            Ok(false)
        };

        for tail in [None, Some(1)] {
            let query = LogQuery { tail, filter: Some(LineFilter::new(slow, 0)), ..LogQuery::default() };
            assert_eq!(LogReader::open(path.clone(), query).unwrap().read_briefly().unwrap(), Progress::Unfinished);
        }
    }

    #[test]
    fn tail_is_exact_if_files_rotate_during_the_seek() {
        let top = tempfile::tempdir().unwrap();
        let path = top.path().join("log.json");
        let mut file = LogFile::create(path.clone(), LogLimits { file_bytes_max: 1000, files_max: 20 });
        let mut splitter = LineSplitter::new("stdout");
        let numbers = |range: std::ops::Range<usize>| range.map(|number| number.to_string()).collect::<Vec<_>>();

        for number in numbers(0..100) {
            splitter.feed(format!("{number}\n").as_bytes(), &mut file);
        }
        let mut reader = LogReader::open(path, LogQuery { tail: Some(50), ..LogQuery::default() }).unwrap();
        for number in numbers(100..130) {
            splitter.feed(format!("{number}\n").as_bytes(), &mut file);
        }
        assert_eq!(all(&mut reader), numbers(50..130));
    }

    #[test]
    fn reader_continues_after_its_container_is_removed() {
        let bundle = tempfile::tempdir().unwrap();
        let archive = tempfile::tempdir().unwrap();
        write_numbers(stored::path(bundle.path()), 2_000, LogStorage::Plain);
        let mut reader = LogReader::open(stored::path(bundle.path()), LogQuery::default()).unwrap();
        reader.continue_at(stored::path(archive.path()));

        stored::link(bundle.path(), archive.path()).unwrap();
        drop(bundle);
        assert_eq!(all(&mut reader).len(), 2_000);
        assert_eq!(stored::time_range(archive.path()).unwrap(), Some((time_of(0), time_of(1_999))));
    }

    #[test]
    fn query_selects_by_tail_stream_and_time() {
        let top = tempfile::tempdir().unwrap();
        let path = top.path().join("log.json");
        let mut file = LogFile::create(path.clone(), LogLimits { file_bytes_max: 500, files_max: 10 });
        let mut out = LineSplitter::new("stdout");
        let mut err = LineSplitter::new("stderr");
        for number in 0..20 {
            let splitter = if number % 2 == 0 { &mut out } else { &mut err };
            splitter.feed(format!("{number}\n").as_bytes(), &mut file);
        }

        let read = |query: LogQuery| all(&mut LogReader::open(path.clone(), query).unwrap());
        let default = LogQuery::default();
        assert_eq!(read(default.clone()).len(), 20);
        assert_eq!(read(LogQuery { tail: Some(9), ..default.clone() })[0], "11");
        assert_eq!(read(LogQuery { tail: Some(4), stderr: false, ..default.clone() }), ["16", "18"]);

        let mut reader = LogReader::open(path.clone(), default.clone()).unwrap();
        let mut lines = Vec::new();
        while lines.len() < 20 {
            lines.extend(reader.read().unwrap());
        }
        let since = Some(lines[5].time.clone());
        let until = Some(lines[15].time.clone());
        assert_eq!(read(LogQuery { since, until, ..default })[0], "5");
    }
}
