//! Finds the backups for a restore of the cluster's state among the targets, some of which may be lost.

use anyhow::anyhow;
use futures::future::join_all;
use shoal_cluster::intent::model::service::container::VolumeName;

use super::State;
use crate::backups::BackupAccess;
use crate::backups::history::{Chosen, History};
use crate::backups::progress::Progress;
use crate::backups::target::Target;

pub(super) struct Sources<'a> {
    node: &'a BackupAccess,
    progress: &'a Progress,
    /// The targets that have answered. Those of this cluster come before those that only the backup knows.
    reachable: Vec<Target>,
}

impl<'a> Sources<'a> {
    /// Asks each target once, because a lost one takes long to fail.
    pub(super) async fn probe(node: &'a BackupAccess, state: &State, progress: &'a Progress) -> anyhow::Result<Self> {
        let mut targets = Target::all(node.cluster(), &node.cluster().views())?;
        // The operator may have added a target again, at another address or under another name.
        let unknown = state.targets.iter().filter(|saved| !targets.iter().any(|added| added.is_same_storage(saved)));
        targets.extend(unknown.filter(|saved| saved.is_created()).cloned().collect::<Vec<_>>());

        let answers = join_all(targets.iter().map(Target::probe)).await;
        let mut reachable = Vec::new();
        for (target, answer) in targets.into_iter().zip(answers) {
            match answer {
                Ok(()) => reachable.push(target),
                Err(error) => {
                    progress.warn(format!("skipped target {}, which may have newer backups: {error:#}", target.name));
                }
            }
        }
        Ok(Self { node, progress, reachable })
    }

    pub(super) fn is_reachable(&self, saved: &Target) -> bool {
        self.reachable.iter().any(|target| target.is_same_storage(saved))
    }

    /// Looks for a newer backup of the state in the targets that only `first` knows.
    pub(super) async fn newer_state(&self, first: &Chosen) -> Option<Chosen> {
        let Self { node, progress, .. } = self;
        let was_read = |target: &Target| first.history.opened.iter().any(|one| one.target.is_same_storage(target));
        if self.reachable.iter().all(was_read) {
            return None;
        }

        let history = History::read(node, self.reachable.clone(), None).await;
        history.warn_about_unread(progress, |_| false);
        match history.newest(None, &node.cluster_id(), &first.found.backup.origin.cluster).await {
            Ok(found) => {
                found.filter(|found| found.token() != first.found.token()).map(|found| Chosen { history, found })
            }
            Err(error) => {
                progress.warn(format!("another target may have a newer cluster state: {error:#}"));
                None
            }
        }
    }

    /// Finds the newest backup of a volume. `origin` is the cluster that has saved `state`.
    ///
    /// With `may_be_empty`, a volume has no backup if it never had one, or only in a target that is lost.
    pub(super) async fn find(
        &self,
        state: &State,
        origin: &str,
        name: &VolumeName,
        may_be_empty: bool,
    ) -> anyhow::Result<Option<Chosen>> {
        let Self { node, progress, .. } = self;
        let mut history = History::read(node, self.reachable.clone(), Some(name.clone())).await;
        let newest = history.newest(None, &node.cluster_id(), origin).await.map_err(|error| {
            anyhow!("{error:#}: choose a backup with `shoal backup restore --snapshot ID {name}` first")
        })?;

        // A volume that has never had a schedule in a target has no repository there.
        let is_expected = |target: &Target| state.targets_of(name).any(|saved| saved.is_same_storage(target));
        let had_backup = state.volumes.get(name).is_some_and(|volume| volume.has_backup);
        if newest.is_none()
            && (had_backup || !may_be_empty)
            && let Some(index) = history.unread.iter().position(|(target, _)| is_expected(target))
        {
            return Err(history.unread.remove(index).1);
        }

        history.warn_about_unread(progress, is_expected);
        Ok(newest.map(|found| Chosen { history, found }))
    }
}
