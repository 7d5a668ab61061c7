//! Attaches clients to a container's standard streams, also before it starts.

use shoal_containers::WindowSize;
use tokio::sync::{mpsc, oneshot};

use super::container::Locked;
use super::{Container, Error, Standalone};
use crate::tasks::{self, Session, SessionOutput};

/// A client that waits for a container to start.
pub(super) struct EarlyClient {
    has_input: bool,
    connected: oneshot::Sender<Session>,
}

impl Standalone {
    /// Attaches to the current run or, if there is none, to the next run from its first byte.
    pub async fn attach(&self, container: &Container, has_input: bool) -> Result<Session, Error> {
        let mut locked = container.lock().await?;
        container.check_not_paused()?;
        self.emit(container, "attach");

        let (connected, session) = oneshot::channel();
        if !container.record().state.is_running() {
            locked.early_clients.retain(|client| !client.connected.is_closed());
            locked.early_clients.push(EarlyClient { has_input, connected });
            return Ok(deferred(session));
        }

        match self.open_streams(container, has_input).await {
            // The session of a container that is just exiting ends at once.
            Err(_) if self.is_exiting(container).await => Ok(deferred(session)),
            result => result,
        }
    }

    /// Sets the size of a container's terminal, if it has one.
    pub async fn resize(&self, container: &Container, size: WindowSize) -> Result<(), Error> {
        container.check_running()?;
        if container.record().config.tty {
            self.runtime.resize(&container.id, size).await?;
        }

        self.emit_with(container, "resize", &[("height", size.rows.to_string()), ("width", size.columns.to_string())]);
        Ok(())
    }

    pub(super) async fn connect_early_clients(&self, container: &Container, locked: &mut Locked) -> Result<(), Error> {
        for client in std::mem::take(&mut locked.early_clients) {
            if !client.connected.is_closed() {
                let _ = client.connected.send(self.open_streams(container, client.has_input).await?);
            }
        }
        Ok(())
    }

    async fn open_streams(&self, container: &Container, has_input: bool) -> Result<Session, Error> {
        let record = container.record();
        let session = tasks::attach_streams(&self.runtime, &container.id, record.config.tty, has_input).await?;

        if has_input && record.config.stdin_once && !record.config.tty {
            // The input stays open until this client closes its end.
            self.runtime.close_stdin(&container.id).await?;
        }
        Ok(session)
    }
}

/// Returns a session that stands in for a future one. It ends without output if the container does not start.
fn deferred(connected: oneshot::Receiver<Session>) -> Session {
    let (input, mut from_client) = mpsc::channel(1);
    let (to_client, output) = mpsc::channel(1);

    let client = to_client.clone();
    let relay = async move {
        let Ok(Session { input, mut output, .. }) = connected.await else {
            return to_client.send(SessionOutput::Exit(0)).await;
        };

        tokio::spawn(async move {
            while let Some(piece) = from_client.recv().await {
                if input.send(piece).await.is_err() {
                    break;
                }
            }
        });
        while let Some(piece) = output.recv().await {
            to_client.send(piece).await?;
        }
        Ok(())
    };

    tokio::spawn(async move {
        tokio::select! {
            _ = relay => {}
            () = client.closed() => {}
        }
    });
    Session { pid: 0, input, output }
}
