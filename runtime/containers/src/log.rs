//! Stores container output in rotated files, in the format of Docker's `json-file` log driver.
//!
//! The output may be binary. Each line is stored as `{"log":…,"stream":…,"time":…}`, and a [`LogReader`] reads or
//! follows the lines. When the disk is full, lines are dropped and the container keeps running.

use std::fs::{self, File};
use std::io::{self, Seek, SeekFrom, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use self::compress::Compression;
use crate::{LogLimits, LogStorage};

mod compress;
mod file;
mod filter;
mod read;
pub mod stored;
mod time;

pub use filter::LineFilter;
pub use read::{FILES_MAX, LogQuery, LogReader, Progress};
pub use time::rfc3339;

/// Maximum line length in bytes. Longer lines are split between two characters.
pub const LINE_BYTES_MAX: usize = 256 * 1024;
/// A splitter keeps a buffer of this size between lines.
const BUFFER_BYTES: usize = 16 * 1024;

/// Maximum length of an encoded line. JSON escapes need up to six bytes per input byte. Longer lines are skipped.
const JSON_BYTES_MAX: usize = 8 * LINE_BYTES_MAX;

/// One line of a container's output.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogLine {
    /// The text, including its newline if it had one. Invalid UTF-8 is replaced with U+FFFD.
    pub log: String,
    /// The stream, `stdout` or `stderr`.
    pub stream: String,
    /// The time at which the shim read the line, as RFC 3339 in UTC with nanoseconds.
    pub time: String,
}

impl LogLine {
    fn decode(stored: &[u8]) -> Option<Self> {
        if let Ok(line) = serde_json::from_slice(stored) {
            return Some(line);
        }
        // A power loss can leave zeros in place of the blocks that were not written.
        serde_json::from_slice(stored.rsplit(|byte| *byte == 0).next()?).ok()
    }

    /// Splits the line between characters into pieces of at most `bytes_max`.
    pub fn pieces(&self, bytes_max: usize) -> impl Iterator<Item = Self> {
        let texts = split_text(&self.log, bytes_max);
        texts.map(|text| Self { log: text.to_owned(), stream: self.stream.clone(), time: self.time.clone() })
    }
}

fn split_text(mut text: &str, bytes_max: usize) -> impl Iterator<Item = &str> {
    assert!(bytes_max >= char::MAX_LEN_UTF8, "each piece must have room for a character");
    std::iter::from_fn(move || {
        let (piece, rest) = text.split_at(text.floor_char_boundary(bytes_max));
        text = rest;
        (!piece.is_empty()).then_some(piece)
    })
}

/// Returns the length of `bytes` without a last character that may still be incomplete.
fn length_of_whole_characters(bytes: &[u8]) -> usize {
    let last = &bytes[bytes.len().saturating_sub(char::MAX_LEN_UTF8)..];
    bytes.len() - last.utf8_chunks().last().map_or(0, |chunk| chunk.invalid().len())
}

#[derive(Serialize)]
struct BorrowedLine<'a> {
    log: &'a str,
    stream: &'a str,
    time: &'a str,
}

/// The log of a container, written by its shim.
pub(crate) struct LogFile {
    path: PathBuf,
    file: Option<File>,
    bytes: u64,
    limits: LogLimits,
    storage: LogStorage,
    /// The compression of the file that was rotated last, while it is in progress.
    compression: Option<Compression>,
}

impl LogFile {
    /// Starts a log, or continues the log of an earlier run. If the file cannot be created, for example on a full
    /// disk, lines are dropped until that succeeds.
    pub(crate) fn create(path: PathBuf, limits: LogLimits) -> Self {
        let (file, bytes) = resume(&path).map_or((None, 0), |(file, bytes)| (Some(file), bytes));
        Self { path, file, bytes, limits, storage: LogStorage::Plain, compression: None }
    }

    pub(crate) fn with_storage(self, storage: LogStorage) -> Self {
        Self { storage, ..self }
    }

    /// Returns `true` if [`Self::compress_some`] has work to do.
    pub(crate) fn is_compressing(&self) -> bool {
        self.compression.is_some()
    }

    /// Compresses the next part of a rotated file. This takes a few milliseconds at most.
    pub(crate) fn compress_some(&mut self) {
        self.compression = self.compression.take().and_then(Compression::step);
    }

    /// Leaves a partly compressed file as it was, so that the container's exit is not delayed.
    pub(crate) fn cancel_compression(&mut self) {
        if let Some(compression) = self.compression.take() {
            compression.cancel();
        }
    }

    fn write(&mut self, lines: &[u8]) {
        if self.storage == LogStorage::Discarded {
            return;
        }
        if self.bytes + lines.len() as u64 > self.limits.file_bytes_max && self.bytes > 0 {
            self.rotate();
        }
        if self.file.is_none() {
            self.file = open(&self.path).ok();
        }

        let Some(file) = &mut self.file else { return };
        match file.write_all(lines) {
            Ok(()) => self.bytes += lines.len() as u64,
            Err(_) => {
                // Remove the partial line, which would corrupt the next line.
                let _ = file.set_len(self.bytes).and_then(|()| file.seek(SeekFrom::Start(self.bytes)));
            }
        }
    }

    /// Returns how many rotated files to keep on a nearly full disk, where a log grows only to the default size.
    fn rotated_files_without_growth(&self) -> u32 {
        let existing = self.path.parent().map_or_default(stored::files);
        let oldest = existing.first().map_or(0, |file| file.number);
        let guaranteed = LogLimits::default().file_bytes_max / self.limits.file_bytes_max.max(1);
        oldest.max(u32::try_from(guaranteed).unwrap_or(FILES_MAX)).max(1)
    }

    fn rotate(&mut self) {
        while self.is_compressing() {
            self.compress_some();
        }

        let mut kept = self.limits.files_max.max(1) - 1;
        if stored::spare_bytes(&self.path).is_some_and(i64::is_negative) {
            kept = kept.min(self.rotated_files_without_growth());
        }
        for number in (1..=kept).rev() {
            shift(&numbered(&self.path, number - 1), &numbered(&self.path, number));
        }
        if kept == 0 {
            // Unlike a truncation, this lets a reader that has the file open read it to the end.
            let _ = fs::remove_file(&self.path);
        }

        self.file = open(&self.path).ok();
        self.bytes = 0;
        if self.storage == LogStorage::Compressed && kept > 0 {
            self.compression = Compression::start(numbered(&self.path, 1)).ok();
        }
    }
}

/// Renames a file, which may be compressed, and replaces the file at the destination in either form.
fn shift(from: &Path, to: &Path) {
    if fs::rename(from, to).is_ok() {
        let _ = fs::remove_file(compress::path(to));
    } else if fs::rename(compress::path(from), compress::path(to)).is_ok() {
        let _ = fs::remove_file(to);
    }
}

/// Opens a file at its end, and returns it with its size.
fn resume(path: &Path) -> io::Result<(File, u64)> {
    let mut file = File::options().create(true).truncate(false).read(true).write(true).mode(0o600).open(path)?;
    let mut bytes = file.seek(SeekFrom::End(0))?;

    // A crash can leave a partial line, which would corrupt the next line.
    let mut last = [0];
    let is_torn = bytes > 0 && file.read_exact_at(&mut last, bytes - 1).is_ok() && last != *b"\n";
    if is_torn && file.write_all(b"\n").is_ok() {
        bytes += 1;
    }
    Ok((file, bytes))
}

fn open(path: &Path) -> io::Result<File> {
    File::options().create(true).truncate(true).write(true).mode(0o600).open(path)
}

/// Returns the path of the file that has been rotated `number` times. File 0 is the current file.
fn numbered(path: &Path, number: u32) -> PathBuf {
    if number == 0 {
        return path.to_path_buf();
    }
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".{number}"));
    name.into()
}

/// Splits one output stream into lines.
pub(crate) struct LineSplitter {
    stream: &'static str,
    partial: Vec<u8>,
}

impl LineSplitter {
    pub(crate) fn new(stream: &'static str) -> Self {
        Self { stream, partial: Vec::new() }
    }

    pub(crate) fn stream(&self) -> &'static str {
        self.stream
    }

    /// Accepts more output and writes all completed lines to the log.
    pub(crate) fn feed(&mut self, mut bytes: &[u8], file: &mut LogFile) {
        let time = rfc3339(SystemTime::now());
        let fed_bytes = bytes.len();
        let mut out = Vec::new();

        while !bytes.is_empty() {
            let room = LINE_BYTES_MAX - self.partial.len();
            let window = &bytes[..bytes.len().min(room)];
            let end = window.iter().position(|byte| *byte == b'\n').map(|at| at + 1);

            let (head, rest) = bytes.split_at(end.unwrap_or(window.len()));
            self.partial.extend_from_slice(head);
            bytes = rest;
            if end.is_some() {
                self.flush(self.partial.len(), &time, &mut out);
            } else if self.partial.len() == LINE_BYTES_MAX {
                self.flush(length_of_whole_characters(&self.partial), &time, &mut out);
            }
        }

        // A progress bar may never end its line. A last carriage return stays, because a newline may follow it.
        if self.partial.len() >= BUFFER_BYTES {
            let recent = self.partial.len().saturating_sub(fed_bytes + 1);
            let searched = &self.partial[recent..self.partial.len() - 1];
            if let Some(at) = searched.iter().rposition(|byte| *byte == b'\r') {
                self.flush(recent + at + 1, &time, &mut out);
            }
        }

        if !out.is_empty() {
            file.write(&out);
        }
    }

    /// Writes the last line if the stream ended without a newline.
    pub(crate) fn finish(&mut self, file: &mut LogFile) {
        let mut out = Vec::new();
        self.flush(self.partial.len(), &rfc3339(SystemTime::now()), &mut out);
        file.write(&out);
    }

    /// Encodes the first `length` bytes that are waiting.
    fn flush(&mut self, length: usize, time: &str, out: &mut Vec<u8>) {
        // The replacement of an invalid byte has three bytes, so the text can exceed the limit.
        let text = String::from_utf8_lossy(&self.partial[..length]);
        for log in split_text(&text, LINE_BYTES_MAX) {
            if serde_json::to_writer(&mut *out, &BorrowedLine { log, stream: self.stream, time }).is_ok() {
                out.push(b'\n');
            }
        }

        self.partial.drain(..length);
        self.partial.shrink_to(BUFFER_BYTES);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tail(path: &Path, lines_max: usize) -> Vec<LogLine> {
        let query = LogQuery { tail: Some(lines_max), ..LogQuery::default() };
        let mut reader = LogReader::open(path.to_path_buf(), query).unwrap();
        let mut lines = Vec::new();
        loop {
            let batch = reader.read().unwrap();
            if batch.is_empty() {
                return lines;
            }
            lines.extend(batch);
        }
    }

    #[test]
    fn lines_are_joined_and_long_lines_split() {
        let top = tempfile::tempdir().unwrap();
        let path = top.path().join("log.json");
        let mut file = LogFile::create(path.clone(), LogLimits::default());
        let mut lines = LineSplitter::new("stdout");

        lines.feed(b"one\ntw", &mut file);
        lines.feed(b"o\n\xff\n", &mut file);
        lines.feed(&vec![b'x'; LINE_BYTES_MAX + 5], &mut file);
        lines.finish(&mut file);

        let read: Vec<String> = tail(&path, 100).into_iter().map(|line| line.log).collect();
        assert_eq!(read[..3], ["one\n", "two\n", "\u{fffd}\n"]);
        assert_eq!(read[3].len(), LINE_BYTES_MAX);
        assert_eq!(read[4], "xxxxx");
        assert_eq!(tail(&path, 1)[0].log, "xxxxx");
        assert_eq!(tail(&path, 0), []);
    }

    #[test]
    fn progress_bar_appears_without_a_newline() {
        let top = tempfile::tempdir().unwrap();
        let path = top.path().join("log.json");
        let mut file = LogFile::create(path.clone(), LogLimits::default());
        let mut lines = LineSplitter::new("stdout");

        let long = "x".repeat(2 * BUFFER_BYTES) + "\r";
        for piece in [long.as_str(), "\n"].into_iter().chain(["progress 50%\r"; 2_000]) {
            lines.feed(piece.as_bytes(), &mut file);
        }

        let read = tail(&path, 100);
        assert_eq!(read[0].log, long + "\n");
        assert!(read.len() == 2 && read[1].log.ends_with("50%\r"));
    }

    #[test]
    fn pieces_keep_characters_and_stay_below_the_limit() {
        let top = tempfile::tempdir().unwrap();
        let path = top.path().join("log.json");
        let mut file = LogFile::create(path.clone(), LogLimits::default());
        let mut lines = LineSplitter::new("stdout");

        let mut written = "€".repeat(LINE_BYTES_MAX / 2).into_bytes();
        written.extend(vec![0xff; LINE_BYTES_MAX]);
        for chunk in written.chunks(4_096) {
            lines.feed(chunk, &mut file);
        }
        lines.finish(&mut file);

        let read: Vec<String> = tail(&path, 100).into_iter().map(|line| line.log).collect();
        assert!(read.iter().all(|piece| piece.len() <= LINE_BYTES_MAX));
        assert!(read.concat() == String::from_utf8_lossy(&written));
    }

    #[test]
    fn rotation_limits_file_count_and_size() {
        for files_max in [1, 2, 5] {
            let top = tempfile::tempdir().unwrap();
            let path = top.path().join("log.json");
            let mut file = LogFile::create(path.clone(), LogLimits { file_bytes_max: 4096, files_max });
            let mut lines = LineSplitter::new("stderr");
            for number in 0..1000 {
                lines.feed(format!("line {number}\n").as_bytes(), &mut file);
            }

            for number in 0..files_max {
                assert!(fs::metadata(numbered(&path, number)).unwrap().len() <= 4096);
            }
            assert_eq!(fs::read_dir(top.path()).unwrap().count(), files_max as usize);

            let last = tail(&path, 10);
            assert_eq!((last.len(), last[9].log.as_str(), last[0].log.as_str()), (10, "line 999\n", "line 990\n"));
        }
    }
}
