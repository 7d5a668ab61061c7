//! Where results go: standard output, and progress on standard error.

use std::io::{self, IsTerminal, Write};
use std::time::{Duration, Instant};

use serde::Serialize;
use serde_json::ser::{PrettyFormatter, Serializer};
use shoal_api::status::Stored;

/// Without a terminal, a line of progress follows the last after so long; if only figures differ, five times that.
const LOG_INTERVAL: Duration = Duration::from_secs(2);

/// The results of one command.
#[derive(Debug)]
pub(super) struct Output {
    /// How many lines of progress are shown now.
    shown_lines: usize,
    terminal: bool,
    /// Without a terminal: the last line of progress, and when it was written.
    logged: (String, Instant),
}

impl Output {
    pub(super) fn new() -> Self {
        Self { shown_lines: 0, terminal: io::stderr().is_terminal(), logged: (String::new(), Instant::now()) }
    }

    /// Writes a line of results.
    pub(super) fn line(&mut self, text: &str) -> io::Result<()> {
        self.clear_progress();
        let mut out = io::stdout().lock();
        writeln!(out, "{text}")?;
        out.flush()
    }

    /// Writes a value as JSON with four spaces, as Docker's `inspect` does.
    pub(super) fn json(&mut self, value: &impl Serialize) -> anyhow::Result<()> {
        let mut bytes = Vec::new();
        value.serialize(&mut Serializer::with_formatter(&mut bytes, PrettyFormatter::with_indent(b"    ")))?;
        Ok(self.line(&String::from_utf8_lossy(&bytes))?)
    }

    /// Writes a line for people beside the results.
    pub(super) fn note(&mut self, text: &str) {
        self.clear_progress();
        // Nobody can be told if standard error is gone.
        let _ = writeln!(io::stderr().lock(), "{text}");
    }

    /// Says what the node warns of, as that a change is on its disk only.
    pub(super) fn stored(&mut self, stored: &Stored) {
        for warning in stored.warnings.iter().flatten() {
            self.note(&format!("warning: {warning}"));
        }
    }

    /// Shows how far something has come, in place of what was shown before; without a terminal, its first line now and
    /// then.
    pub(super) fn progress(&mut self, text: &str) {
        if self.terminal {
            self.clear_progress();
            let mut err = io::stderr().lock();
            let _ = write!(err, "{text}").and_then(|()| err.flush());
            let chars = rustix::termios::tcgetwinsize(&err).map_or(0, |size| usize::from(size.ws_col));
            let rows = |line: &str| if chars == 0 { 1 } else { line.chars().count().div_ceil(chars).max(1) };
            self.shown_lines = text.lines().map(rows).sum();
            return;
        }
        let (line, (last, since)) = (text.lines().next().unwrap_or_default(), &self.logged);
        let words = |line: &str| line.replace(|letter: char| letter.is_ascii_digit(), "");
        if line != last && since.elapsed() >= LOG_INTERVAL * if words(line) == words(last) { 5 } else { 1 } {
            self.note(line);
            self.logged = (line.to_owned(), Instant::now());
        }
    }

    /// Takes away what progress shows.
    pub(super) fn clear_progress(&mut self) {
        if self.shown_lines > 0 {
            // Each line is cleared, from the last one up.
            let up = "\x1b[1A\r\x1b[2K".repeat(self.shown_lines - 1);
            let _ = write!(io::stderr().lock(), "\r\x1b[2K{up}");
            self.shown_lines = 0;
        }
    }
}

/// Returns `true` if an error only says that nobody reads the results any more, as with `| head`.
pub(super) fn is_closed_pipe(error: &anyhow::Error) -> bool {
    let io = error.chain().find_map(|cause| cause.downcast_ref::<io::Error>());
    io.is_some_and(|error| error.kind() == io::ErrorKind::BrokenPipe)
}
