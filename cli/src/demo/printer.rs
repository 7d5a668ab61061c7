//! Prints the demo's progress: one line per step, prefixed with the elapsed time.

use std::fmt::Display;
use std::io::{self, Write};
use std::time::{Duration, Instant};

/// Prints progress to standard output.
#[derive(Debug)]
pub(super) struct Printer {
    started: Instant,
}

impl Printer {
    /// Starts the clock.
    pub(super) fn new() -> Self {
        Self { started: Instant::now() }
    }

    /// Prints a step with the elapsed time.
    pub(super) fn step(&self, text: impl Display) {
        self.print(&format!("[{:5.1} s] {text}", self.started.elapsed().as_secs_f64()));
    }

    /// Prints indented details of the previous step.
    pub(super) fn detail(&self, text: impl Display) {
        for line in text.to_string().lines() {
            self.print(&format!("          {line}"));
        }
    }

    /// Prints a line without a prefix.
    pub(super) fn print(&self, line: &str) {
        // A closed pipe must not prevent the demo from cleaning up.
        let _ = writeln!(io::stdout().lock(), "{}", line.trim_end());
    }
}

/// Formats a duration in seconds.
pub(super) fn seconds(span: Duration) -> String {
    format!("{:.2} s", span.as_secs_f64())
}

/// Formats a size in MiB.
pub(super) fn mebibytes(bytes: u64) -> String {
    format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20))
}
