//! Reports the steps of a restore to its client.

use shoal_api::backups::RestoreEvent;
use shoal_api::timestamp::now_ms;
use shoal_api::units::size;
use tokio::sync::mpsc;

use super::catalog::Backup;
use crate::describe::backups::ago;

/// A restore sends at most a few events for each object, and must not wait for a slow client while tasks are stopped.
pub(super) struct Progress(pub(super) mpsc::UnboundedSender<RestoreEvent>);

impl Progress {
    pub(super) fn begin(&self, object: &str, backup: &Backup) {
        let age = ago(backup.time_ms, now_ms());
        self.step(format!("Restoring {object} from snapshot {} ({}, {age})", backup.short_id(), size(backup.bytes)));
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
        let _ = self.0.send(event);
    }
}
