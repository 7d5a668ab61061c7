//! Percent-encodes the characters of a request target that clients send but the `http` crate rejects.
//!
//! Browsers encode them, but `curl` sends `?q=up{job="a"}` as it was typed. The crate has no setting for this, so the
//! target must be repaired before it is parsed.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, ReadBuf};

/// Appends a target to `output`, and encodes it as a browser would.
pub(crate) fn encode(target: &[u8], output: &mut Vec<u8>) {
    let mut is_query = false;
    for byte in target {
        is_query |= *byte == b'?';
        match byte {
            b'"' if is_query => output.extend(b"%22"),
            b'`' if !is_query => output.extend(b"%60"),
            b'<' => output.extend(b"%3C"),
            b'>' => output.extend(b"%3E"),
            _ => output.push(*byte),
        }
    }
}

/// Finds the targets in the bytes that a client sends.
pub(crate) trait Scan {
    /// Appends `input` to `output` with encoded targets. An incomplete part may be kept for the next call.
    fn scan(&mut self, input: &[u8], output: &mut Vec<u8>);

    /// Consumes `length` bytes and returns `true`, if they need no scan because they belong to a body.
    fn skip(&mut self, length: usize) -> bool;
}

/// Reads a stream through a scanner.
#[derive(Default)]
pub(crate) struct Reader<T> {
    pub(crate) scanner: T,
    /// The scanned bytes for which the caller has had no room yet.
    output: Vec<u8>,
}

impl<T: Scan> Reader<T> {
    pub(crate) fn poll_read(
        &mut self,
        stream: &mut (impl AsyncRead + Unpin),
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        while self.output.is_empty() {
            ready!(Pin::new(&mut *stream).poll_read(cx, buffer))?;
            let input = &buffer.filled()[start..];
            if input.is_empty() || self.scanner.skip(input.len()) {
                return Poll::Ready(Ok(()));
            }

            self.output.reserve(input.len());
            self.scanner.scan(input, &mut self.output);
            buffer.set_filled(start);
        }

        let count = self.output.len().min(buffer.remaining());
        buffer.put_slice(&self.output[..count]);
        self.output = self.output[count..].to_vec();
        Poll::Ready(Ok(()))
    }
}

/// Checks that a scanner's output does not depend on how its input is split.
#[cfg(test)]
pub(crate) fn assert_scans<T: Scan + Default>(input: &[u8], expected: &[u8]) {
    for size in 1..=input.len() {
        let mut scanner = T::default();
        let mut output = Vec::new();
        for chunk in input.chunks(size) {
            if scanner.skip(chunk.len()) {
                output.extend(chunk);
            } else {
                scanner.scan(chunk, &mut output);
            }
        }
        assert_eq!(output.escape_ascii().to_string(), expected.escape_ascii().to_string(), "chunks of {size}");
    }
}
