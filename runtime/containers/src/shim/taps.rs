//! Copies a container's output to attached clients. Each copy is called a tap.
//!
//! No output is dropped. While a tap has unsent bytes, the shim does not read the stream, so the container waits for
//! the slowest client. The shim itself keeps serving requests.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::{AsFd, OwnedFd};

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

/// Maximum number of taps on one stream.
const TAPS_MAX: usize = 64;

/// The pipes that one stream is copied to.
#[derive(Default)]
pub(super) struct Taps(Vec<Tap>);

struct Tap {
    pipe: File,
    unsent: Vec<u8>,
}

impl Taps {
    /// Adds a pipe that receives all future output.
    pub(super) fn add(&mut self, pipe: OwnedFd) -> io::Result<()> {
        self.0.retain(Tap::has_reader);
        if self.0.len() >= TAPS_MAX {
            return Err(io::Error::other(format!("{TAPS_MAX} clients are already attached")));
        }

        let pipe = File::from(pipe);
        fcntl(&pipe, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
        self.0.push(Tap { pipe, unsent: Vec::new() });
        Ok(())
    }

    /// Writes output to all pipes, and keeps the part that does not fit.
    pub(super) fn copy(&mut self, piece: &[u8]) {
        for tap in &mut self.0 {
            tap.unsent.extend_from_slice(piece);
        }
        self.flush();
    }

    /// Writes unsent output without blocking, and closes any pipe whose reader has disconnected.
    pub(super) fn flush(&mut self) {
        self.0.retain_mut(|tap| tap.flush().is_ok());
    }

    pub(super) fn is_blocked(&self) -> bool {
        self.blocked().next().is_some()
    }

    /// Returns the pipes that have unsent output.
    pub(super) fn blocked(&self) -> impl Iterator<Item = PollFd<'_>> {
        self.0.iter().filter(|tap| !tap.unsent.is_empty()).map(|tap| PollFd::new(tap.pipe.as_fd(), PollFlags::POLLOUT))
    }

    /// Takes over the taps of an ended stream that have unsent output, and closes the others.
    pub(super) fn keep_unsent(&mut self, ended: Self) {
        self.0.extend(ended.0.into_iter().filter(|tap| !tap.unsent.is_empty()));
    }

    /// Blocks until every reader has received its output or has disconnected.
    pub(super) fn finish(mut self) {
        while self.is_blocked() {
            let polled = poll(&mut self.blocked().collect::<Vec<_>>(), PollTimeout::NONE);
            if polled.is_err_and(|errno| errno != Errno::EINTR) {
                return;
            }

            self.flush();
            self.0.retain(|tap| !tap.unsent.is_empty());
        }
    }
}

impl Tap {
    fn flush(&mut self) -> io::Result<()> {
        while !self.unsent.is_empty() {
            match self.pipe.write(&self.unsent) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                written => drop(self.unsent.drain(..written?)),
            }
        }
        Ok(())
    }

    fn has_reader(&self) -> bool {
        // A pipe without a reader reports an error event.
        poll(&mut [PollFd::new(self.pipe.as_fd(), PollFlags::empty())], PollTimeout::ZERO) != Ok(1)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[test]
    fn slow_reader_receives_everything() {
        let (mut slow, end) = io::pipe().unwrap();
        let mut taps = Taps::default();
        taps.add(end.into()).unwrap();

        let sent: Vec<u8> = (0..=250).cycle().take(2 << 20).collect();
        taps.copy(&sent);
        assert!(taps.is_blocked());

        let finishing = std::thread::spawn(move || taps.finish());
        let mut received = Vec::new();
        slow.read_to_end(&mut received).unwrap();
        finishing.join().unwrap();
        assert!(received == sent);
    }

    #[test]
    fn only_connected_readers_count_towards_the_limit() {
        let mut taps = Taps::default();
        for _ in 0..2 * TAPS_MAX {
            taps.add(io::pipe().unwrap().1.into()).unwrap();
        }

        let (_reader, end) = io::pipe().unwrap();
        assert!((0..=TAPS_MAX).any(|_| taps.add(end.try_clone().unwrap().into()).is_err()));
    }
}
