//! Proxies each TCP connection to a responsive task, until both sides have closed it or the task is gone.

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

/// The initial timeout for connecting to one task. It doubles after each round over all tasks.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(250);
/// How long a client waits for any task. This is long enough for a service's only task to be replaced.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay after `accept` fails.
const ERROR_DELAY: Duration = Duration::from_millis(100);
/// How long data from a stopped task may still be in flight.
const IN_FLIGHT_GRACE: Duration = Duration::from_secs(1);
/// The size of the copy buffer.
const CHUNK_BYTES: usize = 64 * 1024;
/// TCP keepalive: the idle time before the first probe, and the number of probes before the connection is dropped.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
const KEEPALIVE_PROBES: u32 = 4;

/// Accepts connections until the future is dropped.
pub(super) async fn serve(
    listener: TcpListener,
    backends: watch::Receiver<Arc<Backends>>,
    permits: PortPermits,
    connections: TaskTracker,
) {
    // Start at a random task, so that the nodes do not all pick the same task first.
    let mut turn = usize::from(random::<1>()[0]);
    loop {
        let (client, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::debug!(%error, "cannot accept a connection on a published port");
                sleep(ERROR_DELAY).await;
                continue;
            }
        };
        set_reset_on_drop(&client, true);

        let current = Arc::clone(&backends.borrow());
        if !current.allows(from.ip()) {
            permits.log_rejection(&current.service, from.ip(), NOT_ALLOWED);
            continue;
        }
        let Some(permit) = permits.take() else {
            permits.log_rejection(&current.service, from.ip(), FULL);
            continue;
        };

        turn = current.turn(from.ip(), turn.wrapping_add(1));
        let backends = backends.clone();
        connections.spawn(async move {
            if let Ok((address, task)) = timeout(CLIENT_TIMEOUT, connect(&backends, turn)).await {
                // If either side fails, dropping the streams sends a reset to the other side.
                let _ = proxy(client, task, is_gone(backends, address)).await;
            }
            drop(permit);
        });
    }
}

/// Selects whether dropping the stream sends a reset instead of closing the connection normally.
fn set_reset_on_drop(stream: &TcpStream, reset: bool) {
    let _ = SockRef::from(stream).set_linger(reset.then_some(Duration::ZERO));
}

/// Resolves shortly after a task has stopped or its node has failed, when the task can no longer close the connection.
async fn is_gone(mut backends: watch::Receiver<Arc<Backends>>, task: SocketAddr) {
    if backends.wait_for(|backends| !backends.is_live(task.ip())).await.is_err() {
        // The port was closed, so there will be no more updates about the task.
        pending().await
    }
    sleep(IN_FLIGHT_GRACE).await;
}

/// Connects to the first task that responds. If none does, tries all tasks again with a longer timeout.
async fn connect(backends: &watch::Receiver<Arc<Backends>>, turn: usize) -> (SocketAddr, TcpStream) {
    let mut connect_timeout = CONNECT_TIMEOUT;
    loop {
        let current = Arc::clone(&backends.borrow());
        for task in current.offers(turn) {
            match timeout(connect_timeout, TcpStream::connect(task)).await {
                Ok(Ok(stream)) => return (task, stream),
                Ok(Err(error)) => log_connect_error(task, &error),
                Err(_) => log_connect_error(task, &io::ErrorKind::TimedOut.into()),
            }
        }

        sleep(connect_timeout).await;
        connect_timeout *= 2;
    }
}

fn log_connect_error(task: SocketAddr, error: &io::Error) {
    tracing::debug!(%task, %error, "cannot connect to a task; trying the next one");
}

/// Copies data in both directions until both sides have closed the connection or one side fails.
async fn proxy(mut client: TcpStream, mut task: TcpStream, is_gone: impl Future<Output = ()>) -> io::Result<()> {
    for side in [&client, &task] {
        set_reset_on_drop(side, true);
        side.set_nodelay(true)?;
        let alive = TcpKeepalive::new()
            .with_time(KEEPALIVE_IDLE)
            .with_interval(KEEPALIVE_IDLE / 4)
            .with_retries(KEEPALIVE_PROBES);
        SockRef::from(side).set_tcp_keepalive(&alive)?;
    }

    let (from_client, to_client) = client.split();
    let (from_task, to_task) = task.split();
    tokio::try_join!(copy(from_client, to_task, pending()), copy(from_task, to_client, is_gone))?;

    set_reset_on_drop(&client, false);
    set_reset_on_drop(&task, false);
    Ok(())
}

/// Copies data in one direction until end of stream or `is_gone`. The buffer is allocated only while data arrives.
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
