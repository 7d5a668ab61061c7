//! Scheduled backups and restores.

use shoal_api::backups::{
    AddSchedule, AddTarget, BackupList, Changed, Restore, RestoreEvent, Selection, ShownSnapshot,
};
use shoal_api::status::Stored;

use crate::request::Request;
use crate::streams::Messages;
use crate::{Client, Result};

impl Client {
    pub async fn backups(&self) -> Result<BackupList> {
        self.get(&["shoal", "backups"]).parse().await
    }

    pub async fn add_backup_target(&self, request: &AddTarget) -> Result<Changed> {
        self.post(&["shoal", "backups", "targets"]).json(request).parse().await
    }

    pub async fn remove_backup_target(&self, target: &str, force: bool) -> Result<Stored> {
        self.delete(&["shoal", "backups", "targets", target]).query("force", force).parse().await
    }

    pub async fn schedule_backups(&self, request: &AddSchedule) -> Result<Changed> {
        select(self.post(&["shoal", "backups", "schedules"]), &request.selection).json(request).parse().await
    }

    pub async fn unschedule_backups(&self, selection: &Selection) -> Result<Changed> {
        select(self.delete(&["shoal", "backups", "schedules"]), selection).parse().await
    }

    /// Requests backups, and does not wait for them.
    pub async fn run_backups(&self, selection: &Selection) -> Result<Changed> {
        select(self.post(&["shoal", "backups", "run"]), selection).parse().await
    }

    pub async fn backup_snapshots(&self, selection: &Selection) -> Result<Vec<ShownSnapshot>> {
        select(self.get(&["shoal", "backups", "snapshots"]), selection).parse().await
    }

    /// Restores a backup. Dropping the stream cancels the restore.
    pub async fn restore_backup(&self, request: &Restore) -> Result<Messages<RestoreEvent>> {
        select(self.post(&["shoal", "backups", "restore"]), &request.selection).json(request).messages().await
    }
}

fn select<'a>(request: Request<'a>, selection: &Selection) -> Request<'a> {
    let request = request.query_each("target", &selection.target);
    match &selection.volume {
        Some(volume) => request.query("volume", volume),
        None => request.query("cluster", true),
    }
}
