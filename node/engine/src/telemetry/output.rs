//! Writes the log on a thread of its own, because standard error can be a file or a journal on a disk that hangs.
//!
//! A caller normally waits for its line, so that lines stay in order and are not lost when the daemon exits.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;

/// A longer wait would delay the response to a probe too much.
const WAIT_MAX: Duration = Duration::from_millis(100);
/// The number of lines that are kept while the output hangs. Further lines are dropped.
const LINES_MAX: usize = 4_096;

pub(super) struct Output {
    lines: SyncSender<Line>,
    is_stalled: Arc<AtomicBool>,
}

struct Line {
    text: Vec<u8>,
    /// Dropped when the line has been written.
    _written: SyncSender<()>,
}

impl Output {
    pub(super) fn start(mut destination: impl Write + Send + 'static) -> io::Result<Self> {
        let (lines, queue) = sync_channel::<Line>(LINES_MAX);
        let is_stalled = Arc::new(AtomicBool::new(false));
        let output = Self { lines, is_stalled: Arc::clone(&is_stalled) };

        std::thread::Builder::new().name("shoal-log".to_owned()).spawn(move || {
            for line in queue {
                // There is no other place to report this error.
                let _ = destination.write_all(&line.text);
                is_stalled.store(false, Ordering::Relaxed);
            }
        })?;
        Ok(output)
    }
}

impl Write for &Output {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        let (written, finished) = sync_channel(0);
        let is_queued = self.lines.try_send(Line { text: text.to_vec(), _written: written }).is_ok();

        if is_queued
            && !self.is_stalled.load(Ordering::Relaxed)
            && finished.recv_timeout(WAIT_MAX) == Err(RecvTimeoutError::Timeout)
        {
            self.is_stalled.store(true, Ordering::Relaxed);
        }
        Ok(text.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[test]
    fn lines_are_kept_while_the_destination_hangs() {
        // The lines do not fit into the pipe, which nobody reads yet.
        let (mut reader, writer) = io::pipe().unwrap();
        let output = Output::start(writer).unwrap();
        for _ in 0..LINES_MAX {
            (&output).write_all(&[b'x'; 100]).unwrap();
        }

        drop(output);
        assert_eq!(reader.read_to_end(&mut Vec::new()).unwrap(), LINES_MAX * 100);
    }
}
