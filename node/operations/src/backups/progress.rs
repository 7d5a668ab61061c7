//! Reports the steps of a restore to its client.

use shoal_api::backups::RestoreEvent;
use shoal_api::timestamp::{now_ms, rfc3339};
use shoal_api::units::size;
use shoal_cluster::limits::SKEW_MAX_MS;
use tokio::sync::{Mutex, mpsc};

use super::catalog::Backup;
use super::summary::ago;

/// A restore sends at most a few events for each object, and must not wait for a slow client while tasks are stopped.
pub(super) struct Progress {
    events: mpsc::UnboundedSender<RestoreEvent>,
    /// Held during the steps that must not be cancelled.
    pub(super) uninterrupted: Mutex<()>,
}

impl Progress {
    pub(super) fn new(events: mpsc::UnboundedSender<RestoreEvent>) -> Self {
        Self { events, uninterrupted: Mutex::new(()) }
    }

    /// Completes when the client has disconnected, and the restore can be cancelled.
    pub(super) async fn cancelled(&self) {
        self.events.closed().await;
        drop(self.uninterrupted.lock().await);
    }

    pub(super) fn step(&self, text: String) {
        self.send(RestoreEvent::Progress(text));
    }

    pub(super) fn warn(&self, text: String) {
        self.send(RestoreEvent::Warning(text));
    }

    pub(super) fn send(&self, event: RestoreEvent) {
        tracing::info!(?event, "restoring a backup");
        // This fails if the client has disconnected.
        let _ = self.events.send(event);
    }
}

pub(super) fn describe(backup: &Backup) -> String {
    let now_ms = now_ms();
    let is_from_future = backup.time_ms > now_ms + SKEW_MAX_MS;
    let age = if is_from_future { format!("dated {}", rfc3339(backup.time_ms)) } else { ago(backup.time_ms, now_ms) };
    format!("snapshot {} ({}, {age})", backup.short_id(), size(backup.bytes))
}
