//! Connections: each is passed to a task that answers, and goes on until both sides have ended, or the task is gone.

use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::io::AsyncWriteExt;
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::task::TaskTracker;

use super::permits::{FULL, NOT_ALLOWED, PortPermits};
use super::wanted::Backends;
use crate::sys::random::random;

/// How long a task may take to answer before the next one is asked, the first time.
const ANSWER_MAX: Duration = Duration::from_millis(250);
/// How long a client waits for a task at most: enough for the only one to be replaced.
const PATIENCE: Duration = Duration::from_secs(5);
/// How long to wait when no connection can be taken.
const PAUSE: Duration = Duration::from_millis(100);
/// How long what an ended task has said may be on its way.
const LAST_WORDS: Duration = Duration::from_secs(1);
/// Bytes that are passed on at once.
const CHUNK_BYTES: usize = 64 * 1024;
/// After so much silence a side is asked whether it is still there, and how often until it counts as gone.
const SILENT: Duration = Duration::from_secs(60);
const ASKED_MAX: u32 = 4;

/// Takes connections until dropped.
pub(super) async fn serve(
    listener: TcpListener,
    backends: watch::Receiver<Arc<Backends>>,
    places: PortPermits,
    connections: TaskTracker,
) {
    // Nodes begin with different tasks.
    let mut turn = usize::from(random::<1>()[0]);
    loop {
        let (client, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::debug!(%error, "cannot take a connection to a published port");
                sleep(PAUSE).await;
                continue;
            }
        };
        breaks_off(&client, true);
        let present = Arc::clone(&backends.borrow());
        if !present.allows(from.ip()) {
            places.tell(&present.service, from.ip(), NOT_ALLOWED);
            continue;
        }
        let Some(place) = places.take() else {
            places.tell(&present.service, from.ip(), FULL);
            continue;
        };
        turn = present.turn(from.ip(), turn.wrapping_add(1));
        let backends = backends.clone();
        connections.spawn(async move {
            if let Ok((address, task)) = timeout(PATIENCE, connect(&backends, turn)).await {
                // Either side may break off, which the other one is told.
                let _ = pass(client, task, is_gone(backends, address)).await;
            }
            drop(place);
        });
    }
}

/// Says whether the other side is to see a reset if the connection is dropped, rather than the end of what was said.
fn breaks_off(stream: &TcpStream, breaks: bool) {
    let _ = SockRef::from(stream).set_linger(breaks.then_some(Duration::ZERO));
}

/// Returns a moment after a task has ended, or its node has died: then nobody says any more that the connection ends.
async fn is_gone(mut backends: watch::Receiver<Arc<Backends>>, task: SocketAddr) {
    if backends.wait_for(|backends| !backends.is_live(task.ip())).await.is_err() {
        // The port is closed, and nobody knows any more.
        pending().await
    }
    sleep(LAST_WORDS).await;
}

/// Connects to the first task that answers. While none does, asks all again and gives them more time.
async fn connect(backends: &watch::Receiver<Arc<Backends>>, turn: usize) -> (SocketAddr, TcpStream) {
    let mut answer_max = ANSWER_MAX;
    loop {
        let present = Arc::clone(&backends.borrow());
        for task in present.offers(turn) {
            match timeout(answer_max, TcpStream::connect(task)).await {
                Ok(Ok(stream)) => return (task, stream),
                Ok(Err(error)) => told(task, &error),
                Err(_) => told(task, &io::ErrorKind::TimedOut.into()),
            }
        }
        sleep(answer_max).await;
        answer_max *= 2;
    }
}

fn told(task: SocketAddr, error: &io::Error) {
    tracing::debug!(%task, %error, "a task takes no connection; the next one is asked");
}

/// Passes bytes on in both directions, until both sides have ended or one is gone.
async fn pass(mut client: TcpStream, mut task: TcpStream, is_gone: impl Future<Output = ()>) -> io::Result<()> {
    for side in [&client, &task] {
        breaks_off(side, true);
        side.set_nodelay(true)?;
        let alive = TcpKeepalive::new().with_time(SILENT).with_interval(SILENT / 4).with_retries(ASKED_MAX);
        SockRef::from(side).set_tcp_keepalive(&alive)?;
    }
    let (from_client, to_client) = client.split();
    let (from_task, to_task) = task.split();
    tokio::try_join!(copy(from_client, to_task, pending()), copy(from_task, to_client, is_gone))?;
    breaks_off(&client, false);
    breaks_off(&task, false);
    Ok(())
}

/// Passes on what comes from one side until it ends, or is gone. Only while something comes does that take memory.
async fn copy(from: ReadHalf<'_>, mut to: WriteHalf<'_>, is_gone: impl Future<Output = ()>) -> io::Result<()> {
    let mut is_gone = pin!(is_gone);
    loop {
        tokio::select! {
            biased;
            ready = from.readable() => ready?,
            () = &mut is_gone => return Err(io::ErrorKind::ConnectionReset.into()),
        }
        let mut buffer = Vec::with_capacity(CHUNK_BYTES);
        loop {
            match from.try_read_buf(&mut buffer) {
                Ok(0) => return to.shutdown().await,
                Ok(_) => to.write_all(&buffer).await?,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
            buffer.clear();
        }
    }
}
