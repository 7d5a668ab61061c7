//! Connects the daemon to a shim.
//!
//! The socket is opened through a descriptor of the bundle directory, because its full path may be too long for a
//! Unix socket address.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::{UnixListener as StdUnixListener, UnixStream as StdUnixStream};
use std::path::Path;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

use super::super::bundle;
use super::super::protocol::{Greeting, LINE_BYTES_MAX, Reply, Request, line};

/// A connection to a shim. Dropping it does not affect the container.
#[derive(Debug)]
pub(super) struct ShimConnection {
    stream: UnixStream,
    received: Vec<u8>,
}

impl ShimConnection {
    /// Connects and reads the greeting. An error means that the shim has exited or is about to exit.
    pub(super) async fn connect(bundle: &Path) -> io::Result<(Self, Greeting)> {
        let mut connection = Self { stream: connect(bundle).await?, received: Vec::new() };
        let greeting = connection.read().await?;
        Ok((connection, greeting))
    }

    /// Wraps a connection without reading a greeting.
    pub(super) fn from_std(stream: StdUnixStream) -> io::Result<Self> {
        stream.set_nonblocking(true)?;
        Ok(Self { stream: UnixStream::from_std(stream)?, received: Vec::new() })
    }

    /// Waits for the shim's next message. This is cancel-safe.
    pub(super) async fn next<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        self.read().await
    }

    pub(super) async fn request(&mut self, request: &Request) -> io::Result<Reply> {
        self.stream.write_all(&line(request)).await?;
        self.read().await
    }

    /// Waits until the shim exits.
    pub(super) async fn closed(mut self) {
        let mut ignored = [0; 64];
        while !matches!(self.stream.read(&mut ignored).await, Ok(0) | Err(_)) {}
    }

    async fn read<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        loop {
            if let Some(end) = self.received.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.received.drain(..=end).collect();
                return Ok(serde_json::from_slice(&line)?);
            }

            if self.received.len() > LINE_BYTES_MAX {
                return Err(io::ErrorKind::FileTooLarge.into());
            }
            if self.stream.read_buf(&mut self.received).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }
}

/// Creates the socket on which a bundle's shim will listen.
///
/// The socket exists before the shim starts. The next daemon can therefore find every shim, even a shim that was
/// still starting when this daemon was killed.
pub(super) fn listen(bundle: &Path) -> io::Result<StdUnixListener> {
    let directory = open(bundle)?;
    StdUnixListener::bind(format!("/proc/self/fd/{}/{}", directory.as_raw_fd(), bundle::SOCKET))
}

/// Connects synchronously. Blocks if the shim's listen backlog is full.
pub(super) fn connect_std(bundle: &Path) -> io::Result<StdUnixStream> {
    let directory = open(bundle)?;
    StdUnixStream::connect(format!("/proc/self/fd/{}/{}", directory.as_raw_fd(), bundle::SOCKET))
}

fn open(bundle: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).custom_flags(libc::O_PATH | libc::O_DIRECTORY).open(bundle)
}

async fn connect(bundle: &Path) -> io::Result<UnixStream> {
    let directory = open(bundle)?;
    UnixStream::connect(format!("/proc/self/fd/{}/{}", directory.as_raw_fd(), bundle::SOCKET)).await
}

/// Kills an unresponsive shim. The PID comes from the socket's peer credentials, so it cannot be stale.
pub(super) async fn kill_shim(bundle: &Path) -> io::Result<()> {
    let pid = connect(bundle).await?.peer_cred()?.pid();
    let pid = pid.filter(|pid| *pid > 1 && u32::try_from(*pid).is_ok_and(|pid| pid != std::process::id()));
    let pid = pid.ok_or_else(|| io::Error::other("the shim's PID is not known in this PID namespace"))?;

    // Until the shim calls `listen`, the credentials name the daemon that created the socket, which may have exited.
    let command = std::fs::read(format!("/proc/{pid}/cmdline"))?;
    if command.split(|byte| *byte == 0).nth(1) != Some(b"shim") {
        return Err(io::Error::other("the shim has not taken over its socket yet"));
    }

    // The group includes a `mount` program that the shim waits for.
    Ok(killpg(Pid::from_raw(pid), Signal::SIGKILL)?)
}
