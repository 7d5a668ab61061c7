//! Scheduled backups and restores.

use shoal_api::backups::{
    AddSchedule, AddTarget, BackupList, Changed, Choose, Restore, RestoreEvent, Retention, Selection, ShownSnapshot,
    Verified, periods,
};
use shoal_api::preview::Preview;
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

    /// Previews [`Self::schedule_backups`], without opening the target.
    pub async fn preview_schedule_backups(&self, request: &AddSchedule) -> Result<Preview> {
        select(self.post(&["shoal", "backups", "schedules"]), &request.selection).json(request).previewed().await
    }

    pub async fn unschedule_backups(&self, selection: &Selection) -> Result<Changed> {
        select(self.delete(&["shoal", "backups", "schedules"]), selection).parse().await
    }

    /// Requests backups, and does not wait for them.
    pub async fn run_backups(&self, selection: &Selection) -> Result<Changed> {
        select(self.post(&["shoal", "backups", "run"]), selection).parse().await
    }

    /// Lists the stored backups. With `keep`, the list also says which of them that retention would remove.
    pub async fn backup_snapshots(&self, selection: &Selection, keep: Option<Retention>) -> Result<Vec<ShownSnapshot>> {
        let mut request = select(self.get(&["shoal", "backups", "snapshots"]), selection);
        for (period, count) in keep.into_iter().flat_map(periods) {
            request = request.query(period, count);
        }
        request.parse().await
    }

    /// Reads the newest backups back from their storage.
    pub async fn verify_backups(&self, selection: &Selection) -> Result<Vec<Verified>> {
        select(self.post(&["shoal", "backups", "verify"]), selection).parse().await
    }

    /// Returns the newest backup of the chosen branch.
    pub async fn choose_backup(&self, selection: &Selection, request: &Choose) -> Result<Choose> {
        select(self.post(&["shoal", "backups", "choose"]), selection).json(request).parse().await
    }

    /// Restores a backup. Dropping the stream cancels the restore.
    pub async fn restore_backup(&self, request: &Restore) -> Result<Messages<RestoreEvent>> {
        let route = if request.is_dry_run {
            "restore-plan"
        } else if request.services.is_empty() && request.stacks.is_empty() {
            "restore"
        } else {
            "restore-part"
        };
        select(self.post(&["shoal", "backups", route]), &request.selection).json(request).messages().await
    }
}

fn select<'a>(request: Request<'a>, selection: &Selection) -> Request<'a> {
    let request = request.query_each("target", &selection.target);
    match &selection.volume {
        Some(volume) => request.query("volume", volume),
        None => request.query("cluster", true),
    }
}
