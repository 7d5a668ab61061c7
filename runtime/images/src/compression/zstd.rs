//! Decompresses Zstandard streams that consist of several frames.
//!
//! Tools that make layers seekable (`zstd:chunked`) write many frames, including skippable frames (RFC 8878 §3.1).
//! Memory use depends on the window size that the stream declares, which [`WINDOW_BYTES_MAX`] limits.

use std::io::{self, BufRead, Read};

use ruzstd::decoding::errors::{FrameDecoderError, ReadFrameHeaderError};
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};

/// Maximum window size. This is the default limit of the `zstd` command and is enough for level 22.
const WINDOW_BYTES_MAX: u64 = 128 << 20;

/// A reader that returns the decompressed bytes of all frames.
pub(crate) struct Frames<R> {
    source: R,
    decoder: FrameDecoder,
    /// Whether a frame has been started and its checksum has not been verified yet.
    inside: bool,
}

impl<R: BufRead> Frames<R> {
    pub(super) fn new(source: R) -> Self {
        let mut decoder = FrameDecoder::new();
        decoder.set_max_window_size(WINDOW_BYTES_MAX);
        Self { source, decoder, inside: false }
    }

    /// Starts the next frame. Returns `false` at the end of the stream.
    fn next_frame(&mut self) -> io::Result<bool> {
        while !self.at_end()? {
            match self.decoder.reset(&mut self.source) {
                Ok(()) => {
                    self.inside = true;
                    return Ok(true);
                }
                Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame { length, .. })) => {
                    let skipped = io::copy(&mut (&mut self.source).take(length.into()), &mut io::sink())?;
                    if skipped < u64::from(length) {
                        return Err(io::ErrorKind::UnexpectedEof.into());
                    }
                }
                Err(error) => return Err(self.broken(error)),
            }
        }
        Ok(false)
    }

    /// Decodes the next block, or verifies the checksum if the frame is complete.
    fn advance(&mut self) -> io::Result<()> {
        if !self.decoder.is_finished() {
            let decoded = self.decoder.decode_blocks(&mut self.source, BlockDecodingStrategy::UptoBlocks(1));
            return decoded.map(drop).map_err(|error| self.broken(error));
        }

        self.inside = false;
        let declared = self.decoder.get_checksum_from_data();
        if declared.is_some() && declared != self.decoder.get_calculated_checksum() {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "a zstd frame has a wrong checksum"));
        }
        Ok(())
    }

    fn at_end(&mut self) -> io::Result<bool> {
        loop {
            match self.source.fill_buf() {
                Ok(rest) => return Ok(rest.is_empty()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Converts a decoder error to an I/O error. The decoder does not distinguish truncation from corruption.
    fn broken(&mut self, error: FrameDecoderError) -> io::Error {
        match self.at_end() {
            Ok(true) => io::Error::new(io::ErrorKind::UnexpectedEof, error),
            Ok(false) | Err(_) => io::Error::new(io::ErrorKind::InvalidData, error),
        }
    }
}

impl<R: BufRead> Read for Frames<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            if self.decoder.can_collect() > 0 {
                return self.decoder.read(buffer);
            }
            if self.inside {
                self.advance()?;
            } else if !self.next_frame()? {
                return Ok(0);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use ruzstd::encoding::{CompressionLevel, compress_to_vec};

    use super::*;

    fn plain(packed: &[u8]) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        Frames::new(packed).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    fn frame(text: &[u8]) -> Vec<u8> {
        compress_to_vec(text, CompressionLevel::Fastest)
    }

    #[test]
    fn frames_are_concatenated_or_skipped() {
        let text = b"the quick brown fox ".repeat(50_000);
        let skipped = [&0x184D_2A50_u32.to_le_bytes()[..], &3_u32.to_le_bytes(), b"abc"].concat();
        let packed = [&skipped[..], &frame(&text), &skipped, &frame(b"second"), &frame(b""), &skipped].concat();
        assert_eq!(plain(&packed).unwrap(), [&text[..], b"second"].concat());
    }

    #[test]
    fn corrupt_input_never_panics() {
        let packed = frame(&b"the quick brown fox ".repeat(1_000));
        for end in 1..packed.len() {
            assert_eq!(plain(&packed[..end]).unwrap_err().kind(), io::ErrorKind::UnexpectedEof, "{end}");
        }

        for at in 0..packed.len() {
            let mut changed = packed.clone();
            changed[at] ^= 0x55;
            let _ = plain(&changed);
        }

        assert!(plain(&[&packed[..], b"trailer of another kind"].concat()).is_err());
    }

    #[test]
    fn huge_window_is_rejected() {
        // A frame header without a size: magic number, descriptor 0, window descriptor of 2^41 bytes.
        let error = plain(&[0x28, 0xb5, 0x2f, 0xfd, 0, 31 << 3, 1, 0, 0]).unwrap_err();
        assert!(error.to_string().contains("indow"), "{error}");
    }
}
