//! Splits Docker's log stream, with timestamps and details, into lines.

use std::hash::{DefaultHasher, Hash, Hasher};

use bytes::{Buf, BytesMut};
use shoal_api::services::NOTE_LABEL;
use shoal_api::timestamp::{now_ms, rfc3339};

const HEADER_BYTES: usize = 8;
const STDERR: u8 = 2;
const TASK_LABEL: &str = "com.docker.swarm.task.id=";
/// The output of a terminal has no frames. Text without a line break is passed on once it is this long.
const UNFRAMED_BYTES_MAX: usize = 512 << 10;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Line {
    /// The time in RFC 3339.
    pub(super) time: String,
    /// The ID of the task.
    pub(super) task: String,
    /// The text without the line break.
    pub(super) text: String,
    pub(super) is_error: bool,
    /// Whether the line is a message from shoal instead of the task's output.
    pub(super) is_note: bool,
}

impl Line {
    pub(super) fn note(text: String) -> Self {
        Self { time: rfc3339(now_ms()), text, is_error: true, is_note: true, ..Self::default() }
    }

    /// Returns a text by which lines are sorted, here and in the browser.
    pub(super) fn order(&self) -> String {
        format!("{} {}", self.time, self.task)
    }

    /// Identifies a line in a link, whichever filter has found it. Only equal lines have the same ID.
    pub(super) fn id(&self) -> String {
        let mut hasher = DefaultHasher::new();
        (&self.task, &self.text).hash(&mut hasher);
        format!("{}_{:x}", self.time, hasher.finish())
    }

    fn parse(bytes: &[u8], is_error: bool) -> Self {
        let whole = String::from_utf8_lossy(bytes);
        let mut fields = whole.splitn(3, ' ');
        let time = fields.next().unwrap_or_default().to_owned();
        let labels = fields.next().unwrap_or_default().split(',');
        let text = fields.next().unwrap_or_default().trim_end_matches(['\r', '\n']);
        let is_note = labels.clone().any(|label| label.starts_with(NOTE_LABEL));

        Self {
            time,
            task: labels.clone().find_map(|label| label.strip_prefix(TASK_LABEL)).unwrap_or_default().to_owned(),
            // The page names the author of a note in the place of the task.
            text: if is_note { text.trim_prefix("shoal: ") } else { text }.to_owned(),
            is_error,
            is_note,
        }
    }
}

#[derive(Debug)]
pub(super) struct Decoder {
    is_terminal: bool,
    buffer: BytesMut,
}

impl Decoder {
    pub(super) fn new(is_terminal: bool) -> Self {
        Self { is_terminal, buffer: BytesMut::new() }
    }

    /// Adds bytes, and returns the lines that are complete.
    pub(super) fn push(&mut self, bytes: &[u8]) -> Vec<Line> {
        self.buffer.extend_from_slice(bytes);
        std::iter::from_fn(|| if self.is_terminal { self.next_line() } else { self.next_frame() }).collect()
    }

    fn next_frame(&mut self) -> Option<Line> {
        let mut header = self.buffer.get(..HEADER_BYTES)?;
        let is_error = header[0] == STDERR;
        header.advance(4);

        let length = HEADER_BYTES + header.get_u32() as usize;
        (self.buffer.len() >= length).then(|| Line::parse(&self.buffer.split_to(length)[HEADER_BYTES..], is_error))
    }

    fn next_line(&mut self) -> Option<Line> {
        let end = self.buffer.iter().position(|byte| *byte == b'\n').map(|end| end + 1);
        let end = end.or((self.buffer.len() >= UNFRAMED_BYTES_MAX).then_some(self.buffer.len()))?;
        Some(Line::parse(&self.buffer.split_to(end), false))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "2026-01-01T00:00:00Z a=b,com.docker.swarm.task.id=abc \x1b[1;31mred\x1b[0m  text\x1b[2J\r\n";

    fn expected(is_error: bool) -> Line {
        let text = "\x1b[1;31mred\x1b[0m  text\x1b[2J".to_owned();
        Line { time: "2026-01-01T00:00:00Z".to_owned(), task: "abc".to_owned(), text, is_error, is_note: false }
    }

    #[test]
    fn note_does_not_repeat_its_author() {
        for (labels, text) in [(format!("{NOTE_LABEL}=1"), "gone"), ("a=b".to_owned(), "shoal: gone")] {
            assert_eq!(Line::parse(format!("TIME {labels} shoal: gone\n").as_bytes(), true).text, text);
        }
    }

    #[test]
    fn frames_can_be_split_anywhere() {
        let frame = [&[STDERR, 0, 0, 0, 0, 0, 0, TEXT.len() as u8], TEXT.as_bytes()].concat().repeat(2);
        for size in 1..frame.len() {
            let mut decoder = Decoder::new(false);
            let lines: Vec<Line> = frame.chunks(size).flat_map(|chunk| decoder.push(chunk)).collect();
            assert_eq!(lines, [expected(true), expected(true)], "chunks of {size}");
        }
    }

    #[test]
    fn terminal_output_is_split_into_bounded_lines() {
        let mut decoder = Decoder::new(true);
        assert_eq!(decoder.push(TEXT.repeat(2).as_bytes()), [expected(false), expected(false)]);
        assert_eq!(decoder.push(&[b'x'; UNFRAMED_BYTES_MAX]).len(), 1);
        assert!(decoder.buffer.is_empty());
    }
}
