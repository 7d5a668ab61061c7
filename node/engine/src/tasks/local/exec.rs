//! Connects a session to the standard streams of an exec command or of a container's main process.

use std::time::Duration;

use bytes::Bytes;
use shoal_containers::{ContainerSpec, ContainerState, Exec, ExecOutput, ExecTerminal, Runtime, RuntimeError};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::unix::pipe;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::super::{PIECE_BYTES_MAX, Session, SessionInput, SessionOutput, WAITING_MAX};

/// A child process may keep a stream open after the command exits. The stream is closed after this much silence.
const ORPHAN_SILENCE: Duration = Duration::from_millis(200);
/// How long to wait for a task to exit after its streams have ended.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
/// The message shown when the attached streams end while the task keeps running. Only the shims of earlier releases
/// disconnect a slow client.
const OUTPUT_ENDED: &str =
    "shoal: output ended because the task closed it or the client read too slowly; the task's log is complete\r\n";

/// The kinds of processes, which differ in when a session ends.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Process {
    /// The session ends shortly after the exit, even if a child keeps the streams open.
    Command,
    /// The session ends shortly after the streams, even if the task keeps running.
    Task,
    /// The session ends after both the streams and the process.
    Container,
}

/// The streams of a process.
struct ProcessStreams {
    stdin: Option<pipe::Sender>,
    stdout: ExecOutput,
    stderr: Option<ExecOutput>,
    /// `None` when attached to a task's main process, which keeps its own terminal and may outlive its streams.
    terminal: Option<ExecTerminal>,
}

/// Forwards the streams of a command until it exits or the session is dropped.
pub fn exec_session(exec: Exec) -> Session {
    let Exec { pid, stdin, stdout, stderr, terminal, mut end } = exec;
    let streams = ProcessStreams { stdin: Some(stdin), stdout, stderr, terminal: Some(terminal) };
    streams.run(pid, Process::Command, async move { end.exit().await.code })
}

/// Forwards the streams of the main process of a created or running container, which outlives the session.
pub async fn attach_streams(runtime: &Runtime, id: &str, tty: bool, stdin: bool) -> Result<Session, RuntimeError> {
    attach(runtime, id, tty, stdin, Process::Container).await
}

pub(super) async fn attach_task(runtime: &Runtime, spec: &ContainerSpec, stdin: bool) -> Result<Session, RuntimeError> {
    attach(runtime, &spec.id, spec.tty, stdin && spec.stdin, Process::Task).await
}

async fn attach(
    runtime: &Runtime,
    id: &str,
    tty: bool,
    stdin: bool,
    process: Process,
) -> Result<Session, RuntimeError> {
    let exit = runtime.exit_of(id)?;
    let pid = match runtime.status(id).map(|status| status.state) {
        Some(ContainerState::Created { pid } | ContainerState::Running { pid }) => pid,
        Some(ContainerState::Exited(_)) | None => 0,
    };

    let (stdout, stderr) = runtime.tap(id, tty).await?;
    let mut streams = ProcessStreams { stdin: None, stdout, stderr, terminal: None };
    if stdin {
        streams.stdin = match runtime.attach(id).await {
            // An earlier client has closed the input. The output is still available.
            Err(RuntimeError::Shim { .. }) => None,
            opened => Some(opened?),
        };
    }
    Ok(streams.run(pid, process, async move { exit.await.code }))
}

impl ProcessStreams {
    fn run(self, pid: i32, process: Process, end: impl Future<Output = i32> + Send + 'static) -> Session {
        let (input, received) = mpsc::channel(WAITING_MAX);
        let (sender, output) = mpsc::channel(WAITING_MAX);
        let Self { stdin, stdout, stderr, terminal } = self;

        let forwarding = tokio::spawn(forward_input(stdin, terminal, received));
        tokio::spawn(async move {
            tokio::select! {
                () = forward_output(stdout, stderr, end, process, &sender) => {}
                () = sender.closed() => {}
            }
            forwarding.abort();
        });

        Session { pid, input, output }
    }
}

/// Forwards the output of a process, followed by its exit code.
async fn forward_output(
    stdout: ExecOutput,
    stderr: Option<ExecOutput>,
    end: impl Future<Output = i32>,
    process: Process,
    sender: &mpsc::Sender<SessionOutput>,
) {
    let ended = CancellationToken::new();
    let streams = async {
        let out = copy_output(stdout, sender, SessionOutput::Stdout, &ended);
        let err = async {
            if let Some(stderr) = stderr {
                copy_output(stderr, sender, SessionOutput::Stderr, &ended).await;
            }
        };
        tokio::join!(out, err);
    };
    let end = async {
        let code = end.await;
        if process == Process::Command {
            ended.cancel();
        }
        code
    };

    tokio::pin!(streams, end);
    let code = tokio::select! {
        code = &mut end => {
            streams.await;
            code
        }
        () = &mut streams => {
            let exited = match process {
                Process::Task => timeout(EXIT_TIMEOUT, &mut end).await,
                Process::Command | Process::Container => Ok((&mut end).await),
            };
            match exited {
                Ok(code) => code,
                Err(_) => {
                    // The receiver may have been dropped.
                    let _ = sender.send(SessionOutput::Stderr(Bytes::from_static(OUTPUT_ENDED.as_bytes()))).await;
                    0
                }
            }
        }
    };
    let _ = sender.send(SessionOutput::Exit(code)).await;
}

/// Forwards input and resize requests. The terminal stays open until the session ends.
async fn forward_input(
    mut stdin: Option<pipe::Sender>,
    terminal: Option<ExecTerminal>,
    mut received: mpsc::Receiver<SessionInput>,
) {
    let terminal = terminal.filter(ExecTerminal::is_some);
    while let Some(input) = received.recv().await {
        match (input, &terminal) {
            (SessionInput::Data(piece), _) => {
                let failed = match &mut stdin {
                    Some(stdin) => stdin.write_all(&piece).await.is_err(),
                    None => false,
                };
                if failed {
                    stdin = None;
                }
            }
            // A terminal is not closed. The user sends end-of-file by typing Ctrl-D.
            (SessionInput::End, Some(_)) => {}
            (SessionInput::End, None) => stdin = None,
            (SessionInput::Resize(size), Some(terminal)) => {
                // Resizing fails if the terminal is already closed.
                let _ = terminal.resize(size);
            }
            (SessionInput::Resize(_), None) => {}
        }
    }

    drop(stdin);
    if terminal.is_some() {
        // A client that only reads still needs the terminal. It is hung up when the session ends.
        std::future::pending::<()>().await;
    }
}

/// Forwards one output stream until it ends, or until it goes silent after the command has exited.
async fn copy_output(
    mut stream: impl AsyncRead + Unpin,
    sender: &mpsc::Sender<SessionOutput>,
    wrap: fn(Bytes) -> SessionOutput,
    ended: &CancellationToken,
) {
    let mut buffer = vec![0; PIECE_BYTES_MAX];
    loop {
        let read = tokio::select! {
            biased;
            read = stream.read(&mut buffer) => read,
            () = async { ended.cancelled().await; tokio::time::sleep(ORPHAN_SILENCE).await } => return,
        };
        match read {
            Ok(0) | Err(_) => return,
            Ok(read) => {
                if sender.send(wrap(Bytes::copy_from_slice(&buffer[..read]))).await.is_err() {
                    return;
                }
            }
        }
    }
}
