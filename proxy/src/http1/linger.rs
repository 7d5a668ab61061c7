//! Closes an HTTP/1.1 connection without resetting it while the client is still sending a request body.
//!
//! Closing a socket with unread data sends a reset, and the client would lose an early response.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, ReadBuf};
use tokio::time::{Sleep, sleep};

const LINGER_MAX: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(crate) struct Linger(Option<Pin<Box<Sleep>>>);

impl Linger {
    pub(crate) fn has_started(&self) -> bool {
        self.0.is_some()
    }

    /// Discards input until the client closes the connection or the time is up.
    pub(crate) fn poll(&mut self, stream: &mut (impl AsyncRead + Unpin), cx: &mut Context<'_>) -> Poll<()> {
        let deadline = self.0.get_or_insert_with(|| Box::pin(sleep(LINGER_MAX)));
        let mut bytes = [0; 8_192];

        while deadline.as_mut().poll(cx).is_pending() {
            let mut buffer = ReadBuf::new(&mut bytes);
            let read = std::task::ready!(Pin::new(&mut *stream).poll_read(cx, &mut buffer));
            if read.is_err() || buffer.filled().is_empty() {
                break;
            }
        }
        Poll::Ready(())
    }
}
