//! Reads a stream on a separate thread, so that decompression overlaps with hashing and writing.
//!
//! The reader returns the same bytes and errors as the source. A few chunks are buffered, and their memory is reused.
//! If the thread panics, the reader returns an error.

use std::{
    io::{self, Read},
    sync::mpsc::{Receiver, Sender, SyncSender, channel, sync_channel},
    thread,
};

/// The chunk size is large enough to make the handover cheap, and small enough to fit in the CPU cache.
const CHUNK_BYTES: usize = 128 << 10;
/// Maximum number of queued chunks, in addition to the chunk being filled and the chunk being read.
const CHUNKS_WAITING_MAX: usize = 4;

/// A reader whose data is produced by a background thread.
pub(super) struct ReadAhead {
    /// An empty chunk marks the end of the stream. If the channel closes before that, the thread has panicked.
    chunks: Receiver<io::Result<Vec<u8>>>,
    spent: Sender<Vec<u8>>,
    current: Vec<u8>,
    position: usize,
    ended: bool,
}

impl ReadAhead {
    /// Starts the thread. It exits at the end of the stream, or after its next chunk once the reader is dropped.
    pub(super) fn new(source: impl Read + Send + 'static) -> io::Result<Self> {
        let (filled, chunks) = sync_channel(CHUNKS_WAITING_MAX);
        let (spent, empty) = channel();
        thread::Builder::new().name("shoal-unpack".to_owned()).spawn(move || fill(source, &filled, &empty))?;
        Ok(Self { chunks, spent, current: Vec::new(), position: 0, ended: false })
    }

    fn next_chunk(&mut self) -> io::Result<()> {
        let panicked = || io::Error::other("the decompression thread panicked");
        let next = self.chunks.recv().map_err(|_| panicked())??;
        self.ended = next.is_empty();
        self.position = 0;
        // Return the old buffer for reuse. This fails if the thread has already exited.
        let _ = self.spent.send(std::mem::replace(&mut self.current, next));
        Ok(())
    }
}

impl Read for ReadAhead {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.position == self.current.len() && !self.ended {
            self.next_chunk()?;
        }

        let rest = &self.current[self.position..];
        let count = rest.len().min(buffer.len());
        buffer[..count].copy_from_slice(&rest[..count]);
        self.position += count;
        Ok(count)
    }
}

fn fill(mut source: impl Read, filled: &SyncSender<io::Result<Vec<u8>>>, empty: &Receiver<Vec<u8>>) {
    loop {
        let mut chunk = empty.try_recv().unwrap_or_default();
        chunk.resize(CHUNK_BYTES, 0);
        let (count, failed) = fill_chunk(&mut source, &mut chunk);
        chunk.truncate(count);

        let ended = count == 0 || failed.is_some();
        if (count > 0 || failed.is_none()) && filled.send(Ok(chunk)).is_err() {
            return;
        }
        if let Some(error) = failed {
            // The reader may have been dropped.
            let _ = filled.send(Err(error));
        }
        if ended {
            return;
        }
    }
}

/// Reads until the chunk is full, the stream ends or an error occurs. Returns the byte count and the error, if any.
fn fill_chunk(source: &mut impl Read, chunk: &mut [u8]) -> (usize, Option<io::Error>) {
    let mut count = 0;
    while count < chunk.len() {
        match source.read(&mut chunk[count..]) {
            Ok(0) => break,
            Ok(more) => count += more,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return (count, Some(error)),
        }
    }
    (count, None)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(source: impl Read + Send + 'static) -> (Vec<u8>, Option<io::ErrorKind>) {
        let mut bytes = Vec::new();
        let end = ReadAhead::new(source).unwrap().read_to_end(&mut bytes);
        (bytes, end.err().map(|error| error.kind()))
    }

    /// Returns `remaining` bytes and then fails or panics.
    struct Failing {
        remaining: usize,
        panics: bool,
    }

    impl Read for Failing {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            if self.remaining == 0 {
                assert!(!self.panics, "intentional panic");
                return Err(io::ErrorKind::InvalidData.into());
            }

            let count = self.remaining.min(buffer.len()).min(1000);
            self.remaining -= count;
            buffer[..count].fill(7);
            Ok(count)
        }
    }

    #[test]
    fn all_bytes_arrive_before_an_error() {
        for length in [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES * 9 + 1] {
            assert_eq!(read(io::Cursor::new(vec![7; length])), (vec![7; length], None), "{length}");
            let failed = read(Failing { remaining: length, panics: false });
            assert_eq!(failed, (vec![7; length], Some(io::ErrorKind::InvalidData)), "{length}");
        }
    }

    #[test]
    fn panic_is_reported_as_an_error() {
        let failed = read(Failing { remaining: CHUNK_BYTES, panics: true });
        assert_eq!(failed, (vec![7; CHUNK_BYTES], Some(io::ErrorKind::Other)));
    }

    #[test]
    fn dropping_the_reader_stops_the_thread() {
        let (sender, receiver) = channel::<()>();
        struct Endless(#[expect(dead_code, reason = "dropped with the thread")] Sender<()>);
        impl Read for Endless {
            fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
                Ok(buffer.len())
            }
        }

        drop(ReadAhead::new(Endless(sender)).unwrap());
        assert!(receiver.recv().is_err());
    }
}
