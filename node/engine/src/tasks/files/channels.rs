//! Adapts the channels of a session to blocking reads and writes, for a thread that has entered the async runtime.

use std::io::{self, Read, Write};
use std::time::Duration;

use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::tasks::{PIECE_BYTES_MAX, SessionInput, SessionOutput};

/// A transfer fails if its client stalls for this long, because it keeps a stopped container from starting.
const STALL_MAX: Duration = Duration::from_mins(2);

pub(super) struct Input {
    /// `None` after the end of the input.
    channel: Option<mpsc::Receiver<SessionInput>>,
    unread: Bytes,
}

pub(super) struct Output(pub(super) mpsc::Sender<SessionOutput>);

impl Input {
    pub(super) fn new(channel: mpsc::Receiver<SessionInput>) -> Self {
        Self { channel: Some(channel), unread: Bytes::new() }
    }
}

impl Read for Input {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.unread.is_empty()
            && let Some(channel) = &mut self.channel
        {
            match Handle::current().block_on(timeout(STALL_MAX, channel.recv()))? {
                Some(SessionInput::Data(piece)) => self.unread = piece,
                Some(SessionInput::Resize(_)) => {}
                Some(SessionInput::End) | None => self.channel = None,
            }
        }

        let length = buffer.len().min(self.unread.len());
        buffer[..length].copy_from_slice(&self.unread.split_to(length));
        Ok(length)
    }
}

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = bytes.len().min(PIECE_BYTES_MAX);
        let piece = SessionOutput::Stdout(Bytes::copy_from_slice(&bytes[..length]));
        Handle::current().block_on(self.0.send_timeout(piece, STALL_MAX)).map_err(io::Error::other)?;
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
