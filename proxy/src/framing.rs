//! Detects HTTP/1.1 requests that have both `Content-Length` and `Transfer-Encoding`.
//!
//! hyper removes the first header from such a request, and closes the connection after the response. That is safe, but
//! it hides the conflict. To reject the request, the proxy looks at the header names while hyper reads them. A
//! pipelined request is not seen here, and only gets hyper's treatment.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::connection::Connection;
use crate::linger::Linger;

const NAME: &[u8] = b"content-length:";

/// A stream that sets [`Connection::has_content_length`] for the first head after each response.
pub(crate) struct Inspected<S> {
    stream: S,
    connection: Arc<Connection>,
    scanner: Scanner,
    linger: Linger,
}

#[derive(Default)]
struct Scanner {
    /// The start of the current line, and the number of bytes in it.
    line: [u8; NAME.len()],
    length: usize,
    has_started: bool,
    has_ended: bool,
    has_content_length: bool,
}

impl Scanner {
    fn scan(&mut self, bytes: &[u8]) {
        for part in bytes.split_inclusive(|byte| *byte == b'\n') {
            let count = part.len().min(NAME.len() - self.length);
            self.line[self.length..][..count].copy_from_slice(&part[..count]);
            self.length += count;
            if !part.ends_with(b"\n") {
                return;
            }

            let line = &self.line[..std::mem::take(&mut self.length)];
            let is_blank = matches!(line, b"\n" | b"\r\n");
            if is_blank && self.has_started {
                self.has_ended = true;
                return;
            }
            self.has_started |= !is_blank;
            self.has_content_length |= line.eq_ignore_ascii_case(NAME);
        }
    }
}

impl<S> Inspected<S> {
    pub(crate) fn new(stream: S, connection: Arc<Connection>) -> Self {
        Self { stream, connection, scanner: Scanner::default(), linger: Linger::default() }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Inspected<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;

        if !self.scanner.has_ended {
            self.scanner.scan(&buffer.filled()[before..]);
            self.connection.has_content_length.store(self.scanner.has_content_length, Relaxed);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Inspected<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.scanner = Scanner::default();
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { stream, connection, linger, .. } = self.get_mut();
        if !linger.has_started() {
            ready!(Pin::new(&mut *stream).poll_shutdown(cx))?;
        }
        if connection.has_body.load(Relaxed) { linger.poll(stream, cx).map(Ok) } else { Poll::Ready(Ok(())) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_is_found_at_any_split() {
        let in_head = "\r\nPOST / HTTP/1.1\r\nHost: a\r\nCONTENT-length: 3\r\n\r\nabc";
        let in_body = "POST / HTTP/1.1\r\nX-Content-Length: 1\r\n\r\n13\r\ncontent-length: 3\r\n";

        for (text, expected) in [(in_head, true), (in_body, false)] {
            for size in 1..=text.len() {
                let mut scanner = Scanner::default();
                for chunk in text.as_bytes().chunks(size) {
                    if !scanner.has_ended {
                        scanner.scan(chunk);
                    }
                }
                assert_eq!(scanner.has_content_length, expected, "{text:?} in chunks of {size}");
            }
        }
    }
}
