//! Serves DNS over TCP.
//!
//! Pipelined queries are answered with a single write. At the connection limit, a new connection replaces the
//! connection that has been idle longest.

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

/// The connection limits of one listener, in total and per client address.
const CONNECTIONS_MAX: usize = 128;
const CONNECTIONS_PER_CLIENT_MAX: usize = 32;
/// The timeout for reading from and writing to a client.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Buffered responses are written once they reach this size.
const WRITE_BYTES: usize = 32 << 10;

/// An open connection. Dropping it closes the connection.
struct Connection {
    client: IpAddr,
    last_query: Arc<Mutex<Instant>>,
    task: AbortOnDropHandle<Option<()>>,
}

/// Accepts and serves connections until the server finishes or the future is dropped.
pub(crate) async fn serve(listener: TcpListener, shared: Arc<Shared>) {
    let mut open: Vec<Connection> = Vec::new();
    while let Some(accepted) = shared.finishing.run_until_cancelled(listener.accept()).await {
        let Ok((stream, from)) =
            accepted.inspect_err(|error| tracing::debug!(%error, "cannot accept a DNS connection"))
        else {
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };

        open.retain(|connection| !connection.task.is_finished());
        let is_client_at_limit =
            open.iter().filter(|connection| connection.client == from.ip()).count() >= CONNECTIONS_PER_CLIENT_MAX;
        let is_evictable =
            |at: &usize| if is_client_at_limit { open[*at].client == from.ip() } else { open.len() >= CONNECTIONS_MAX };
        if let Some(idlest) = (0..open.len()).filter(is_evictable).min_by_key(|at| *open[*at].last_query.lock()) {
            open.remove(idlest);
        }

        let last_query = Arc::new(Mutex::new(Instant::now()));
        let task =
            AbortOnDropHandle::new(tokio::spawn(serve_connection(stream, from, shared.clone(), last_query.clone())));
        open.push(Connection { client: from.ip(), last_query, task });
    }

    futures::future::join_all(open.into_iter().map(|connection| connection.task)).await;
}

/// Serves one connection until it closes, times out or sends something that is not a query.
async fn serve_connection(
    mut stream: TcpStream,
    from: SocketAddr,
    shared: Arc<Shared>,
    last_query: Arc<Mutex<Instant>>,
) -> Option<()> {
    stream.set_nodelay(true).ok()?;
    let mut received = Vec::with_capacity(2 + QUESTION_BYTES_MAX);
    let mut out = Vec::new();
    let mut forwards = JoinSet::new();
    let mut is_reading = true;

    loop {
        let mut rest = &received[..];
        while let Some((length, after)) = rest.split_first_chunk().filter(|_| out.len() < WRITE_BYTES) {
            let length = usize::from(u16::from_be_bytes(*length));
            if length > QUESTION_BYTES_MAX {
                return None;
            }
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

        if rest.len() < received.len() {
            received.drain(..received.len() - rest.len());
            *last_query.lock() = Instant::now();
        }

        if !out.is_empty() {
            timeout(IDLE_TIMEOUT, stream.write_all(&out)).await.ok()?.ok()?;
            out.clear();
            continue;
        }

        tokio::select! {
            read = timeout(IDLE_TIMEOUT, stream.read_buf(&mut received)), if is_reading => {
                is_reading = matches!(read, Ok(Ok(1..)));
            }
            Some(Ok(answer)) = forwards.join_next() => framed(&mut out, |out| out.extend(answer)),
            else => return None,
        }
    }
}

/// Calls `write` and prefixes the bytes that it appends with their length. Adds nothing if `write` appends nothing.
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
