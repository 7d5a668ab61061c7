//! Copies data between a client and a task.
//!
//! Data is removed from one socket only after the other socket has accepted it. The sockets therefore hold the whole
//! state of a connection, and another process can take over at any moment.

use std::cell::RefCell;
use std::future::pending;
use std::io;
use std::net::Shutdown;
use std::os::fd::AsRawFd;
use std::pin::pin;
use std::time::Duration;

use nix::sys::socket::{MsgFlags, recv};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::Interest;
use tokio::net::TcpStream;

/// The size of the copy buffer.
const CHUNK_BYTES: usize = 64 * 1024;
/// TCP keepalive: the idle time before the first probe, and the number of probes before the connection is dropped.
const KEEPALIVE_IDLE: Duration = Duration::from_mins(1);
const KEEPALIVE_PROBES: u32 = 4;

thread_local! {
    static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; CHUNK_BYTES]);
}

/// A proxied connection. Dropping it resets both sides, unless both have closed the connection.
#[derive(Debug)]
pub(crate) struct Splice {
    pub(super) client: TcpStream,
    pub(super) task: TcpStream,
}

impl Splice {
    pub fn new(client: TcpStream, task: TcpStream) -> io::Result<Self> {
        for side in [&client, &task] {
            set_reset_on_drop(side, true);
            side.set_nodelay(true)?;
            let alive = TcpKeepalive::new()
                .with_time(KEEPALIVE_IDLE)
                .with_interval(KEEPALIVE_IDLE / 4)
                .with_retries(KEEPALIVE_PROBES);
            SockRef::from(side).set_tcp_keepalive(&alive)?;
        }
        Ok(Self { client, task })
    }

    /// Copies data in both directions until both sides have closed the connection, one side fails, or `is_gone`
    /// completes and all of the task's data has been read. No data is lost if the future is dropped.
    pub async fn run(&self, is_gone: impl Future<Output = ()>) -> io::Result<()> {
        tokio::try_join!(copy(&self.client, &self.task, pending()), copy(&self.task, &self.client, is_gone))?;

        set_reset_on_drop(&self.client, false);
        set_reset_on_drop(&self.task, false);
        Ok(())
    }
}

/// Selects whether dropping the stream sends a reset instead of closing the connection normally.
pub(super) fn set_reset_on_drop(stream: &TcpStream, reset: bool) {
    let _ = SockRef::from(stream).set_linger(reset.then_some(Duration::ZERO));
}

/// Copies data in one direction until end of stream or `is_gone`.
async fn copy(from: &TcpStream, to: &TcpStream, is_gone: impl Future<Output = ()>) -> io::Result<()> {
    let mut is_gone = pin!(is_gone);
    loop {
        tokio::select! {
            biased;
            ready = from.readable() => ready?,
            () = &mut is_gone => return Err(io::ErrorKind::ConnectionReset.into()),
        }
        to.writable().await?;

        match BUFFER.with_borrow_mut(|buffer| transfer(from, to, buffer)) {
            Ok(0) => break,
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
            Ok(_) | Err(_) => tokio::task::consume_budget().await,
        }
    }

    match SockRef::from(to).shutdown(Shutdown::Write) {
        // The process that had the connection before may have done this already.
        Err(error) if error.kind() == io::ErrorKind::NotConnected => Ok(()),
        result => result,
    }
}

/// Moves as much data as `to` accepts without blocking. Returns 0 at the end of the stream.
fn transfer(from: &TcpStream, to: &TcpStream, buffer: &mut [u8]) -> io::Result<usize> {
    let length = from.try_io(Interest::READABLE, || Ok(recv(from.as_raw_fd(), buffer, MsgFlags::MSG_PEEK)?))?;
    if length == 0 {
        return Ok(0);
    }

    let written = to.try_write(&buffer[..length])?;
    // On a TCP socket, this flag discards the data without copying it again.
    Ok(recv(from.as_raw_fd(), &mut buffer[..written], MsgFlags::MSG_TRUNC)?)
}
