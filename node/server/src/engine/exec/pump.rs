//! Copies data between a client's connection and a command's session.

use std::convert::Infallible;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::Stream;
use futures::future::BoxFuture;
use hyper::upgrade::OnUpgrade;
use shoal_engine::tasks::{PIECE_BYTES_MAX, Session, SessionInput, SessionOutput};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;

use super::{Detach, stderr_frame};
use crate::engine::logs::{STDERR, STDOUT, frame};
use crate::http::connections::split_upgraded;
use crate::http::trace;

/// The exit status of a command whose node was lost, as with `ssh`.
pub(super) const LOST: i32 = 255;
/// Timeout for queueing a terminal resize behind input that the command has not read.
pub(super) const RESIZE_TIMEOUT: Duration = Duration::from_secs(2);

/// Discards a command's output and returns its exit status.
pub(super) async fn discard(output: &mut mpsc::Receiver<SessionOutput>) -> i32 {
    while let Some(output) = output.recv().await {
        if let SessionOutput::Exit(code) = output {
            return code;
        }
    }
    LOST
}

/// Encodes a chunk of output for the client. At the end of the session, returns the exit status, if known, as `Err`.
fn rendered(output: Option<SessionOutput>, options: &StreamOptions) -> Result<Bytes, Option<i32>> {
    let (stream, piece) = match output {
        Some(SessionOutput::Stdout(piece)) => (STDOUT, piece),
        Some(SessionOutput::Stderr(piece)) => (STDERR, piece),
        Some(SessionOutput::Exit(code)) => return Err(Some(code)),
        None => return Err(None),
    };

    let mut out = BytesMut::new();
    // A client that names neither stream gets both.
    if options.outputs != [stream != STDOUT, stream != STDERR] {
        frame(&mut out, stream, options.raw, &[&piece]);
    }
    Ok(out.freeze())
}

/// Returns the message for a lost connection to the task's node.
fn lost(raw: bool) -> Bytes {
    stderr_frame("shoal: lost the connection to this task's node; the command may still be running\r\n", raw)
}

/// Describes how a client is connected to a process.
#[derive(Clone, Debug)]
pub(crate) struct StreamOptions {
    /// Whether the process has a terminal.
    pub(crate) tty: bool,
    /// Whether the output is sent without frame headers.
    pub(crate) raw: bool,
    /// Whether the client requested standard output and standard error, in that order.
    pub(crate) outputs: [bool; 2],
    /// Whether the client sends input.
    pub(crate) has_input: bool,
    pub(crate) detach: Detach,
    /// Whether to keep the session open after the client detaches, so that the process does not lose its terminal.
    pub(crate) keep_session: bool,
}

/// Copies input and output over an upgraded connection until the command exits or the client disconnects or detaches.
/// Calls `ended` with the exit status before the client can see the end of the stream.
pub(super) async fn upgraded(
    upgrade: OnUpgrade,
    session: BoxFuture<'static, Session>,
    options: StreamOptions,
    ended: impl Fn(i32),
) {
    let Ok(upgraded) = upgrade.await else { return ended(LOST) };
    let StreamOptions { tty, has_input, detach, keep_session, .. } = options.clone();
    let (reading, mut writing) = split_upgraded(upgraded).await;
    let Session { input, mut output, .. } = session.await;

    // A terminal is hung up when its input ends. Without a terminal, the client still expects the remaining output.
    let hangs_up = tty && has_input;
    let mut input_task = trace::spawn(forward_input(reading, input, has_input, tty.then_some(detach)));

    let code = loop {
        let received = tokio::select! {
            received = output.recv() => received,
            detached = &mut input_task, if hangs_up => {
                if keep_session && detached.unwrap_or_default() {
                    let _ = writing.shutdown().await;
                    break discard(&mut output).await;
                }
                break LOST;
            }
        };
        let bytes = match rendered(received, &options) {
            Ok(bytes) => bytes,
            Err(Some(code)) => break code,
            Err(None) => {
                // The write fails if the client has disconnected too.
                let _ = writing.write_all(&lost(options.raw)).await;
                break LOST;
            }
        };
        if writing.write_all(&bytes).await.and(writing.flush().await).is_err() {
            break LOST;
        }
    };

    ended(code);
    let _ = writing.shutdown().await;
    input_task.abort();
}

/// Forwards client input until it ends or the client types the detach keys. Returns `true` if the client detached.
async fn forward_input(
    mut reading: impl AsyncRead + Unpin,
    input: mpsc::Sender<SessionInput>,
    has_input: bool,
    mut detach: Option<Detach>,
) -> bool {
    let mut detached = false;
    let mut buffer = vec![0; PIECE_BYTES_MAX];
    loop {
        match reading.read(&mut buffer).await {
            Ok(0) | Err(_) => break,
            // Discard input that the process does not expect.
            Ok(_) if !has_input => {}
            Ok(read) => {
                let typed = &buffer[..read];
                let piece;
                (piece, detached) = match &mut detach {
                    Some(detach) => detach.pass(typed),
                    None => (typed.to_vec(), false),
                };
                // Sending fails if the command has exited. Its output may still be in transit.
                let _ = input.send(SessionInput::Data(piece.into())).await;
                if detached {
                    break;
                }
            }
        }
    }

    let _ = input.send(SessionInput::End).await;
    detached
}

/// Returns only the output, for clients that do not upgrade the connection.
pub(super) fn body(
    session: Session,
    options: StreamOptions,
    ended: impl Fn(i32) + Send + 'static,
) -> impl Stream<Item = Result<Bytes, Infallible>> + Send + 'static {
    futures::stream::unfold(Some((session, options, ended)), move |state| async move {
        let (mut session, options, ended) = state?;
        match rendered(session.output.recv().await, &options) {
            Ok(bytes) => Some((Ok(bytes), Some((session, options, ended)))),
            Err(Some(code)) => {
                ended(code);
                None
            }
            Err(None) => {
                ended(LOST);
                Some((Ok(lost(options.raw)), None))
            }
        }
    })
}
