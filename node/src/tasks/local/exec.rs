//! A command in one of this node's containers, or a task's own process: its streams, forwarded to and from a session.

use std::time::Duration;

use bytes::Bytes;
use shoal_containers::{Exec, ExecOutput, ExecTerminal};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::unix::pipe;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::super::{PIECE_BYTES_MAX, Session, SessionInput, SessionOutput, WAITING_MAX};

/// The exit status of a task that ended without telling how, as if it was killed.
pub(super) const KILLED: i32 = 137;
/// A stream that stays open after the command's end, because a child of it has it, is given up after this silence.
const ORPHAN_SILENCE: Duration = Duration::from_millis(200);
/// How long after the end of a task's streams its own end is waited for.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
/// Printed where the streams of a task end that runs on.
const OUTPUT_ENDED: &str =
    "shoal: no more output comes here: it came faster than it was read, or the task closed it; its log has all\r\n";

/// The streams of a process.
struct ProcessStreams {
    stdin: Option<pipe::Sender>,
    stdout: ExecOutput,
    stderr: Option<ExecOutput>,
    /// Of a command that was begun here. A task's own process keeps its terminal, and its streams may end before it
    /// does.
    terminal: Option<ExecTerminal>,
}

/// Forwards the streams of a command until it has ended or the session is dropped.
pub(super) fn run(exec: Exec) -> Session {
    let Exec { pid, stdin, stdout, stderr, terminal, mut end } = exec;
    let streams = ProcessStreams { stdin: Some(stdin), stdout, stderr, terminal: Some(terminal) };
    streams.run(pid, async move { end.exit().await.code })
}

/// Forwards the streams of a task's own process, which outlives the session; `end` is its exit status.
pub(super) fn attach(
    pid: i32,
    stdin: Option<pipe::Sender>,
    (stdout, stderr): (ExecOutput, Option<ExecOutput>),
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

/// Forwards the output of a process, and at last its exit status.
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
            match if is_attached { timeout(EXIT_TIMEOUT, &mut end).await } else { Ok((&mut end).await) } {
                Ok(code) => code,
                Err(_) => {
                    // The receiver may be gone.
                    let _ = sender.send(SessionOutput::Stderr(Bytes::from_static(OUTPUT_ENDED.as_bytes()))).await;
                    0
                }
            }
        }
    };
    let _ = sender.send(SessionOutput::Exit(code)).await;
}

/// Forwards input, and holds input and terminal open until the session ends.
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
            // The end of a terminal is typed, not closed.
            (SessionInput::End, Some(_)) => {}
            (SessionInput::End, None) => stdin = None,
            // One that is gone has no size.
            (SessionInput::Resize(size), Some(terminal)) => drop(terminal.resize(size)),
            (SessionInput::Resize(_), None) => {}
        }
    }
    drop(stdin);
    if terminal.is_some() {
        // Who only listens keeps the terminal; it is hung up when the session ends.
        std::future::pending::<()>().await;
    }
}

/// Forwards one stream of output until its end; after the command's end, until there is no more.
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
