//! Creates the objects of a backup that the cluster lacks.
//!
//! Existing objects stay as they are, so a second restore continues an interrupted one. A service is created only
//! after its volumes have been restored.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, bail, ensure};
use shoal_api::backups::{Restore, subject};
use shoal_api::timestamp::now_ms;
use shoal_cluster::intent::model::backups::BackupSpec;
use shoal_cluster::intent::model::contents::ContentRef;
use shoal_cluster::intent::model::schedule::Schedule;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::intent::model::service::file::FileMount;
use shoal_cluster::io::BackupCommand;
use shoal_cluster::{Command, NewObject, NodeId, ObjectId};
use shoal_sys::random::random;

use super::encoding::Encoded;
use super::nodes::{self, SavedNode};
use super::settings::Step;
use super::{SavedData, SavedService, SavedVolume, State};
use crate::backups::catalog::Backup;
use crate::backups::progress::Progress;
use crate::backups::restic::Restic;
use crate::backups::target::Target;
use crate::backups::volume::Destination;
use crate::backups::{BackupAccess, images};
use crate::describe::backups::ago;
use crate::describe::names::node_name;
use crate::describe::waits;
use crate::volumes::inventories::is_up;

struct Recovery<'a> {
    node: &'a BackupAccess,
    target: &'a Target,
    request: &'a Restore,
    progress: &'a Progress,
    state: &'a State,
    /// The cluster that has made the backup.
    origin: &'a str,
    /// The node that replaces each node of the backup.
    nodes: BTreeMap<String, NodeId>,
    /// The volumes whose services must not be created.
    missing: BTreeSet<VolumeName>,
    failures: usize,
}

/// Restores a backup of the cluster's state. Returns the services that should start.
pub(in crate::backups) async fn run(
    node: &BackupAccess,
    target: &Target,
    backup: &Backup,
    request: &Restore,
    progress: &Progress,
) -> anyhow::Result<Vec<String>> {
    if !request.force
        && let Some(warning) = node.cluster().staleness()
    {
        bail!("{warning}, and the backup could replace newer objects: use --force to restore it anyway");
    }

    let restic = target.repository(None);
    let state: State = restic.manifest(backup).await?;
    images::restore(node, &state.images, restic.archive(backup)?).await.context("cannot restore the images")?;
    progress.step(format!("Restored {} image(s)", state.images.len()));
    for omission in &state.omissions {
        progress.warn(format!("the backup lacks {omission}: load it with `shoal image load`"));
    }
    // Each volume has its own repository, and restic cannot list repositories.
    progress.warn(format!(
        "the cluster state was saved {}, and volumes that were created later are left out: restore each of them with \
         `shoal backup restore VOLUME`",
        ago(backup.time_ms, now_ms())
    ));

    let views = node.cluster().views();
    let usable = views.listed().filter(|member| waits::state_of(&views, &member.id).is_none());
    let present = usable.map(|member| (member.id, SavedNode::of(&views, member))).collect();
    let recovery = Recovery {
        node,
        target,
        request,
        progress,
        state: &state,
        origin: &backup.origin.cluster,
        nodes: nodes::replacements(&state.nodes, &present),
        missing: BTreeSet::new(),
        failures: 0,
    };
    recovery.restore_all().await
}

impl Recovery<'_> {
    async fn restore_all(mut self) -> anyhow::Result<Vec<String>> {
        let state = self.state;
        let cluster = self.node.cluster();
        // In the cluster that has made the backup, a missing setting or SSH key was removed on purpose.
        let is_new_cluster = self.origin != self.node.cluster_id();

        self.restore_objects().await;
        if is_new_cluster {
            self.restore_labels().await;
            if let Some(warning) = state.settings.access_warning(&cluster.views()) {
                self.progress.warn(warning);
            }
            for step in state.settings.general(&cluster.views()) {
                self.apply(step).await;
            }
        }
        self.restore_volumes().await;

        let mut services = Vec::new();
        for service in &state.services {
            let spec = &service.spec.0;
            match self.restore_service(service).await {
                Ok(()) if spec.mode.is_job() => {}
                Ok(()) => services.push(spec.name.to_string()),
                Err(error) => self.fail(&format!("service {}", spec.name), &error),
            }
        }

        if is_new_cluster && !self.request.drill {
            for step in state.settings.alerts(&cluster.views()) {
                self.apply(step).await;
            }
            self.restore_schedules().await;
        }

        let failures = self.failures;
        ensure!(failures == 0, "{failures} object(s) were not restored: fix the causes, and run the command again");
        Ok(services)
    }

    async fn restore_objects(&mut self) {
        let state = self.state;
        let about = &self.node.cluster().about;
        let views = self.node.cluster().views();
        for Encoded(network) in &state.networks {
            if !views.networks.contains_key(&network.name) {
                let new = NewObject { id: network.id, name: network.name.clone(), labels: network.labels.clone() };
                let command = Command::CreateNetwork { new, spec: network.spec.clone() };
                self.apply(Step::new(format!("network {}", network.name), command)).await;
            }
        }

        for SavedData { kind, object: Encoded(data), versions } in &state.data {
            let object = format!("{} {}", kind.word(), data.name);
            if let Some(existing) = views.data(*kind).get(&data.name) {
                let plain = views.encrypted.open(&existing.id, &about.id, &*about.vault);
                if plain.as_ref() != versions.first().map(|current| &current.0) {
                    self.progress.warn(format!("kept the existing {object}, which differs from the backup"));
                }
                continue;
            }

            let command = BackupCommand::RestoreData {
                kind: *kind,
                new: NewObject { id: ObjectId(random()), name: data.name.clone(), labels: data.labels.clone() },
                versions: versions.iter().rev().map(|version| version.0.clone()).collect(),
                is_template: data.spec.is_template,
            };
            self.apply(Step::new(object, Command::Backup(command))).await;
        }
    }

    async fn restore_labels(&mut self) {
        let state = self.state;
        for old in &state.nodes {
            let Some(&node) = self.nodes.get(&old.name) else { continue };
            let views = self.node.cluster().views();
            let name = node_name(&views, &node);
            if name != old.name {
                self.progress.step(format!("Node {name} takes the place of node {}", old.name));
            }

            let current = views.nodes.get(&node);
            let mut spec = current.map(|current| current.spec.clone()).unwrap_or_default();
            if old.labels.keys().any(|key| !spec.labels.contains_key(key)) {
                spec.labels = old.labels.clone().into_iter().chain(spec.labels).collect();
                let command = Command::UpdateNode { node, version: current.map_or(0, |current| current.index), spec };
                self.apply(Step::new(format!("the labels of node {name}"), command)).await;
            }
        }
    }

    async fn restore_volumes(&mut self) {
        let state = self.state;
        for (name, step) in state.settings.storage(&self.node.cluster().views()) {
            if !self.apply(step).await {
                self.missing.insert(name);
            }
        }

        for (name, volume) in &state.volumes {
            if let Err(error) = self.restore_volume(name, volume).await {
                self.fail(&format!("volume {name}"), &error);
                self.missing.insert(name.clone());
            }
        }
    }

    async fn restore_volume(&self, name: &VolumeName, volume: &SavedVolume) -> anyhow::Result<()> {
        let views = self.node.cluster().views();
        if let Some(holder) = views.volumes.get(name) {
            ensure!(
                is_up(&views, holder),
                "its node {} is not up: start it, or run `shoal backup restore --force {name}`",
                node_name(&views, holder)
            );
            if self.origin != self.node.cluster_id() && self.state.has_schedule(name) {
                self.progress.warn(format!(
                    "kept the existing volume {name}: if it lacks your data, find the ID in `shoal backup snapshots \
                     {name}`, and run `shoal backup restore --force --snapshot ID {name}`"
                ));
            } else {
                self.progress.step(format!("Kept the existing volume {name}"));
            }
            return Ok(());
        }

        let Some((restic, backup)) = self.find_backup(name, volume).await? else {
            let is_used = self.state.services.iter().any(|service| service.spec.0.mounts_volume(name));
            ensure!(
                self.request.empty_volumes || !is_used,
                "it has no backup: use --empty-volumes to start without it"
            );
            self.progress.warn(format!("volume {name} has no backup, so its data is not restored"));
            return Ok(());
        };

        let at = self.nodes.get(&volume.node).copied().unwrap_or(self.node.cluster().about.id);
        let destination = Destination::check(self.node, name, at, self.request.force).await?;
        self.progress.begin(&format!("volume {name} on node {}", node_name(&views, &at)), &backup);
        destination.restore(self.node, &restic, &backup).await
    }

    /// Finds the newest backup of a volume, in the given target and in the targets of the volume's schedules.
    async fn find_backup(&self, name: &VolumeName, volume: &SavedVolume) -> anyhow::Result<Option<(Restic, Backup)>> {
        let mut targets = vec![self.target];
        for Encoded(schedule) in &self.state.schedules {
            if schedule.spec.volume.as_ref() == Some(name) {
                targets.extend(self.saved_target(&schedule.spec).filter(|other| !other.is_same_storage(self.target)));
            }
        }

        let mut found = Vec::new();
        let mut failure = None;
        for target in targets {
            let restic = target.repository(Some(name));
            match restic.catalog().await {
                Ok(catalog) => found.extend(catalog.newest(self.origin).map(|backup| (restic, backup.clone()))),
                Err(error) => failure = Some(error),
            }
        }

        // A volume that has never had a schedule has no repository.
        if let Some(error) = failure
            && self.state.has_schedule(name)
        {
            if found.is_empty() && (volume.has_backup || !self.request.empty_volumes) {
                return Err(error);
            }
            self.progress.warn(format!("skipped a target that may have a newer backup of volume {name}: {error:#}"));
        }
        Ok(found.into_iter().max_by_key(|(_, backup)| backup.time_ms))
    }

    async fn restore_service(&self, service: &SavedService) -> anyhow::Result<()> {
        let mut spec = Box::new(service.spec.0.clone());
        let name = spec.name.clone();
        let views = self.node.cluster().views();
        if views.services.iter().any(|existing| existing.spec.name.folded() == name.folded()) {
            self.progress.step(format!("Kept the existing service {name}"));
            return Ok(());
        }
        if spec.mode.is_job() && !matches!(Schedule::of(&spec), Ok(Some(_))) {
            self.progress.warn(format!("left out job {name}, because it would run again"));
            return Ok(());
        }
        if let Some(volume) = self.missing.iter().find(|volume| spec.mounts_volume(volume)) {
            bail!("it needs volume {volume}");
        }
        if spec.mode.is_global() && spec.task.container.volumes().next().is_some() {
            self.progress.warn(format!("the volumes that global service {name} has on each node are not restored"));
        }

        let mut contents = Vec::new();
        for (file, version) in spec.task.container.files.iter_mut().zip(&service.versions) {
            let data = views.data(file.kind).get(&file.name);
            file.id = data.with_context(|| format!("it needs {} {}", file.kind.word(), file.name))?.id;
            contents.extend(self.find_version(file, *version));
        }

        self.node.cluster().apply(Command::Backup(BackupCommand::RestoreService { spec, contents })).await?;
        self.progress.step(format!("Restored service {name}"));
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

    async fn restore_schedules(&mut self) {
        let mut specs: Vec<BackupSpec> = self.state.schedules.iter().map(|schedule| schedule.0.spec.clone()).collect();
        specs.sort_by_key(|spec| spec.volume.is_none());

        for spec in specs {
            let object = format!("the backup schedule of {}", subject(spec.volume.as_ref().map(VolumeName::as_str)));
            // A backup of an incomplete cluster would become the source of the next attempt.
            if spec.volume.is_none() && self.failures > 0 {
                self.progress.warn(format!("left out {object} until everything else has been restored"));
                continue;
            }
            match self.restore_schedule(spec).await {
                Ok(()) => self.progress.step(format!("Restored {object}")),
                Err(error) => self.fail(&object, &error),
            }
        }
    }

    async fn restore_schedule(&self, mut spec: BackupSpec) -> anyhow::Result<()> {
        let cluster = self.node.cluster();
        let views = cluster.views();
        let saved = self.saved_target(&spec).context("its target had been removed")?;

        // The operator may have added the target under another name, or with new credentials.
        let mut known = Vec::new();
        for target in views.backups.targets.iter() {
            known.push(Target::select(cluster, &views, Some(target.name.as_str()), None)?);
        }
        let same = known.iter().find(|target| target.is_same_storage(saved));
        let existing = same.or_else(|| known.iter().find(|target| target.name == saved.name));
        let target = existing.unwrap_or(saved);
        if existing.is_none() {
            cluster.apply(saved.write()?).await?;
        }

        spec.target = target.name.clone();
        if views.backups.schedules.get(&spec.name()).is_none() {
            let credentials = target.prepare(spec.volume.as_ref()).await?;
            cluster.apply(Command::Backup(BackupCommand::WriteSchedule { spec, credentials })).await?;
        }
        Ok(())
    }

    fn saved_target(&self, spec: &BackupSpec) -> Option<&Target> {
        self.state.targets.iter().find(|target| target.name == spec.target)
    }

    /// Returns `true` if the command has succeeded.
    async fn apply(&mut self, step: Step) -> bool {
        if let Err(error) = self.node.cluster().apply(step.command).await {
            self.fail(&step.object, &error.into());
            return false;
        }
        self.progress.step(format!("Restored {}", step.object));
        true
    }

    fn fail(&mut self, object: &str, error: &anyhow::Error) {
        self.failures += 1;
        self.progress.warn(format!("cannot restore {object}: {error:#}"));
    }
}
