//! Copies a container's output to attached clients. Each copy is called a tap. A slow tap never blocks the container.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::OwnedFd;

use nix::fcntl::{FcntlArg, OFlag, fcntl};

/// Maximum number of taps on one stream.
const TAPS_MAX: usize = 64;

/// The pipes that one stream is copied to.
#[derive(Default)]
pub(super) struct Taps(Vec<File>);

impl Taps {
    /// Adds a pipe that receives all future output.
    pub(super) fn add(&mut self, pipe: OwnedFd) -> io::Result<()> {
        if self.0.len() >= TAPS_MAX {
            return Err(io::Error::other(format!("{TAPS_MAX} clients are already attached")));
        }

        let pipe = File::from(pipe);
        fcntl(&pipe, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
        self.0.push(pipe);
        Ok(())
    }

    /// Writes output to all pipes, and closes any pipe whose reader has disconnected or is too slow.
    pub(super) fn copy(&mut self, piece: &[u8]) {
        self.0.retain_mut(|pipe| pipe.write_all(piece).is_ok());
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[test]
    fn slow_reader_is_disconnected() {
        let (slow, slow_end) = io::pipe().unwrap();
        let (mut quick, quick_end) = io::pipe().unwrap();
        let (gone, gone_end) = io::pipe().unwrap();
        drop(gone);
        let mut taps = Taps::default();
        for end in [slow_end.into(), quick_end.into(), gone_end.into()] {
            taps.add(end).unwrap();
        }

        let piece = [7; 4096];
        let mut read = [0; 4096];
        for _ in 0..64 {
            taps.copy(&piece);
            quick.read_exact(&mut read).unwrap();
            assert_eq!(read, piece);
        }
        assert_eq!(taps.0.len(), 1);

        let mut kept = Vec::new();
        (&slow).read_to_end(&mut kept).unwrap();
        assert!(!kept.is_empty() && kept.len() < 64 * piece.len(), "the slow reader gets buffered data, then EOF");

        for _ in taps.0.len()..TAPS_MAX {
            taps.add(io::pipe().unwrap().1.into()).unwrap();
        }
        assert!(taps.add(io::pipe().unwrap().1.into()).is_err());
    }
}
