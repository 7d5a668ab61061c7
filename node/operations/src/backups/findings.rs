//! Records what this node has found in the repository of a schedule, so that every node can show it.

use shoal_api::timestamp::now_ms;
use shoal_cluster::intent::model::backups::Findings;
use shoal_cluster::io::BackupCommand;
use shoal_cluster::{Command, ObjectId};

use super::BackupAccess;
use super::catalog::Catalog;

/// Changes the last findings. Does nothing if the schedule was removed, or the cluster's format has no findings.
pub(super) async fn record(node: &BackupAccess, id: ObjectId, change: impl FnOnce(&mut Findings)) {
    let views = node.cluster().views();
    let Some(schedule) = views.backups.schedules.iter().find(|schedule| schedule.id == id) else { return };
    let last = views.backup_status(schedule, now_ms()).findings();

    let mut findings = last.clone();
    change(&mut findings);
    if findings == last {
        return;
    }

    findings.sequence = last.sequence.saturating_add(1);
    if let Err(error) = node.cluster().apply(Command::Backup(BackupCommand::RecordFindings(id, findings))).await {
        tracing::debug!(%error, "cannot record the state of a repository");
    }
}

/// Records the number of open branches, unless the catalog is incomplete.
pub(super) async fn record_branches(node: &BackupAccess, id: ObjectId, catalog: &Catalog) {
    if catalog.unreadable.is_empty() {
        let branches = u32::try_from(catalog.open_tips().len()).unwrap_or(u32::MAX);
        record(node, id, |findings| findings.branches = branches.max(1)).await;
    }
}
