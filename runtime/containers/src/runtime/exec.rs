//! Runs exec commands in a container, and reads its statistics, processes and log.
//!
//! Each call opens its own connection to the container's shim, so that calls do not wait for each other.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream as StdUnixStream;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use tokio::io::{AsyncRead, ReadBuf};
use tokio::net::unix::pipe;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::super::protocol::{Failure, Reply, Request, line};
use super::super::{
    ContainerProcess, ContainerState, ExecSpec, FailureKind, RuntimeError, StartError, Stats, WindowSize, bundle,
    console, stats,
};
use super::connection::{self, ShimConnection};
use super::{Handle, REPLY_TIMEOUT, Runtime, check, io_error};
use crate::log::{LogLine, LogQuery, LogReader, Progress};

/// A log follower polls for new lines. The pause starts at the minimum and doubles up to the maximum.
const FOLLOW_PAUSE_MIN: Duration = Duration::from_millis(10);
const FOLLOW_PAUSE_MAX: Duration = Duration::from_millis(160);

/// A command that was started in a running container, as with `docker exec`.
#[derive(Debug)]
pub struct Exec {
    /// The host PID of the command.
    pub pid: i32,
    /// Dropping this closes the command's standard input, unless the command has a terminal.
    pub stdin: pipe::Sender,
    pub stdout: ExecOutput,
    /// `None` with a terminal, where `stdout` carries both streams.
    pub stderr: Option<ExecOutput>,
    /// The terminal is separate from the streams, so that different tasks can use them.
    pub terminal: ExecTerminal,
    pub end: ExecEnd,
}

/// The result of an exec command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExecExit {
    /// The exit status, or 128 + N after signal N.
    pub code: i32,
    /// The signal that killed the command, if any.
    pub signal: Option<i32>,
}

/// The read end of a command's output. A terminal hangup is reported as EOF.
#[derive(Debug)]
pub struct ExecOutput(pipe::Receiver);

impl AsyncRead for ExecOutput {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match Pin::new(&mut self.0).poll_read(context, buffer) {
            Poll::Ready(Err(error)) if error.raw_os_error() == Some(libc::EIO) => Poll::Ready(Ok(())),
            polled => polled,
        }
    }
}

/// The terminal of an exec command, if any. The terminal hangs up when this value and the streams are dropped.
#[derive(Debug)]
pub struct ExecTerminal(Option<OwnedFd>);

/// A handle for waiting until an exec command exits.
#[derive(Debug)]
pub struct ExecEnd(ShimConnection);

impl Exec {
    /// Sets the size of the terminal. Does nothing without one.
    pub fn resize(&self, size: WindowSize) -> io::Result<()> {
        self.terminal.resize(size)
    }

    /// Waits for the command to exit. See [`ExecEnd::exit`].
    pub async fn exit(&mut self) -> ExecExit {
        self.end.exit().await
    }
}

impl ExecTerminal {
    /// Returns `true` if the command has a terminal.
    #[must_use]
    pub fn is_some(&self) -> bool {
        self.0.is_some()
    }

    /// Sets the size. Does nothing without a terminal.
    pub fn resize(&self, size: WindowSize) -> io::Result<()> {
        self.0.as_ref().map_or(Ok(()), |terminal| console::resize(terminal.as_fd(), size))
    }
}

impl ExecEnd {
    /// Waits for the command to exit. If the container exits first, the command is reported as killed.
    ///
    /// This is cancel-safe, but must not be called again after it has returned.
    pub async fn exit(&mut self) -> ExecExit {
        match self.0.next::<Reply>().await {
            Ok(Reply::ExecEnded { code, signal }) => ExecExit { code, signal },
            Ok(_) | Err(_) => ExecExit { code: 128 + libc::SIGKILL, signal: Some(libc::SIGKILL) },
        }
    }
}

/// A stream of lines from a container's log. See [`Runtime::logs`].
#[derive(Debug)]
pub struct LogStream {
    reader: Option<LogReader>,
    limits: Vec<Arc<Semaphore>>,
    /// The container whose exit ends the stream. If `None`, the stream ends with the existing lines.
    followed: Option<Arc<Handle>>,
}

impl LogStream {
    /// Reads the existing lines in a [storage directory](crate::ContainerSpec::storage), which needs no container.
    pub async fn stored(storage: &Path, query: LogQuery) -> Result<Self, RuntimeError> {
        let path = storage.join(bundle::LOG);
        let failed = io_error(format!("read the log {}", path.display()));

        let limits = query.limits.clone();
        let reader = run_limited(&limits, move || LogReader::open(path, query)).await.map_err(failed)?;
        Ok(Self { reader: Some(reader), limits, followed: None })
    }

    /// Continues in this directory once the log has been [linked](crate::log::stored::link) there.
    pub fn continue_in(&mut self, directory: &Path) {
        if let Some(reader) = &mut self.reader {
            reader.continue_at(directory.join(bundle::LOG));
        }
    }

    /// Returns the next non-empty batch of lines, or `None` at the end of the log. When following, the log ends when
    /// the container exits. This is not cancel-safe: do not call it again after a cancelled call.
    pub async fn next(&mut self) -> Option<io::Result<Vec<LogLine>>> {
        let mut pause = FOLLOW_PAUSE_MIN;
        loop {
            // Check before reading. If the container has already exited, the read sees all of its output.
            let running = self.followed.clone().filter(|handle| handle.exit().is_none());

            match self.available().await {
                Ok(lines) if lines.is_empty() => {}
                lines => return Some(lines),
            }

            let _ = timeout(pause, running?.exited()).await;
            pause = (pause * 2).min(FOLLOW_PAUSE_MAX);
        }
    }

    /// Returns the next batch without waiting for the container. The batch is empty at the current end of the log.
    /// Dropping the future ends a search, and the stream.
    pub async fn available(&mut self) -> io::Result<Vec<LogLine>> {
        while let Some(mut reader) = self.reader.take() {
            let read = run_limited(&self.limits, move || Ok((reader.read_briefly()?, reader))).await;
            let (progress, reader) = read.inspect_err(|_| self.followed = None)?;
            self.reader = Some(reader);
            if let Progress::Lines(lines) = progress {
                return Ok(lines);
            }
        }
        Ok(Vec::new())
    }
}

/// Runs blocking work on another thread. The work keeps its permits until it ends, even if the future is dropped.
async fn run_limited<T: Send + 'static>(
    limits: &[Arc<Semaphore>],
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let mut permits = Vec::new();
    for limit in limits {
        permits.push(Arc::clone(limit).acquire_owned().await);
    }

    let running = tokio::task::spawn_blocking(move || {
        let _permits = permits;
        work()
    });
    running.await?
}

impl Runtime {
    /// Starts a command in a running container. Returns once the command has been executed or has failed to execute.
    /// `size` is the initial size of the command's terminal, if it has one.
    pub async fn exec(&self, id: &str, spec: &ExecSpec, size: Option<WindowSize>) -> Result<Exec, StartError> {
        self.resumed(id).await;
        check::exec(spec).map_err(StartError::Invalid)?;
        let handle = self.find(id).ok_or_else(|| StartError::Missing(id.to_owned()))?;
        if !matches!(handle.phase.borrow().state, ContainerState::Running { .. }) {
            return Err(StartError::NotRunning(id.to_owned()));
        }

        let failed = |source| StartError::Io { doing: format!("run a command in container {id}"), source };
        let spec = spec.clone();
        let started = tokio::task::spawn_blocking(move || start_exec(&handle, spec, size)).await;
        match started.unwrap_or_else(|error| Err(io::Error::other(error))).map_err(failed)? {
            Ok(started) => started.into_exec().map_err(failed),
            Err(failure) => Err(StartError::Failed { kind: failure.kind, message: failure.message }),
        }
    }

    /// Signals a command that was started by [`exec`](Self::exec). Does nothing if the command has exited.
    pub async fn signal_exec(&self, id: &str, pid: i32, signal: i32) -> Result<(), RuntimeError> {
        self.request_done(id, Request::SignalExec { pid, signal }).await
    }

    /// Reads the resource usage of a container that has not exited.
    pub async fn stats(&self, id: &str) -> Result<Stats, RuntimeError> {
        match self.request(id, Request::Stats).await? {
            Reply::Stats(stats) => Ok(*stats),
            reply => Err(unexpected(id, reply)),
        }
    }

    /// Lists the processes of a container, ordered by PID.
    pub async fn processes(&self, id: &str) -> Result<Vec<ContainerProcess>, RuntimeError> {
        match self.request(id, Request::Processes).await? {
            Reply::Processes(pids) => Ok(pids.into_iter().filter_map(stats::process).collect()),
            reply => Err(unexpected(id, reply)),
        }
    }

    /// Reads a container's output, line by line in the order in which it was written.
    pub async fn logs(&self, id: &str, query: LogQuery) -> Result<LogStream, RuntimeError> {
        let handle = self.require(id)?;
        let followed = query.follow.then(|| Arc::clone(&handle));
        Ok(LogStream { followed, ..LogStream::stored(&handle.storage, query).await? })
    }

    /// Returns the directory that holds the log files of a container.
    pub fn log_directory(&self, id: &str) -> Option<std::path::PathBuf> {
        Some(self.find(id)?.storage.clone())
    }

    /// Reads the last lines of a container's output.
    pub async fn log(&self, id: &str, lines_max: usize) -> Result<Vec<LogLine>, RuntimeError> {
        let mut stream = self.logs(id, LogQuery { tail: Some(lines_max), ..LogQuery::default() }).await?;
        let mut lines = Vec::new();
        while lines.len() < lines_max
            && let Some(batch) = stream.next().await
        {
            lines.extend(batch.map_err(io_error(format!("read the log of container {id}")))?);
        }

        lines.truncate(lines_max);
        Ok(lines)
    }

    /// Sends a request whose expected reply is [`Reply::Done`].
    pub(super) async fn request_done(&self, id: &str, request: Request) -> Result<(), RuntimeError> {
        match self.request(id, request).await? {
            Reply::Done => Ok(()),
            reply => Err(unexpected(id, reply)),
        }
    }

    async fn request(&self, id: &str, request: Request) -> Result<Reply, RuntimeError> {
        let handle = self.require(id)?;
        let refused = |reason: &str| RuntimeError::Shim { id: id.to_owned(), reason: reason.to_owned() };
        match timeout(REPLY_TIMEOUT, handle.request(&request)).await {
            Ok(Ok(reply)) => Ok(reply),
            Ok(Err(_)) => Err(refused("has exited together with the container")),
            Err(_) => Err(refused("is not responding")),
        }
    }
}

pub(super) fn unexpected(id: &str, reply: Reply) -> RuntimeError {
    let reason = match reply {
        Reply::Refused(reason) => reason,
        reply => format!("sent an unexpected reply: {reply:?}"),
    };
    RuntimeError::Shim { id: id.to_owned(), reason }
}

/// A command that the shim has started.
struct StartedExec {
    pid: i32,
    streams: ExecStreams,
    stream: StdUnixStream,
}

enum ExecStreams {
    Pipes { stdin: OwnedFd, stdout: OwnedFd, stderr: OwnedFd },
    Terminal(OwnedFd),
}

/// Asks the shim to start a command. This blocks, because tokio's sockets cannot send descriptors.
fn start_exec(handle: &Handle, spec: ExecSpec, size: Option<WindowSize>) -> io::Result<Result<StartedExec, Failure>> {
    let stream = connect(handle)?;
    let tty = spec.tty;
    let request = line(&Request::Exec { spec, size });

    let (stdin_end, stdin) = io::pipe()?;
    let (stdout, stdout_end) = io::pipe()?;
    let (stderr, stderr_end) = io::pipe()?;
    let ends = [stdin_end.as_fd(), stdout_end.as_fd(), stderr_end.as_fd()];
    console::send(&stream, &request, if tty { &[] } else { &ends })?;
    drop(stdin_end);
    drop(stdout_end);
    drop(stderr_end);

    let (pid, streams) = match read_reply(&stream)? {
        (Reply::Executed { pid }, None) if !tty => {
            let streams = ExecStreams::Pipes { stdin: stdin.into(), stdout: stdout.into(), stderr: stderr.into() };
            (pid, streams)
        }
        (Reply::Executed { pid }, Some(terminal)) => (pid, ExecStreams::Terminal(terminal)),
        (Reply::Failed(failure), _) => return Ok(Err(failure)),
        (Reply::Refused(reason), _) => {
            return Ok(Err(Failure::new(FailureKind::Host, format!("the container {reason}"))));
        }
        _ => return Err(io::Error::other("the shim sent an unexpected reply")),
    };
    Ok(Ok(StartedExec { pid, streams, stream }))
}

pub(super) fn connect(handle: &Handle) -> io::Result<StdUnixStream> {
    let stream = connection::connect_std(&handle.bundle)?;
    stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
    // Skip the greeting. The handle already knows the container's state.
    let _ = read_line(&stream)?;
    Ok(stream)
}

pub(super) fn read_reply(stream: &StdUnixStream) -> io::Result<(Reply, Option<OwnedFd>)> {
    let (text, descriptor) = read_line(stream)?;
    Ok((serde_json::from_slice(&text)?, descriptor))
}

/// Reads one line, one byte at a time, so that later messages stay in the socket for tokio to read.
fn read_line(stream: &StdUnixStream) -> io::Result<(Vec<u8>, Option<OwnedFd>)> {
    let mut text = Vec::new();
    let mut descriptor = None;
    let mut byte = [0];
    let deadline = Instant::now() + REPLY_TIMEOUT;

    while text.last() != Some(&b'\n') {
        let (length, mut descriptors) = match console::receive(stream, &mut byte) {
            // The kernel does not restart a read that has a timeout after a signal such as SIGCHLD.
            Err(error) if error.kind() == io::ErrorKind::Interrupted && Instant::now() < deadline => continue,
            Err(error) if matches!(error.kind(), io::ErrorKind::Interrupted | io::ErrorKind::WouldBlock) => {
                return Err(io::Error::new(io::ErrorKind::TimedOut, "its shim is not responding"));
            }
            received => received?,
        };
        if length == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        text.push(byte[0]);
        descriptor = descriptors.pop().or(descriptor);
        if text.len() > super::super::protocol::LINE_BYTES_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
    }
    Ok((text, descriptor))
}

impl StartedExec {
    fn into_exec(self) -> io::Result<Exec> {
        self.stream.set_read_timeout(None)?;
        let connection = ShimConnection::from_std(self.stream)?;

        match self.streams {
            ExecStreams::Pipes { stdin, stdout, stderr } => Ok(Exec {
                pid: self.pid,
                stdin: sender(stdin)?,
                stdout: receiver(stdout)?,
                stderr: Some(receiver(stderr)?),
                terminal: ExecTerminal(None),
                end: ExecEnd(connection),
            }),
            ExecStreams::Terminal(terminal) => Ok(Exec {
                pid: self.pid,
                stdin: sender(terminal.try_clone()?)?,
                stdout: receiver(terminal.try_clone()?)?,
                stderr: None,
                terminal: ExecTerminal(Some(terminal)),
                end: ExecEnd(connection),
            }),
        }
    }
}

/// Wraps a descriptor for asynchronous writing. A terminal is not a pipe, but it can be used in the same way.
pub(super) fn sender(descriptor: OwnedFd) -> io::Result<pipe::Sender> {
    set_nonblocking(&descriptor)?;
    pipe::Sender::from_file_unchecked(File::from(descriptor))
}

pub(super) fn receiver(descriptor: OwnedFd) -> io::Result<ExecOutput> {
    set_nonblocking(&descriptor)?;
    Ok(ExecOutput(pipe::Receiver::from_file_unchecked(File::from(descriptor))?))
}

fn set_nonblocking(descriptor: &OwnedFd) -> io::Result<()> {
    let flags = nix::fcntl::OFlag::O_NONBLOCK;
    nix::fcntl::fcntl(descriptor, nix::fcntl::FcntlArg::F_SETFL(flags))?;
    Ok(())
}
