//! The TCP stream of an HTTP/2 connection to a task, which fails if the task is unreachable but not if it is paused.
//!
//! `TCP_USER_TIMEOUT` also ends a connection whose peer has a full receive buffer. HTTP/2's flow control does not
//! prevent that, because servers offer windows that exceed that buffer. The stream therefore suspends the timeout for
//! as long as the task's kernel reports a full buffer.

use std::io::{self, IoSlice};
use std::os::fd::AsRawFd;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use nix::libc;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

use super::UNACKNOWLEDGED_MAX;

/// The time between two checks of the task's buffer. It leaves most of [`UNACKNOWLEDGED_MAX`] for a late check.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// The position of `tcpi_snd_wnd` in a `tcp_info`, which has had this field since Linux 5.4.
const SEND_WINDOW_OFFSET: usize = 228;

pub(super) struct MultiplexedStream {
    stream: TcpStream,
    checks: Interval,
    is_task_full: bool,
}

impl MultiplexedStream {
    /// Wraps a stream that has the timeout [`UNACKNOWLEDGED_MAX`].
    pub(super) fn new(stream: TcpStream) -> Self {
        let mut checks = interval_at(Instant::now() + CHECK_INTERVAL, CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self { stream, checks, is_task_full: false }
    }

    /// Adapts the timeout if a check is due, and returns the stream. The next check wakes the caller.
    fn checked(&mut self, cx: &mut Context<'_>) -> io::Result<Pin<&mut TcpStream>> {
        while self.checks.poll_tick(cx).is_ready() {
            let is_task_full = send_window(&self.stream)? == 0;
            if is_task_full != self.is_task_full {
                SockRef::from(&self.stream).set_tcp_user_timeout((!is_task_full).then_some(UNACKNOWLEDGED_MAX))?;
                self.is_task_full = is_task_full;
            }
        }
        Ok(Pin::new(&mut self.stream))
    }
}

/// Returns the number of bytes for which the peer has last announced room.
#[expect(unsafe_code, reason = "neither nix nor socket2 reads TCP_INFO")]
fn send_window(stream: &TcpStream) -> io::Result<u32> {
    let mut info = [0_u32; SEND_WINDOW_OFFSET / 4 + 1];
    let mut length = size_of_val(&info) as libc::socklen_t;
    // SAFETY: The kernel writes at most `length` bytes to `info`, and any bytes are valid integers.
    let result = unsafe {
        libc::getsockopt(
            stream.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            info.as_mut_ptr().cast(),
            &raw mut length,
        )
    };
    nix::errno::Errno::result(result)?;
    Ok(info[SEND_WINDOW_OFFSET / 4])
}

impl AsyncRead for MultiplexedStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.checked(cx)?.poll_read(cx, buffer)
    }
}

impl AsyncWrite for MultiplexedStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.checked(cx)?.poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.checked(cx)?.poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::super::limit_silence;
    use super::*;

    /// Returns the proxy's and the task's end of a connection.
    async fn connection() -> (MultiplexedStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        limit_silence(&stream).unwrap();
        (MultiplexedStream::new(stream), listener.accept().await.unwrap().0)
    }

    #[tokio::test]
    async fn paused_task_is_kept_and_unreachable_task_is_not() {
        let paused = async {
            let (mut proxy, mut task) = connection().await;
            let body = vec![0; 1 << 20];
            let resuming = async {
                tokio::time::sleep(UNACKNOWLEDGED_MAX + CHECK_INTERVAL).await;
                task.read_exact(&mut body.clone()).await?;
                task.write_u8(7).await
            };
            let calling = async {
                proxy.write_all(&body).await?;
                proxy.read_u8().await
            };
            tokio::try_join!(resuming, calling).unwrap();
        };

        let unreachable = async {
            let (mut proxy, task) = connection().await;
            // This filter drops every packet.
            SockRef::from(&task).attach_filter(&[socket2::SockFilter::new(6, 0, 0, 0)]).unwrap();
            proxy.write_u8(7).await.unwrap();
            let read = tokio::time::timeout(4 * UNACKNOWLEDGED_MAX, proxy.read_u8()).await.unwrap();
            assert_eq!(read.unwrap_err().kind(), io::ErrorKind::TimedOut);
        };
        tokio::join!(paused, unreachable);
    }
}
