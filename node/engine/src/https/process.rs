//! Starts proxy processes, finds the ones that are already running, and sends them commands.
//!
//! Each process has its own control socket, so a daemon that was killed while it replaced the proxy leaves none that
//! the next daemon cannot find.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::net::TcpListener;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use shoal_proxy::control::{self, Command, Status};
use shoal_sys::random::random;
use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;
use tokio::time::timeout;

/// How long a process may take to answer a command. After that it counts as hung.
const ANSWER_WAIT_MAX: Duration = Duration::from_secs(15);
/// The empty directory that becomes the root directory of the processes.
const ROOT: &str = "root";
const SOCKET_EXTENSION: &str = "sock";
/// Do not use the executable's path, because an upgrade may already have replaced that file.
const EXECUTABLE: &str = "/proc/self/exe";

/// A connection to a proxy process. Dropping it leaves the process running.
pub(super) struct ProxyProcess {
    stream: UnixStream,
    socket: PathBuf,
    pidfd: OwnedFd,
    /// Whether the process runs this daemon's binary and has not been retired.
    pub(super) is_current: bool,
}

impl ProxyProcess {
    /// Connects to all running processes, and returns them with their listening sockets.
    pub(super) async fn find_all(directory: &Path) -> Vec<(Self, Vec<TcpListener>)> {
        let paths = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
        let mut found = Vec::new();

        for socket in paths.filter(|path| path.extension().is_some_and(|extension| extension == SOCKET_EXTENSION)) {
            match Self::connect(&socket).await {
                Ok(process) => found.push(process),
                // The process has exited. A file that cannot be removed is only tried again by the next daemon.
                Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => drop(fs::remove_file(socket)),
                Err(error) => tracing::warn!(%error, socket = %socket.display(), "cannot connect to an HTTPS proxy"),
            }
        }
        found
    }

    /// Starts a process that has no routes and does not listen yet.
    pub(super) async fn start(directory: &Path) -> io::Result<Self> {
        let root = directory.join(ROOT);
        DirBuilder::new().recursive(true).mode(0o700).create(&root)?;
        let socket = directory.join(format!("{:08x}.{SOCKET_EXTENSION}", u32::from_le_bytes(random())));
        let (_directory, address) = short_address(&socket)?;
        let listener = OwnedFd::from(UnixListener::bind(address)?);

        let mut command = tokio::process::Command::new(EXECUTABLE);
        command.arg0("shoal").args([shoal_proxy::process::ARGUMENT, &own_build()?]);
        command.env_clear().current_dir(root).process_group(0);
        let spawned = command.stdin(listener).stdout(Stdio::null()).stderr(Stdio::piped()).spawn();
        // The command still holds the listener, which would hide an early exit of the process.
        drop(command);

        let mut child = spawned.inspect_err(|_| drop(fs::remove_file(&socket)))?;
        match Self::connect(&socket).await {
            Ok((process, _)) => {
                tokio::spawn(async move {
                    if let Ok(output) = child.wait_with_output().await
                        && !output.status.success()
                    {
                        let message = String::from_utf8_lossy(&output.stderr);
                        tracing::warn!(status = %output.status, %message, "the HTTPS proxy has exited");
                    }
                });
                Ok(process)
            }
            Err(error) => {
                fs::remove_file(&socket)?;
                child.start_kill()?;
                let message = child.wait_with_output().await?.stderr;
                Err(if message.is_empty() { error } else { io::Error::other(String::from_utf8_lossy(&message).trim()) })
            }
        }
    }

    async fn connect(socket: &Path) -> io::Result<(Self, Vec<TcpListener>)> {
        let (_directory, address) = short_address(socket)?;
        let mut stream = UnixStream::connect(address).await?;
        let (status, listeners) = exchange(&mut stream, &Command::Hello, &[]).await?;

        let pid = Pid::from_raw(status.pid).ok_or(io::ErrorKind::InvalidData)?;
        let pidfd = pidfd_open(pid, PidfdFlags::empty())?;
        let is_current = !status.is_retired && status.build == own_build()?;
        Ok((Self { stream, socket: socket.to_owned(), pidfd, is_current }, listeners))
    }

    pub(super) async fn send(&mut self, command: &Command, listeners: &[&TcpListener]) -> io::Result<Status> {
        Ok(exchange(&mut self.stream, command, listeners).await?.0)
    }

    /// Makes the process stop listening, and exit when its connections have ended or after `limit`.
    pub(super) async fn retire(&mut self, limit: Duration) {
        self.is_current = false;
        if self.send(&Command::Retire { within_ms: limit.as_millis() as u64 }, &[]).await.is_err() {
            self.kill();
        }
    }

    /// Waits until the process has exited. It sends nothing unless it is asked.
    pub(super) async fn exited(&mut self) {
        while self.stream.read(&mut [0]).await.is_ok_and(|length| length > 0) {}
    }

    /// Kills the process, and removes its control socket.
    pub(super) fn kill(&self) {
        // Both calls fail only if there is nothing left to do.
        let _ = pidfd_send_signal(&self.pidfd, Signal::KILL);
        let _ = fs::remove_file(&self.socket);
    }
}

async fn exchange(
    stream: &mut UnixStream,
    command: &Command,
    listeners: &[&TcpListener],
) -> io::Result<(Status, Vec<TcpListener>)> {
    let exchange = async {
        control::send(stream, command, listeners).await?;
        control::receive(stream).await
    };
    timeout(ANSWER_WAIT_MAX, exchange).await?
}

/// Returns a path to a socket that is valid while the returned directory is open. The address of a Unix socket has
/// at most 107 bytes, which the path of the data directory may exceed.
fn short_address(socket: &Path) -> io::Result<(File, PathBuf)> {
    let (directory, name) = socket.parent().zip(socket.file_name()).ok_or(io::ErrorKind::InvalidInput)?;
    let directory = File::open(directory)?;
    let address = Path::new("/proc/self/fd").join(directory.as_raw_fd().to_string()).join(name);
    Ok((directory, address))
}

/// Identifies the file that this process runs. The version is not enough, because it is the same for many builds.
fn own_build() -> io::Result<String> {
    let file = fs::metadata(EXECUTABLE)?;
    Ok(format!("{:x}-{:x}-{:x}", file.dev(), file.ino(), file.mtime()))
}
