//! Writes results to standard output, and progress and warnings to standard error.
//!
//! Control characters are escaped here, so commands can print text from images and other nodes as it is.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::io::{self, IsTerminal, Write};
use std::time::{Duration, Instant};

use serde::Serialize;
use serde_json::ser::{PrettyFormatter, Serializer};
use shoal_api::escape;
use shoal_api::status::Stored;
use shoal_client::ClientError;
use unicode_width::UnicodeWidthStr;

/// Minimum time between progress lines without a terminal. It is five times longer if only numbers have changed.
const LOG_INTERVAL: Duration = Duration::from_secs(2);

/// The output of one command.
#[derive(Debug)]
pub(super) struct Output {
    /// Number of progress lines that are currently on the terminal.
    shown_lines: usize,
    terminal: bool,
    /// Whether a closed standard output ends the command.
    ends_with_reader: bool,
    /// The last progress line and when it was written. Only used without a terminal.
    logged: (String, Instant),
    /// The warnings of the node that have been printed.
    warned: BTreeSet<String>,
    /// Whether notes and warnings are discarded.
    is_muted: bool,
}

impl Output {
    pub(super) fn new() -> Self {
        Self {
            shown_lines: 0,
            ends_with_reader: false,
            terminal: io::stderr().is_terminal(),
            logged: (String::new(), Instant::now()),
            warned: BTreeSet::new(),
            is_muted: false,
        }
    }

    /// Returns an output that discards notes and warnings, for a preview of requests that will report them again.
    pub(super) fn muted() -> Self {
        Self { is_muted: true, ..Self::new() }
    }

    /// Makes writes fail once the reader has exited. By default the output is discarded instead, so that a command
    /// such as `shoal stack deploy | head` still does all its work and exits with its real status.
    pub(super) fn end_with_reader(&mut self) {
        self.ends_with_reader = true;
    }

    /// Writes one line to standard output. A line break in the text is escaped.
    pub(super) fn line(&mut self, text: &str) -> io::Result<()> {
        self.verbatim(&escape::line(text))
    }

    /// Writes text that may have several lines to standard output.
    pub(super) fn text(&mut self, text: &str) -> io::Result<()> {
        self.verbatim(&escape::lines(text))
    }

    /// Writes a value that scripts need unchanged, such as a config's contents. It is escaped only for a terminal.
    pub(super) fn data(&mut self, text: &str) -> io::Result<()> {
        if io::stdout().is_terminal() { self.text(text) } else { self.verbatim(text) }
    }

    /// Writes text to standard output without escaping it. The caller must have escaped its untrusted parts.
    pub(super) fn verbatim(&mut self, text: &str) -> io::Result<()> {
        self.clear_progress();
        let mut out = io::stdout().lock();
        match writeln!(out, "{text}").and_then(|()| out.flush()) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe && !self.ends_with_reader => Ok(()),
            written => written,
        }
    }

    /// Writes several lines to standard output.
    pub(super) fn lines(&mut self, lines: &[String]) -> io::Result<()> {
        for line in lines {
            self.line(line)?;
        }
        Ok(())
    }

    /// Writes a value as JSON, indented by four spaces like the output of `docker inspect`.
    pub(super) fn json(&mut self, value: &impl Serialize) -> anyhow::Result<()> {
        let mut bytes = Vec::new();
        value.serialize(&mut Serializer::with_formatter(&mut bytes, PrettyFormatter::with_indent(b"    ")))?;
        Ok(self.text(&String::from_utf8_lossy(&bytes))?)
    }

    /// Writes a message for the user to standard error.
    pub(super) fn note(&mut self, text: &str) {
        if self.is_muted {
            return;
        }

        self.clear_progress();
        // If standard error is closed, there is nowhere to report that.
        let _ = writeln!(io::stderr().lock(), "{}", escape::lines(text));
    }

    /// Writes a line of another program's output to standard error. It keeps its colours on a terminal.
    pub(super) fn program_line(&mut self, text: &str) {
        self.clear_progress();
        let has_colours = self.terminal && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
        let _ = writeln!(io::stderr().lock(), "{}", escape::program_line(text, has_colours));
    }

    pub(super) fn warning(&mut self, text: impl Display) {
        self.note(&format!("warning: {text}"));
    }

    /// Prints the node's warnings about a write, for example that no other node has stored the change yet.
    pub(super) fn stored(&mut self, stored: &Stored) {
        for warning in stored.warnings.iter().flatten() {
            self.warning_once(warning);
        }
    }

    /// Prints a warning of the node, unless an earlier request of this command has caused the same warning.
    pub(super) fn warning_once(&mut self, text: &str) {
        if self.warned.insert(text.to_owned()) {
            self.warning(text);
        }
    }

    /// Returns `true` if progress is shown on a terminal.
    pub(super) fn is_terminal(&self) -> bool {
        self.terminal
    }

    /// Replaces the progress text on the terminal. Without a terminal, logs the first line of the text periodically.
    pub(super) fn progress(&mut self, text: &str) {
        let text = escape::lines(text);
        if self.terminal {
            self.clear_progress();
            let mut err = io::stderr().lock();
            let _ = write!(err, "{text}").and_then(|()| err.flush());
            let chars = rustix::termios::tcgetwinsize(&err).map_or(0, |size| usize::from(size.ws_col));
            let rows = |line: &str| if chars == 0 { 1 } else { line.width().div_ceil(chars).max(1) };
            self.shown_lines = text.lines().map(rows).sum();
            return;
        }

        let line = text.lines().next().unwrap_or_default();
        let (last_line, last_time) = &self.logged;
        let without_digits = |line: &str| line.replace(|letter: char| letter.is_ascii_digit(), "");
        let interval = if without_digits(line) == without_digits(last_line) { LOG_INTERVAL * 5 } else { LOG_INTERVAL };
        if line != last_line && last_time.elapsed() >= interval {
            self.note(line);
            self.logged = (line.to_owned(), Instant::now());
        }
    }

    /// Erases the progress text from the terminal.
    pub(super) fn clear_progress(&mut self) {
        if self.shown_lines > 0 {
            // Clear each line, from the last line upwards.
            let up = "\x1b[1A\r\x1b[2K".repeat(self.shown_lines - 1);
            let _ = write!(io::stderr().lock(), "\r\x1b[2K{up}");
            self.shown_lines = 0;
        }
    }
}

/// Returns `true` if the error means that the reader of our output has exited, as with `| head`.
pub(super) fn is_closed_pipe(error: &anyhow::Error) -> bool {
    // A broken connection to the node, as during an upload, is a failure.
    if error.chain().any(|cause| cause.is::<ClientError>()) {
        return false;
    }

    let io = error.chain().find_map(|cause| cause.downcast_ref::<io::Error>());
    io.is_some_and(|error| error.kind() == io::ErrorKind::BrokenPipe)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn broken_upload_is_not_a_closed_output() {
        let broken = || io::Error::from(io::ErrorKind::BrokenPipe);
        assert!(is_closed_pipe(&broken().into()));

        let upload = ClientError::Connection { address: "/socket".into(), source: broken().into() };
        assert!(!is_closed_pipe(&upload.into()));
    }
}
