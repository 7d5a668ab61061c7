//! Connects a session to the standard streams of an exec command or of a task's main process.

use std::time::Duration;

use bytes::Bytes;
use shoal_containers::{Exec, ExecOutput, ExecTerminal};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::unix::pipe;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::super::{PIECE_BYTES_MAX, Session, SessionInput, SessionOutput, WAITING_MAX};

/// The exit code reported when the real code is unknown. It is the code of a process killed by SIGKILL.
pub(super) const KILLED: i32 = 137;
/// A child process may keep a stream open after the command exits. The stream is closed after this much silence.
const ORPHAN_SILENCE: Duration = Duration::from_millis(200);
/// How long to wait for a task to exit after its streams have ended.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
/// The message shown when the attached streams end while the task keeps running.
const OUTPUT_ENDED: &str =
    "shoal: output ended because the task closed it or the client read too slowly; the task's log is complete\r\n";

/// The streams of a process.
struct ProcessStreams {
    stdin: Option<pipe::Sender>,
    stdout: ExecOutput,
    stderr: Option<ExecOutput>,
    /// `None` when attached to a task's main process, which keeps its own terminal and may outlive its streams.
    terminal: Option<ExecTerminal>,
}

/// Forwards the streams of a command until it exits or the session is dropped.
pub(super) fn run(exec: Exec) -> Session {
    let Exec { pid, stdin, stdout, stderr, terminal, mut end } = exec;
    let streams = ProcessStreams { stdin: Some(stdin), stdout, stderr, terminal: Some(terminal) };
    streams.run(pid, async move { end.exit().await.code })
}

/// Forwards the streams of a task's main process, which outlives the session. `end` resolves to its exit code.
pub(super) fn attach(
    pid: i32,
    stdin: Option<pipe::Sender>,
    stdout: ExecOutput,
    stderr: Option<ExecOutput>,
    end: impl Future<Output = i32> + Send + 'static,
) -> Session {
    ProcessStreams { stdin, stdout, stderr, terminal: None }.run(pid, end)
}

impl ProcessStreams {
    fn run(self, pid: i32, end: impl Future<Output = i32> + Send + 'static) -> Session {
        let (input, received) = mpsc::channel(WAITING_MAX);
        let (sender, output) = mpsc::channel(WAITING_MAX);
        let Self { stdin, stdout, stderr, terminal } = self;
        let is_attached = terminal.is_none();

        let forwarding = tokio::spawn(forward_input(stdin, terminal, received));
        tokio::spawn(async move {
            tokio::select! {
                () = forward_output(stdout, stderr, end, is_attached, &sender) => {}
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
    is_attached: bool,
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
        ended.cancel();
        code
    };

    tokio::pin!(streams, end);
    let code = tokio::select! {
        code = &mut end => {
            streams.await;
            code
        }
        () = &mut streams => {
            let exited = if is_attached { timeout(EXIT_TIMEOUT, &mut end).await } else { Ok((&mut end).await) };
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
