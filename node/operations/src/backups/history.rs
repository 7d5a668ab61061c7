//! Reads the backups of one volume, or of the cluster's state, in all targets, and finds the newest.

use std::collections::BTreeSet;

use anyhow::{Context, bail};
use futures::future::join_all;
use shoal_api::backups::subject;
use shoal_cluster::ObjectId;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_engine::volumes::Marks;

use super::BackupAccess;
use super::catalog::{Backup, Catalog, find_among};
use super::groups::Groups;
use super::inspect::NoRepository;
use super::lineage::{Descent, descent};
use super::progress::{Progress, describe};
use super::restic::Restic;
use super::target::Target;
use super::volume::Manifest;

/// A repository with its catalog.
pub(super) struct Opened {
    pub(super) target: Target,
    pub(super) restic: Restic,
    pub(super) catalog: Catalog,
    /// The schedule with which this cluster writes to the repository.
    pub(super) schedule: Option<ObjectId>,
}

pub(super) struct History {
    pub(super) volume: Option<VolumeName>,
    pub(super) opened: Vec<Opened>,
    /// The targets whose repository is missing or cannot be read.
    pub(super) unread: Vec<(Target, anyhow::Error)>,
}

/// A backup in one of the targets of a history.
#[derive(Clone)]
pub(super) struct Found {
    /// The position of the target in [`History::opened`].
    index: usize,
    pub(super) backup: Backup,
}

/// The backup that a restore takes.
pub(super) struct Chosen {
    pub(super) history: History,
    pub(super) found: Found,
}

impl Opened {
    pub(super) async fn of(node: &BackupAccess, target: Target, volume: Option<&VolumeName>) -> anyhow::Result<Self> {
        let restic = node.cached(target.repository(volume));
        let catalog = match restic.catalog().await {
            Err(error) if target.lacks(&restic).await => Err(error.context(NoRepository)),
            other => other,
        };
        let subject = subject(volume.map(VolumeName::as_str));
        let catalog = catalog.with_context(|| format!("cannot list the backups of {subject} in {}", target.name))?;

        let views = node.cluster().views();
        let mut schedules = views.backups.schedules.iter();
        let schedule = schedules.find(|one| one.spec.volume.as_ref() == volume && one.spec.target == target.name);
        Ok(Self { target, restic, catalog, schedule: schedule.map(|schedule| schedule.id) })
    }
}

impl History {
    pub(super) async fn read(node: &BackupAccess, targets: Vec<Target>, volume: Option<VolumeName>) -> Self {
        let has_several = targets.len() > 1;
        let results = join_all(targets.iter().map(|target| async {
            // A lost target would hold up the others for minutes.
            if has_several && target.is_created() && !target.is_path() {
                target.probe().await.with_context(|| format!("cannot reach target {}", target.name))?;
            }
            Opened::of(node, target.clone(), volume.as_ref()).await
        }))
        .await;

        let mut history = Self { volume, opened: Vec::new(), unread: Vec::new() };
        for (target, result) in targets.into_iter().zip(results) {
            match result {
                Ok(opened) => history.opened.push(opened),
                Err(error) => history.unread.push((target, error)),
            }
        }
        history
    }

    /// Returns the repositories that exist. Fails if one cannot be read, or if there is none.
    pub(super) fn into_complete(mut self) -> anyhow::Result<Vec<Opened>> {
        self.unread.sort_by_key(|(_, error)| error.is::<NoRepository>());
        match self.unread.into_iter().next() {
            Some((_, error)) if self.opened.is_empty() => Err(error),
            Some((_, error)) if !error.is::<NoRepository>() => {
                bail!("{error:#}\nTo list only another target, use --target {}.", self.opened[0].target.name)
            }
            Some(_) | None => Ok(self.opened),
        }
    }

    /// Fails if no target could be read, or if the target that an operator has named could not.
    pub(super) fn check_read(&mut self, named: Option<&str>) -> anyhow::Result<()> {
        self.unread.sort_by_key(|(_, error)| error.is::<NoRepository>());
        let is_needed = |target: &Target| named.map_or(self.opened.is_empty(), |name| target.name.as_str() == name);
        match self.unread.iter().position(|(target, _)| is_needed(target)) {
            Some(index) => Err(self.unread.remove(index).1),
            None => Ok(()),
        }
    }

    /// Names the targets that may have newer backups. Only a target that `is_expected` must have a repository.
    pub(super) fn warn_about_unread(&self, progress: &Progress, is_expected: impl Fn(&Target) -> bool) {
        for (target, error) in &self.unread {
            if is_expected(target) || !error.is::<NoRepository>() {
                progress.warn(format!("skipped target {}, which may have newer backups: {error:#}", target.name));
            }
        }
    }

    fn targets_named<'a>(&'a self, name: Option<&'a str>) -> impl Iterator<Item = (usize, &'a Opened)> {
        let all = self.opened.iter().enumerate();
        all.filter(move |(_, opened)| name.is_none_or(|name| opened.target.name.as_str() == name))
    }

    pub(super) fn target_of(&self, found: &Found) -> &Opened {
        &self.opened[found.index]
    }

    /// Finds a backup by a prefix of its ID, in one target or in all.
    pub(super) fn find(&self, prefix: &str, target: Option<&str>) -> anyhow::Result<Found> {
        let catalogs = Vec::from_iter(self.targets_named(target).map(|(index, opened)| (index, &opened.catalog)));
        find_among(&catalogs, prefix).map(|(index, backup)| Found { index, backup: backup.clone() })
    }

    /// Finds the backup of a capture, in one target or in all.
    pub(super) fn find_capture(&self, token: &str, target: Option<&str>) -> Option<Found> {
        self.targets_named(target)
            .find_map(|(index, opened)| Some(Found { index, backup: opened.catalog.with_token(token)?.clone() }))
    }

    /// Returns the newest backup in one target or in all, for a restore in the cluster `own`. `origin` is the cluster
    /// whose state is being restored.
    ///
    /// # Errors
    /// Fails if an operator has to choose.
    pub(super) async fn newest(&self, target: Option<&str>, own: &str, origin: &str) -> anyhow::Result<Option<Found>> {
        let mut candidates = Vec::new();
        let has_schedule = self.targets_named(target).any(|(_, opened)| opened.schedule.is_some());
        for (index, Opened { catalog, target, schedule, .. }) in self.targets_named(target) {
            // A target to which this cluster no longer writes may hold another cluster's volume of the same name.
            let is_foreign = || catalog.backups().all(|backup| backup.origin.cluster != own);
            if origin == own && has_schedule && schedule.is_none() && is_foreign() {
                continue;
            }

            let newest = if origin == own { catalog.newest_for(own) } else { catalog.newest(Some(origin)) };
            let newest = newest.with_context(|| format!("in target {}", target.name))?;
            candidates.extend(newest.map(|backup| Found { index, backup: backup.clone() }));
        }

        // A target that was away during a restore lacks the record of it.
        let is_current = |found: &Found| self.opened.iter().all(|opened| !opened.catalog.is_replaced(&found.backup));
        if candidates.iter().any(is_current) {
            candidates.retain(is_current);
        }
        if candidates.iter().all(|found| found.token() == candidates[0].token()) {
            return Ok(candidates.into_iter().next());
        }

        // Each manifest says which backups in all targets its data includes.
        let mut marks = Vec::new();
        for found in &candidates {
            marks.push(self.target_of(found).restic.manifest::<Manifest>(&found.backup).await?.marks);
        }
        let marked: Vec<(&Found, &Marks)> = candidates.iter().zip(&marks).collect();
        let newest = marked.iter().find(|one| marked.iter().all(|other| self.includes(**one, *other)));

        let described = candidates.iter().map(|one| format!("{} in {}", one.backup.describe(), self.name_of(one)));
        let described = described.collect::<Vec<_>>().join(" and ");
        let (newest, _) = newest.with_context(|| format!("the order of the backups {described} is unknown"))?;
        Ok(Some((*newest).clone()))
    }

    fn includes(&self, (one, marks): (&Found, &Marks), (other, other_marks): (&Found, &Marks)) -> bool {
        let forward = descent(&one.backup, marks, &other.backup, self.name_of(other));
        let backward = descent(&other.backup, other_marks, &one.backup, self.name_of(one));
        forward == Some(Descent::SameCapture) || forward > backward
    }

    fn name_of(&self, found: &Found) -> &str {
        self.target_of(found).target.name.as_str()
    }

    /// Describes a backup with its target.
    pub(super) fn describe(&self, found: &Found) -> String {
        format!("{} in {}", describe(&found.backup), self.name_of(found))
    }
}

impl Found {
    pub(super) fn token(&self) -> &str {
        &self.backup.mark().token
    }
}

impl Chosen {
    pub(super) fn source(&self) -> &Opened {
        self.history.target_of(&self.found)
    }

    pub(super) fn describe(&self) -> String {
        self.history.describe(&self.found)
    }

    /// Chooses the previous backup in the branch. Returns `false` if there is none.
    pub(super) fn go_back(&mut self) -> bool {
        let previous = self.ancestors().nth(1).and_then(|token| self.source().catalog.with_token(token)).cloned();
        previous.map(|previous| self.found.backup = previous).is_some()
    }

    /// Returns the tokens of this backup and of the earlier backups in its branch, starting with the newest.
    fn ancestors(&self) -> impl Iterator<Item = &str> {
        let branch = self.source().catalog.branch(&self.found.backup.mark().branch).iter().rev();
        branch.map(|backup| backup.mark().token.as_str()).skip_while(|token| *token != self.found.token())
    }
}

/// Makes the volumes that are captured together go back to the newest capture which all of them have, and warns about
/// the volumes of one task that still show different instants.
pub(super) fn align(
    volumes: &mut [(VolumeName, Chosen)],
    target: Option<&str>,
    groups: &Groups<'_>,
    progress: &Progress,
) {
    for first in 0..volumes.len() {
        let partners = groups.partners(&volumes[first].0);
        let group = volumes.iter().filter(|(name, _)| partners.contains(name)).map(|(_, chosen)| chosen);
        let Some(common) = newest_common_capture(&Vec::from_iter(group), target) else { continue };

        for (name, chosen) in volumes.iter_mut().filter(|(name, _)| partners.contains(name)) {
            if chosen.found.token() != common
                && let Some(found) = chosen.history.find_capture(&common, target)
            {
                progress.warn(format!(
                    "volume {name} has the newer {}, but the other volumes of its task have no backup of that instant",
                    chosen.describe()
                ));
                chosen.found = found;
            }
        }
    }

    for (index, (name, chosen)) in volumes.iter().enumerate() {
        let companions = groups.companions(name);
        for (other, later) in &volumes[index + 1..] {
            if companions.contains(other) && later.found.token() != chosen.found.token() {
                progress.warn(format!("the backups of the volumes {name} and {other} show different instants"));
            }
        }
    }
}

/// Returns the newest capture that all volumes have, in one target or in any, and that a chosen backup descends from.
fn newest_common_capture(group: &[&Chosen], target: Option<&str>) -> Option<String> {
    let mut captures: Vec<BTreeSet<&str>> = Vec::new();
    for chosen in group {
        let backups = chosen.history.targets_named(target).flat_map(|(_, opened)| opened.catalog.backups());
        captures.push(backups.map(|backup| backup.mark().token.as_str()).collect());
    }

    // The chosen backups can be in different targets, each of which lacks some captures.
    let mut newest: Option<&str> = None;
    for chosen in group {
        let mut common = chosen.ancestors().filter(|token| captures.iter().all(|tokens| tokens.contains(token)));
        let Some(candidate) = common.next() else { continue };
        if newest.is_none_or(|known| common.any(|earlier| earlier == known)) {
            newest = Some(candidate);
        }
    }
    newest.map(str::to_owned)
}
