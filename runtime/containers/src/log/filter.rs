//! Selects the log lines that pass a test, and the lines around them.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::sync::Arc;
use std::{fmt, io};

use super::LogLine;

/// The maximum size of the lines that are kept as the context before a match.
const BEFORE_BYTES_MAX: usize = 2 << 20;

type Test = Arc<dyn Fn(&str) -> io::Result<bool> + Send + Sync>;

/// A filter for one log. It remembers recent lines, so each log needs its own copy.
#[derive(Clone)]
pub struct LineFilter {
    test: Test,
    pub(super) context: usize,
    /// The number of matches that are ignored because they precede the requested tail.
    pub(super) surplus: usize,
    before: VecDeque<LogLine>,
    before_bytes: usize,
    /// The number of lines that are still part of the context of the last match.
    after: usize,
}

impl fmt::Debug for LineFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LineFilter").field("context", &self.context).finish_non_exhaustive()
    }
}

impl LineFilter {
    /// Creates a filter that passes each match with `context` lines before and after it. `test` cannot be interrupted,
    /// so it must return an error instead of taking long.
    pub fn new(test: impl Fn(&str) -> io::Result<bool> + Send + Sync + 'static, context: usize) -> Self {
        Self { test: Arc::new(test), context, surplus: 0, before: VecDeque::new(), before_bytes: 0, after: 0 }
    }

    /// Returns a filter that passes only the matches.
    #[must_use]
    pub fn without_context(self) -> Self {
        Self { context: 0, ..self }
    }

    pub(super) fn matches(&self, line: &LogLine) -> io::Result<bool> {
        (self.test)(without_colours(&line.log).trim_end_matches(['\n', '\r']))
    }

    /// Adds the next line to `selected` if it is a match or follows one. A match also adds the lines before it.
    pub(super) fn apply(&mut self, line: LogLine, selected: &mut Vec<LogLine>) -> io::Result<()> {
        let mut is_match = self.matches(&line)?;
        if is_match && self.surplus > 0 {
            self.surplus -= 1;
            is_match = false;
        }

        if is_match {
            selected.extend(self.before.drain(..));
            self.before_bytes = 0;
            selected.push(line);
            self.after = self.context;
        } else if self.after > 0 {
            selected.push(line);
            self.after -= 1;
        } else {
            self.before_bytes += line.log.len();
            self.before.push_back(line);
            while self.before.len() > self.context || self.before_bytes > BEFORE_BYTES_MAX {
                self.before_bytes -= self.before.pop_front().map_or(0, |oldest| oldest.log.len());
            }
        }
        Ok(())
    }
}

/// Removes the sequences that set colours, so that a pattern sees the same text as the user.
fn without_colours(text: &str) -> Cow<'_, str> {
    let Some((start, rest)) = text.split_once('\x1b') else { return text.into() };
    let mut plain = start.to_owned();
    for piece in rest.split('\x1b') {
        let command = piece.trim_start_matches(|character| matches!(character, '[' | '0'..='9' | ';' | ':'));
        plain.push_str(command.strip_prefix('m').unwrap_or(piece));
    }
    plain.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn context_of_long_lines_is_limited() {
        let mut filter = LineFilter::new(|text| Ok(text == "match"), 100);
        let mut selected = Vec::new();
        for log in vec!["x".repeat(BEFORE_BYTES_MAX / 8); 20].into_iter().chain(["match".to_owned()]) {
            filter.apply(LogLine { log, stream: String::new(), time: String::new() }, &mut selected).unwrap();
        }
        assert_eq!(selected.len(), 8 + 1);
    }

    #[test]
    fn pattern_ignores_colours_and_the_line_ending() {
        let log = "\x1b[1;31mfatal\x1b[0m error\x1b[m\r\n".to_owned();
        let line = LogLine { log, stream: String::new(), time: String::new() };
        assert!(LineFilter::new(|text| Ok(text == "fatal error"), 0).matches(&line).unwrap());
    }
}
