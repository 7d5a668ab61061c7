//! Proxies each TCP connection to a responsive task, until both sides have closed it or the task is gone.

use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use shoal_sys::random::random;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::choice::Backends;
use super::permits::{FULL, NOT_ALLOWED, PortPermits};
use super::splice::{Splice, set_reset_on_drop};
use crate::network::backends::WAIT_FOR_TASK;

/// The initial timeout for connecting to one task. It doubles after each round over all tasks.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(250);
const CONNECT_TIMEOUT_MAX: Duration = Duration::from_secs(2);
/// The delay between two rounds, unless the tasks change.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// The delay after `accept` fails.
const ERROR_DELAY: Duration = Duration::from_millis(100);
/// How long data from a stopped task may still be in flight.
const IN_FLIGHT_GRACE: Duration = Duration::from_secs(1);

/// The proxied connections of all ports.
#[derive(Clone, Debug, Default)]
pub(super) struct Connections {
    tasks: TaskTracker,
    /// Cancelled when the daemon is about to exit. Each connection then moves itself to `suspended`.
    pub(super) exiting: CancellationToken,
    pub(super) suspended: Arc<Mutex<Vec<Splice>>>,
}

impl Connections {
    /// Waits until all connections are suspended or closed, including those that have no task yet.
    pub(super) async fn wait(&self) {
        self.tasks.close();
        self.tasks.wait().await;
    }

    async fn proxy(self, client: TcpStream, backends: watch::Receiver<Arc<Backends>>, turn: usize) {
        let Ok((address, task)) = timeout(WAIT_FOR_TASK, connect(&backends, turn)).await else { return };
        let Ok(splice) = Splice::new(client, task) else { return };

        tokio::select! {
            // If either side fails, dropping the streams sends a reset to the other side.
            _ = splice.run(is_gone(backends, address)) => return,
            () = self.exiting.cancelled() => {}
        }
        self.suspended.lock().push(splice);
    }
}

/// Accepts connections until the future is dropped.
pub(super) async fn serve(
    listener: TcpListener,
    backends: watch::Receiver<Arc<Backends>>,
    permits: PortPermits,
    connections: Connections,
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
        let proxy = connections.clone().proxy(client, backends.clone(), turn);
        connections.tasks.spawn(async move {
            proxy.await;
            drop(permit);
        });
    }
}

/// Resolves shortly after a task has stopped or its node has failed, when the task can no longer close the connection.
async fn is_gone(mut backends: watch::Receiver<Arc<Backends>>, task: SocketAddr) {
    loop {
        if backends.wait_for(|backends| !backends.is_live(task.ip())).await.is_err() {
            // The port was closed, so there will be no more updates about the task.
            pending().await
        }

        sleep(IN_FLIGHT_GRACE).await;
        if !backends.borrow().is_live(task.ip()) {
            return;
        }
    }
}

/// Connects to the first task that responds. If none does, tries all tasks again with a longer timeout.
async fn connect(backends: &watch::Receiver<Arc<Backends>>, turn: usize) -> (SocketAddr, TcpStream) {
    let mut backends = backends.clone();
    let mut connect_timeout = CONNECT_TIMEOUT;
    loop {
        let current = Arc::clone(&backends.borrow_and_update());
        for task in current.offers(turn) {
            match timeout(connect_timeout, TcpStream::connect(task)).await {
                Ok(Ok(stream)) => return (task, stream),
                Ok(Err(error)) => log_connect_error(task, &error),
                Err(_) => log_connect_error(task, &io::ErrorKind::TimedOut.into()),
            }
        }

        tokio::select! {
            Ok(()) = backends.changed() => {}
            () = sleep(RETRY_DELAY) => {}
        }
        connect_timeout = CONNECT_TIMEOUT_MAX.min(connect_timeout * 2);
    }
}

fn log_connect_error(task: SocketAddr, error: &io::Error) {
    tracing::debug!(%task, %error, "cannot connect to a task; trying the next one");
}
