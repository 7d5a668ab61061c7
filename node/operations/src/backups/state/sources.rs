//! Finds the newest backup of each volume among the targets of a cluster, some of which may be lost.

use anyhow::{Context, anyhow, bail};
use shoal_cluster::intent::model::object::ObjectName;
use shoal_cluster::intent::model::service::container::VolumeName;

use super::State;
use crate::backups::BackupAccess;
use crate::backups::catalog::Backup;
use crate::backups::lineage::covers;
use crate::backups::progress::Progress;
use crate::backups::restic::Restic;
use crate::backups::target::Target;
use crate::backups::volume::Manifest;

pub(super) struct Sources<'a> {
    node: &'a BackupAccess,
    /// The target from which the state was read.
    given: &'a Target,
    state: &'a State,
    /// The cluster that has made the backup of the state.
    origin: &'a str,
    /// The other targets that were asked, each with `true` if it has answered.
    probed: Vec<(&'a Target, bool)>,
}

/// The newest backup of a volume in one target.
pub(super) struct Found {
    pub(super) target: ObjectName,
    pub(super) restic: Restic,
    pub(super) backup: Backup,
}

impl<'a> Sources<'a> {
    pub(super) fn new(node: &'a BackupAccess, given: &'a Target, state: &'a State, origin: &'a str) -> Self {
        Self { node, given, state, origin, probed: Vec::new() }
    }

    /// Asks each target only once, because a lost one takes long to fail.
    pub(super) async fn is_reachable(&mut self, target: &'a Target, progress: &Progress) -> bool {
        if target.is_same_storage(self.given) {
            return true;
        }
        if let Some((_, is_reachable)) = self.probed.iter().find(|(other, _)| other.name == target.name) {
            return *is_reachable;
        }

        let answer = target.probe().await;
        if let Err(error) = &answer {
            progress.warn(format!("skipped target {}, which may have newer backups: {error:#}", target.name));
        }
        self.probed.push((target, answer.is_ok()));
        answer.is_ok()
    }

    /// Looks in the given target, and in the targets of the volume's schedules.
    ///
    /// With `may_be_empty`, a volume has no backup if it never had one, or only in a target that is lost.
    pub(super) async fn find(
        &mut self,
        name: &'a VolumeName,
        may_be_empty: bool,
        progress: &Progress,
    ) -> anyhow::Result<Option<Found>> {
        let mut targets = vec![self.given];
        for target in self.state.targets_of(name) {
            if !target.is_same_storage(self.given) && self.is_reachable(target, progress).await {
                targets.push(target);
            }
        }

        let mut newest: Option<Found> = None;
        let mut failure = None;
        for target in targets {
            let restic = self.node.cached(target.repository(Some(name)));
            let catalog = match restic.catalog().await {
                Ok(catalog) => catalog,
                // A volume that has never had a schedule in a target has no repository there.
                Err(_) if !self.state.targets_of(name).any(|other| other.is_same_storage(target)) => continue,
                Err(error) => {
                    failure = Some(error);
                    continue;
                }
            };

            let is_own_state = self.origin == self.node.cluster_id();
            let backup = if is_own_state { catalog.newest_for(self.origin) } else { catalog.newest(Some(self.origin)) };
            let backup = backup.map_err(|error| anyhow!("{error}: {}", restore_singly(name)))?;
            if let Some(backup) = backup.cloned() {
                let found = Found { target: target.name.clone(), restic, backup };
                newest = Some(match newest {
                    Some(earlier) => newer(earlier, found).await.with_context(|| restore_singly(name))?,
                    None => found,
                });
            }
        }

        if let Some(error) = failure {
            let had_backup = self.state.volumes.get(name).is_some_and(|volume| volume.has_backup);
            if newest.is_none() && (had_backup || !may_be_empty) {
                return Err(error);
            }
            progress.warn(format!("skipped a target that may have a newer backup of volume {name}: {error:#}"));
        }
        Ok(newest)
    }
}

fn restore_singly(name: &VolumeName) -> String {
    format!("choose a backup with `shoal backup restore --snapshot ID {name}` first")
}

/// Compares the newest backups of two targets. Each manifest says which backups in all targets its data includes.
async fn newer(one: Found, other: Found) -> anyhow::Result<Found> {
    if !one.backup.is_marked() || !other.backup.is_marked() {
        return Ok(if other.backup.unmarked_order() > one.backup.unmarked_order() { other } else { one });
    }
    if includes(&one, &other).await? {
        return Ok(one);
    }
    if includes(&other, &one).await? {
        return Ok(other);
    }
    bail!("the newest backups in the targets {} and {} are from different copies", one.target, other.target)
}

async fn includes(later: &Found, earlier: &Found) -> anyhow::Result<bool> {
    let manifest: Manifest = later.restic.manifest(&later.backup).await?;
    Ok(manifest.marks.values().any(|mark| covers(mark, &earlier.backup)))
}
