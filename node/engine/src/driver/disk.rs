//! Waits for the disk without making the node look dead.
//!
//! The core must not run until its records are durable. If that takes long, the driver answers the probes of other
//! members itself, and keeps all messages for later.

use std::time::Duration;

use shoal_mesh::transport::TransportEvent;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::Driver;

/// A write that takes longer than this would delay the response to a probe too much.
const SLOW: Duration = Duration::from_millis(100);

/// A node whose disk hangs for longer stops answering, so that its tasks move to nodes that work.
const STALL_MAX: Duration = Duration::from_secs(120);

/// The limit for the messages that are kept. Anti-entropy makes up for the others.
const BACKLOG_BYTES_MAX: usize = 4 << 20;

impl Driver {
    /// Runs a blocking operation on another thread, and returns its result.
    pub(super) async fn on_disk<T: Send + 'static>(
        &mut self,
        events: &mut mpsc::Receiver<TransportEvent>,
        operation: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        let mut work = tokio::task::spawn_blocking(operation);
        let result = tokio::select! {
            biased;
            result = &mut work => result,
            () = self.answer_probes(events) => work.await,
        };

        match result {
            Ok(value) => value,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            // The runtime is shutting down.
            Err(_) => std::future::pending().await,
        }
    }

    async fn answer_probes(&mut self, events: &mut mpsc::Receiver<TransportEvent>) {
        sleep(SLOW).await;

        let mut kept_bytes = 0;
        let answer_all = async {
            while let Some(event) = events.recv().await {
                if let TransportEvent::Message { from, bytes } = &event {
                    if let Some(response) = self.core.answer_probe(from, bytes) {
                        self.transport.send(*from, response);
                    }
                    kept_bytes += bytes.len();
                    if kept_bytes > BACKLOG_BYTES_MAX {
                        continue;
                    }
                }
                self.backlog.push(event);
            }
        };

        if timeout(STALL_MAX, answer_all).await.is_err() {
            tracing::error!("the disk has not responded for {STALL_MAX:?}; other nodes will take over the tasks");
        }
    }
}
