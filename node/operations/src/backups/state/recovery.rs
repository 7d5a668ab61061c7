//! Shows and executes the plan that restores a backup of the cluster's state.

use std::collections::BTreeSet;

use anyhow::{Context, bail, ensure};
use shoal_api::backups::{Restore, subject};
use shoal_api::timestamp::now_ms;
use shoal_cluster::intent::model::backups::BackupSpec;
use shoal_cluster::intent::model::contents::ContentRef;
use shoal_cluster::intent::model::service::container::{ContainerOptions, VolumeName};
use shoal_cluster::intent::model::service::file::FileMount;
use shoal_cluster::io::BackupCommand;
use shoal_cluster::{Command, Views};

use super::plan::{self, Action, Planner, Step};
use super::scope::{self, Scope};
use super::sources::Sources;
use super::{SavedService, State};
use crate::backups::choice::Fork;
use crate::backups::history::{Chosen, Opened};
use crate::backups::progress::Progress;
use crate::backups::restore::advice_for_successor;
use crate::backups::summary::ago;
use crate::backups::target::Target;
use crate::backups::turn::Turn;
use crate::backups::{BackupAccess, choose, destination, images, lineage};

/// The maximum number of backups in which a restore looks for a removed service. The default retention keeps fewer.
const SEARCHED_MAX: usize = 100;

struct Recovery<'a> {
    node: &'a BackupAccess,
    chosen: &'a Chosen,
    progress: &'a Progress,
    state: &'a State,
    /// The volumes whose services must not be created.
    missing: BTreeSet<VolumeName>,
    /// The services that should start.
    services: Vec<String>,
    failures: usize,
}

/// Restores a backup of the cluster's state. Returns the services that should start.
pub(in crate::backups) async fn run(
    node: &BackupAccess,
    first: Chosen,
    request: &Restore,
    progress: &Progress,
) -> anyhow::Result<Vec<String>> {
    if !request.force
        && let Some(warning) = node.cluster().staleness()
    {
        let risk = format!("{warning}, and the backup could replace newer objects");
        ensure!(request.is_dry_run, "{risk}: use --force to restore it anyway");
        progress.warn(format!("{risk}, so the restore needs --force"));
    }

    // A new cluster learns from the first backup which other targets there are.
    let mut state: State = first.source().restic.manifest(&first.found.backup).await?;
    let sources = Sources::probe(node, &state, progress).await?;
    let is_named = request.snapshot.is_some() || request.selection.target.is_some();
    let mut chosen = first;
    if !is_named && let Some(newer) = sources.newer_state(&chosen).await {
        state = newer.source().restic.manifest(&newer.found.backup).await?;
        chosen = newer;
    }
    if request.snapshot.is_none() {
        state = go_back_to_scope(&mut chosen, state, request).await?;
    }

    let chosen = &chosen;
    let source = chosen.source();
    let backup = &chosen.found.backup;
    let views = node.cluster().views();
    let scope = Scope::new(&state, request)?;
    let is_everything = scope.is_everything();
    let is_new_cluster = backup.origin.cluster != node.cluster_id();

    progress.step(format!("Plan for {} from {}:", subject(None), chosen.describe()));
    let origin = &backup.origin.cluster;
    let planner =
        Planner { node, request, progress, state: &state, views: &views, scope, sources, origin, is_new_cluster };
    let steps = planner.plan().await;
    for line in plan::table(&steps) {
        progress.step(line);
    }

    if !is_new_cluster && request.snapshot.is_none() && !steps.iter().any(Step::creates) {
        progress.warn(
            "this backup has nothing that is missing, perhaps because it was made after the removal: name the removed \
             service with --service, or an earlier backup with --snapshot"
                .to_owned(),
        );
    }
    for omission in &state.omissions {
        progress.warn(format!("the backup lacks {omission}: load it with `shoal image load`"));
    }
    if is_everything && !state.follows_changes {
        // Each volume has its own repository, and restic cannot list repositories.
        progress.warn(format!(
            "the cluster state was saved {}, and volumes that were created later are left out: restore each of them \
             with `shoal backup restore VOLUME`. Services that were updated later return in their earlier version, \
             although their volumes can have newer data: deploy them again",
            ago(backup.time_ms, now_ms())
        ));
    }
    if is_everything
        && is_new_cluster
        && let Some(warning) = state.settings.access_warning(&views)
    {
        progress.warn(warning);
    }
    if request.is_dry_run {
        let mut copy = node.clone();
        copy.volumes.cluster = node.cluster().open_preview().await?;
        let failures = Recovery::new(&copy, chosen, progress, &state).preview(steps).await;
        ensure!(failures == 0, "{failures} object(s) cannot be restored");
        return Ok(Vec::new());
    }

    let restored = images::restore(node, &state.images, source.restic.archive(backup)?).await;
    let mut recovery = Recovery::new(node, chosen, progress, &state);
    match restored {
        Ok(()) => progress.step(format!("Restored {} image(s)", state.images.len())),
        // All backups share the pieces of an image, so one damaged piece would make the whole cluster unrecoverable.
        Err(error) => {
            source.restic.discard_cache();
            recovery.failures += 1;
            progress.warn(format!("cannot restore the images, so the nodes have to pull or load them: {error:#}"));
        }
    }

    for step in steps {
        recovery.execute(step).await;
    }

    let failures = recovery.failures;
    ensure!(failures == 0, "{failures} object(s) were not restored: fix the causes, and run the command again");
    Ok(recovery.services)
}

/// Chooses the newest backup that has the requested stacks and services, and returns its state. Their removal has
/// probably started a backup that lacks them.
async fn go_back_to_scope(chosen: &mut Chosen, mut state: State, request: &Restore) -> anyhow::Result<State> {
    for _ in 0..SEARCHED_MAX {
        if Scope::new(&state, request).is_ok() || !chosen.go_back() {
            break;
        }
        state = chosen.source().restic.manifest(&chosen.found.backup).await?;
    }
    Ok(state)
}

impl<'a> Recovery<'a> {
    fn new(node: &'a BackupAccess, chosen: &'a Chosen, progress: &'a Progress, state: &'a State) -> Self {
        Self { node, chosen, progress, state, missing: BTreeSet::new(), services: Vec::new(), failures: 0 }
    }

    /// Runs the steps that only write to intent, on a copy. Returns the number of objects that cannot be restored.
    async fn preview(mut self, steps: Vec<Step<'_>>) -> usize {
        assert!(self.node.cluster().is_preview());
        for Step { kind, name, action, provides, .. } in steps {
            let result = match action {
                Action::Create(command) | Action::Update(command) => self.apply(*command).await,
                Action::Service { saved, can_start } => self.restore_service(saved, can_start).await,
                // The plan has shown the reason.
                Action::Fail => {
                    self.failures += 1;
                    self.missing.extend(provides);
                    continue;
                }
                Action::Volume(_) | Action::Schedule(_) | Action::Leave | Action::Skip => continue,
            };
            if let Err(error) = result {
                self.failures += 1;
                self.progress.warn(format!("cannot restore {kind} {name}: {error:#}"));
            }
        }
        self.failures
    }

    async fn execute(&mut self, Step { kind, name, action, note, provides }: Step<'_>) {
        let object = format!("{kind} {name}");
        let result = match action {
            Action::Leave if note.is_empty() => return,
            Action::Leave => return self.progress.warn(format!("kept the existing {object}: {note}")),
            Action::Skip => return self.progress.warn(format!("left out {object}: {note}")),
            // A backup of an incomplete cluster would become the source of the next attempt.
            Action::Schedule(spec) if spec.volume.is_none() && self.failures > 0 => {
                return self.progress.warn(format!("left out {object} until everything else has been restored"));
            }
            Action::Fail => Err(anyhow::anyhow!(note)),
            Action::Create(command) | Action::Update(command) => self.apply(*command).await,
            Action::Volume(replacement) => destination::replace(self.node, &[*replacement], self.progress).await,
            Action::Service { saved, can_start } => {
                if !note.is_empty() {
                    self.progress.warn(format!("{object}: {note}"));
                }
                self.restore_service(saved, can_start).await
            }
            Action::Schedule(spec) => self.restore_schedule(spec.clone()).await,
        };

        match result {
            Ok(()) => self.progress.step(format!("Restored {object}")),
            Err(error) => {
                self.failures += 1;
                self.progress.warn(format!("cannot restore {object}: {error:#}"));
                self.missing.extend(provides);
            }
        }
    }

    async fn apply(&self, command: Command) -> anyhow::Result<()> {
        self.node.cluster().apply(command).await?;
        Ok(())
    }

    async fn restore_service(&mut self, service: &SavedService, can_start: bool) -> anyhow::Result<()> {
        let mut spec = Box::new(service.spec.0.clone());
        let has_home = |name: &VolumeName| {
            self.state.homes.iter().any(|saved| saved.home.service == spec.name && saved.home.name() == *name)
        };
        if let Some(volume) =
            self.missing.iter().find(|name| scope::mounts(&spec, name) || service.mounts_volume(name) || has_home(name))
        {
            bail!("it needs volume {volume}");
        }

        // The volumes may have taken hours, and somebody may have deployed a service since the plan was made.
        let views = self.node.cluster().views();
        if let Some(reason) = plan::second_writer(self.state, &views, &spec) {
            bail!(reason);
        }

        link_files(&mut spec.task.container, &views)?;
        let mut contents = Vec::new();
        for (file, version) in spec.task.container.files.iter().zip(&service.versions) {
            contents.extend(self.find_version(file, *version));
        }

        let starting = (can_start && !spec.mode.is_job()).then(|| spec.name.to_string());
        let anonymous_volume = service.anonymous_volumes.first().cloned();
        self.apply(Command::Backup(BackupCommand::RestoreService { spec, contents, anonymous_volume })).await?;

        // The service must not be reported as restored if it does not mount the restored volumes.
        let views = self.node.cluster().views();
        if let Some(advice) = service.anonymous_volumes.iter().find_map(|name| advice_for_successor(&views, name)) {
            bail!(advice);
        }
        self.services.extend(starting);
        Ok(())
    }

    /// Finds the stored version that has the contents which a service has mounted. `None` means the current version.
    fn find_version(&self, file: &FileMount, position: usize) -> Option<ContentRef> {
        if position == 0 {
            return None;
        }
        let data = self.state.data.iter().find(|data| data.kind == file.kind && data.object.0.name == file.name)?;
        let wanted = &data.versions.get(position)?.0;

        let about = &self.node.cluster().about;
        let views = self.node.cluster().views();
        let mut stored = views.encrypted.records_of(file.id).map(|version| version.content);
        stored.find(|content| views.encrypted.open_version(content, &about.id, &*about.vault).as_ref() == Some(wanted))
    }

    async fn restore_schedule(&self, mut spec: BackupSpec) -> anyhow::Result<()> {
        let cluster = self.node.cluster();
        let views = cluster.views();
        let saved = self.state.target(&spec.target).context("its target had been removed")?;

        // The operator may have added the target under another name, or with new credentials.
        let known = Target::all(cluster, &views)?;
        let existing = known.iter().filter(|target| target.is_same_storage(saved) || target.name == saved.name);
        let existing = existing.max_by_key(|target| (target.is_same_storage(saved), target.name == saved.name));
        let mut target = existing.unwrap_or(saved).clone();
        if existing.is_none() {
            cluster.apply(saved.write()?).await?;
        }

        spec.target = target.name.clone();
        if views.backups.schedules.get(&spec.name()).is_some() {
            return Ok(());
        }
        if spec.volume.is_none()
            && target.is_created()
            && let Err(error) = self.succeed_origin(&target).await
        {
            self.progress.warn(format!("run `shoal backup choose --cluster` after the next backup: {error:#}"));
        }

        let turn = Turn::take(cluster).await?;
        let credentials = target.prepare(cluster, spec.volume.as_ref(), &turn).await?.credentials;
        self.apply(Command::Backup(BackupCommand::WriteSchedule { spec, credentials })).await
    }

    /// Records in a target that this cluster's backups take the place of the backups of the restored cluster.
    async fn succeed_origin(&self, target: &Target) -> anyhow::Result<()> {
        let restored = &self.chosen.found.backup;
        let branch = lineage::first_branch(&self.node.cluster_id());
        let fork = Some(Fork { branch: &branch, restored });
        if target.is_same_storage(&self.chosen.source().target) && target.name == self.chosen.source().target.name {
            return choose::record(self.node, self.chosen.source(), restored, fork).await;
        }

        // The operator has not chosen between the branches in this target, unless it has the same capture.
        let opened = Opened::of(self.node, target.clone(), None).await?;
        let backup = match opened.catalog.with_token(self.chosen.found.token()) {
            Some(same) => Some(same),
            None => opened.catalog.newest(None)?.filter(|newest| newest.origin.cluster == restored.origin.cluster),
        };
        match backup {
            Some(backup) => choose::record(self.node, &opened, backup, fork).await,
            None => Ok(()),
        }
    }
}

/// Replaces the IDs of a saved container's secrets and configs with the IDs that their names have now.
///
/// The pins also contain IDs, but [`BackupCommand::RestoreService`] replaces them.
fn link_files(container: &mut ContainerOptions, views: &Views) -> anyhow::Result<()> {
    // As in a deployment, the object decides whether it is a template. The saved list may have stale IDs, because
    // earlier releases did not replace them in a restore.
    container.templated_files.clear();
    for file in &mut container.files {
        let data = views.data(file.kind).get(&file.name);
        let data = data.with_context(|| format!("it needs {} {}", file.kind.word(), file.name))?;
        file.id = data.id;
        if data.spec.is_template {
            container.templated_files.insert(data.id);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use shoal_cluster::ObjectId;
    use shoal_cluster::intent::model::object::{Data, DataKind, DataSpec, ObjectName};
    use shoal_engine::testing::cluster::{node, views};

    use super::*;

    #[test]
    fn restored_template_is_listed_under_its_new_id() {
        let mut views = views();
        let mut container = views.services[0].spec.task.container.clone();
        let old = ObjectId([9; 16]);
        container.templated_files.insert(old);

        for (number, target, is_template) in [(1, "template", true), (2, "plain", false)] {
            let name = ObjectName::new(target).unwrap();
            let data = Data {
                id: ObjectId([number; 16]),
                name: name.clone(),
                version: 1,
                index: 1,
                created_ms: 0,
                updated_ms: 0,
                author: node(1),
                labels: BTreeMap::new(),
                spec: DataSpec { bytes: 1, is_template },
            };
            Arc::make_mut(&mut views.configs).insert(name.clone(), data);

            let target = target.to_owned();
            container.files.push(FileMount { kind: DataKind::Config, id: old, name, target, uid: 0, gid: 0, mode: 0 });
        }

        link_files(&mut container, &views).unwrap();
        let ids: Vec<ObjectId> = container.files.iter().map(|file| file.id).collect();
        assert_eq!(ids, [ObjectId([1; 16]), ObjectId([2; 16])]);
        assert_eq!(container.templated_files, BTreeSet::from([ObjectId([1; 16])]));
    }
}
