//! Questions over TCP: all that have come are answered with one write, and idle connections make way for new ones.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use hickory_server::net::xfer::Protocol;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use super::{Outcome, QUESTION_BYTES_MAX, Shared};

/// Connections of one listener at once, of all clients and of one.
const CONNECTIONS_MAX: usize = 128;
const CONNECTIONS_PER_CLIENT_MAX: usize = 32;
/// How long a client may be silent, or keep us from writing.
const IDLE: Duration = Duration::from_secs(10);
/// With so many bytes of answers, they are written before more are made.
const WRITE_BYTES: usize = 32 << 10;

/// A connection, closed when this is dropped.
struct Open {
    client: IpAddr,
    asked: Arc<Mutex<Instant>>,
    task: AbortOnDropHandle<Option<()>>,
}

/// Accepts and answers connections until dropped.
pub(crate) async fn serve(listener: TcpListener, shared: Arc<Shared>) {
    let mut open: Vec<Open> = Vec::new();
    while let Some(accepted) = shared.finishing.run_until_cancelled(listener.accept()).await {
        let Ok((stream, from)) = accepted.inspect_err(|error| tracing::debug!(%error, "accepting failed")) else {
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };
        open.retain(|one| !one.task.is_finished());
        let has_its_share = open.iter().filter(|one| one.client == from.ip()).count() >= CONNECTIONS_PER_CLIENT_MAX;
        let may_go =
            |at: &usize| if has_its_share { open[*at].client == from.ip() } else { open.len() >= CONNECTIONS_MAX };
        if let Some(idlest) = (0..open.len()).filter(may_go).min_by_key(|at| *open[*at].asked.lock()) {
            open.remove(idlest);
        }
        let asked = Arc::new(Mutex::new(Instant::now()));
        let task = AbortOnDropHandle::new(tokio::spawn(converse(stream, from, shared.clone(), asked.clone())));
        open.push(Open { client: from.ip(), asked, task });
    }
    futures::future::join_all(open.into_iter().map(|one| one.task)).await;
}

/// Answers the questions of one connection until it ends, is silent too long, or sends what is no question.
async fn converse(
    mut stream: TcpStream,
    from: SocketAddr,
    shared: Arc<Shared>,
    asked: Arc<Mutex<Instant>>,
) -> Option<()> {
    stream.set_nodelay(true).ok()?;
    let (mut came, mut out) = (Vec::with_capacity(2 + QUESTION_BYTES_MAX), Vec::new());
    let (mut forwards, mut is_reading) = (JoinSet::new(), true);
    loop {
        let mut rest = &came[..];
        while let Some((length, after)) = rest.split_first_chunk().filter(|_| out.len() < WRITE_BYTES) {
            let length = Some(u16::from_be_bytes(*length).into()).filter(|length| *length <= QUESTION_BYTES_MAX)?;
            let Some((question, after)) = after.split_at_checked(length) else { break };
            rest = after;
            match framed(&mut out, |out| shared.handle(question, from, Protocol::Tcp, out)) {
                Outcome::Ignore => return None,
                Outcome::Answered => {}
                Outcome::Forward(forward) => {
                    let shared = shared.clone();
                    forwards.spawn(async move { shared.forward(*forward).await });
                }
            }
        }
        if rest.len() < came.len() {
            came.drain(..came.len() - rest.len());
            *asked.lock() = Instant::now();
        }
        if !out.is_empty() {
            timeout(IDLE, stream.write_all(&out)).await.ok()?.ok()?;
            out.clear();
            continue;
        }
        tokio::select! {
            read = timeout(IDLE, stream.read_buf(&mut came)), if is_reading => is_reading = matches!(read, Ok(Ok(1..))),
            Some(Ok(answer)) = forwards.join_next() => framed(&mut out, |out| out.extend(answer)),
            else => return None,
        }
    }
}

/// Puts its length before what `write` appends, if that is anything.
fn framed<T>(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>) -> T) -> T {
    let start = out.len();
    out.extend([0, 0]);
    let written = write(out);
    match out.len() - start - 2 {
        0 => out.truncate(start),
        length => out[start..start + 2].copy_from_slice(&(length as u16).to_be_bytes()),
    }
    written
}
