//! Decides what a restore of the cluster's state does with each object, before anything is changed.
//!
//! Existing objects stay as they are, so a second restore continues an interrupted one.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use anyhow::ensure;
use shoal_api::backups::Restore;
use shoal_api::plan_table;
use shoal_cluster::intent::model::backups::BackupSpec;
use shoal_cluster::intent::model::node::Availability;
use shoal_cluster::intent::model::schedule::Schedule;
use shoal_cluster::intent::model::service::ServiceSpec;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::io::BackupCommand;
use shoal_cluster::{Command, NewObject, NodeId, ObjectId, Views};
use shoal_sys::random::random;

use super::encoding::Encoded;
use super::nodes::{self, SavedNode};
use super::scope::{self, Scope};
use super::sources::{Found, Sources};
use super::{SavedData, SavedService, SavedVolume, State};
use crate::backups::BackupAccess;
use crate::backups::progress::{Progress, describe};
use crate::backups::volume::{Destination, copy_on};
use crate::describe::names::node_name;
use crate::describe::waits;
use crate::volumes::inventories::is_up;

/// The plan for one object.
pub(super) struct Step<'a> {
    pub(super) kind: &'static str,
    pub(super) name: String,
    pub(super) action: Action<'a>,
    /// An explanation for the operator, or an empty string.
    pub(super) note: String,
}

pub(super) enum Action<'a> {
    Create(Box<Command>),
    Update(Box<Command>),
    Volume(Destination, Box<Found>),
    Service(&'a SavedService),
    Schedule(&'a BackupSpec),
    /// The cluster has an object with this name. A note says why it may not be the right one.
    Leave,
    /// The object is left out on purpose.
    Skip,
    /// The object cannot be restored, so the restore fails after all other steps.
    Fail,
}

impl<'a> Step<'a> {
    fn new(kind: &'static str, name: impl Display, action: Action<'a>) -> Self {
        Self { kind, name: name.to_string(), action, note: String::new() }
    }

    pub(super) fn create(kind: &'static str, name: impl Display, command: Command) -> Self {
        Self::new(kind, name, Action::Create(Box::new(command)))
    }

    pub(super) fn update(kind: &'static str, name: impl Display, command: Command) -> Self {
        Self::new(kind, name, Action::Update(Box::new(command)))
    }

    pub(super) fn skip(kind: &'static str, name: impl Display, reason: impl Display) -> Self {
        Self::new(kind, name, Action::Skip).with_note(reason)
    }

    pub(super) fn with_note(self, note: impl Display) -> Self {
        Self { note: note.to_string(), ..self }
    }

    fn word(&self) -> &'static str {
        match self.action {
            Action::Create(_) | Action::Volume(..) | Action::Service(_) | Action::Schedule(_) => "create",
            Action::Update(_) => "update",
            Action::Leave => "leave",
            Action::Skip => "skip",
            Action::Fail => "fail",
        }
    }
}

/// Returns the lines that show a plan.
pub(super) fn table(steps: &[Step<'_>]) -> Vec<String> {
    let mut lines: Vec<String> =
        steps.iter().map(|step| plan_table::line(step.word(), step.kind, &step.name, &step.note)).collect();
    let words: Vec<&str> = steps.iter().map(Step::word).collect();
    lines.push(plan_table::summary(&["create", "update", "leave", "skip", "fail"], &words));
    lines
}

pub(super) struct Planner<'a> {
    pub(super) node: &'a BackupAccess,
    pub(super) request: &'a Restore,
    pub(super) progress: &'a Progress,
    pub(super) state: &'a State,
    pub(super) views: &'a Views,
    pub(super) scope: Scope<'a>,
    pub(super) sources: Sources<'a>,
    /// In the cluster that has made the backup, a missing setting, key or schedule was removed on purpose.
    pub(super) is_new_cluster: bool,
}

impl<'a> Planner<'a> {
    /// Returns the steps in their order. A service comes after everything that it needs.
    pub(super) async fn plan(mut self) -> Vec<Step<'a>> {
        let Self { state, views, request, .. } = self;
        let has_settings = self.is_new_cluster && self.scope.is_everything();

        let usable = views.listed().filter(|member| waits::state_of(views, &member.id).is_none());
        let present = usable.map(|member| (member.id, SavedNode::of(views, member))).collect();
        let nodes = nodes::replacements(&state.nodes, &present);

        let mut steps = self.objects();
        if has_settings {
            steps.extend(self.nodes(&nodes));
            steps.extend(state.settings.general(views, request.drill));
        }
        steps.extend(self.external_volumes());

        let mut missing = BTreeSet::new();
        for (name, volume) in &state.volumes {
            if self.scope.has_volume(name) {
                let step = self.volume(name, volume, nodes.get(&volume.node).copied()).await;
                steps.push(step.unwrap_or_else(|error| {
                    missing.insert(name);
                    Step::new("volume", name, Action::Fail).with_note(format!("{error:#}"))
                }));
            }
        }

        for service in state.services.iter().filter(|service| self.scope.has_service(&service.spec.0)) {
            steps.push(self.service(service, &missing).await);
        }

        if has_settings && !request.drill {
            steps.extend(state.settings.alerts(views));
            steps.extend(self.schedules().await);
        }
        steps
    }

    fn objects(&self) -> Vec<Step<'a>> {
        let views = self.views;
        let about = &self.node.cluster().about;
        let mut steps = Vec::new();
        for Encoded(network) in self.state.networks.iter().filter(|network| self.scope.has_network(&network.0)) {
            steps.push(if views.networks.contains_key(&network.name) {
                Step::new("network", &network.name, Action::Leave)
            } else {
                let new = NewObject { id: network.id, name: network.name.clone(), labels: network.labels.clone() };
                Step::create("network", &network.name, Command::CreateNetwork { new, spec: network.spec.clone() })
            });
        }

        for SavedData { kind, object: Encoded(data), versions } in &self.state.data {
            if !self.scope.has_data(*kind, data) {
                continue;
            }
            if let Some(existing) = views.data(*kind).get(&data.name) {
                let plain = views.encrypted.open(&existing.id, &about.id, &*about.vault);
                let is_same = plain.as_ref() == versions.first().map(|current| &current.0);
                let note = if is_same { "" } else { "it differs from the backup" };
                steps.push(Step::new(kind.word(), &data.name, Action::Leave).with_note(note));
                continue;
            }

            let command = BackupCommand::RestoreData {
                kind: *kind,
                new: NewObject { id: ObjectId(random()), name: data.name.clone(), labels: data.labels.clone() },
                versions: versions.iter().rev().map(|version| version.0.clone()).collect(),
                is_template: data.spec.is_template,
            };
            steps.push(Step::create(kind.word(), &data.name, Command::Backup(command)));
        }
        steps
    }

    /// A node that was drained is not drained again, because it may be the only node of the new cluster.
    fn nodes(&self, replacements: &BTreeMap<String, NodeId>) -> Vec<Step<'a>> {
        let mut steps = Vec::new();
        for &node in replacements.values().collect::<BTreeSet<_>>() {
            let name = node_name(self.views, &node);
            let current = self.views.nodes.get(&node);
            let before = current.map(|current| current.spec.clone()).unwrap_or_default();
            let mut spec = before.clone();

            for old in self.state.nodes.iter().filter(|old| replacements.get(&old.name) == Some(&node)) {
                if name != old.name {
                    self.progress.step(format!("Node {name} takes the place of node {}", old.name));
                }
                spec.labels = old.labels.clone().into_iter().chain(spec.labels).collect();

                if old.availability != Availability::Active && old.availability != spec.availability {
                    let word = if old.availability == Availability::Drain { "drain" } else { "pause" };
                    let advice = format!("to repeat it, run `shoal node update --availability {word} {name}`");
                    steps.push(Step::skip("setting", format!("{word} of node {}", old.name), advice));
                }
            }

            if spec != before {
                let command = Command::UpdateNode { node, version: current.map_or(0, |current| current.index), spec };
                steps.push(Step::update("node", name, command).with_note("labels"));
            }
        }
        steps
    }

    fn external_volumes(&self) -> Vec<Step<'a>> {
        let mut steps = Vec::new();
        for (name, step) in self.state.settings.storage(self.views) {
            if self.scope.has_volume(&name) {
                let reason = "a drill must not use the original cluster's storage";
                steps.push(if self.request.drill { Step::skip(step.kind, name, reason) } else { step });
            }
        }
        steps
    }

    async fn volume(
        &mut self,
        name: &'a VolumeName,
        saved: &SavedVolume,
        at: Option<NodeId>,
    ) -> anyhow::Result<Step<'a>> {
        let views = self.views;
        if let Some(holder) = views.volumes.get(name) {
            ensure!(
                is_up(views, holder),
                "its node {} is not up: start it, or run `shoal backup restore --force {name}`",
                node_name(views, holder)
            );

            let mut step = Step::new("volume", name, Action::Leave);
            if self.is_new_cluster && self.state.targets_of(name).next().is_some() {
                step.note = format!(
                    "if it lacks your data, find the ID in `shoal backup snapshots {name}`, and run `shoal backup \
                     restore --force --snapshot ID {name}`"
                );
            }
            return Ok(step);
        }

        let Some(found) = self.sources.find(name, self.request.empty_volumes, self.progress).await? else {
            let lack = if saved.has_backup { "its backups are in a target that is lost" } else { "it has no backup" };
            let is_used = self.state.specs().any(|spec| spec.mounts_volume(name));
            ensure!(self.request.empty_volumes || !is_used, "{lack}: use --empty-volumes to start without it");
            return Ok(Step::skip("volume", name, lack));
        };

        let at = at.unwrap_or(self.node.cluster().about.id);
        let destination = Destination::check(self.node, name, at, self.request.force).await?;
        let note = format!("on node {}, from {}", node_name(views, &at), describe(&found.backup));
        Ok(Step::new("volume", name, Action::Volume(destination, Box::new(found))).with_note(note))
    }

    async fn service(&self, service: &'a SavedService, missing: &BTreeSet<&VolumeName>) -> Step<'a> {
        let spec = &service.spec.0;
        let step = |action| Step::new("service", &spec.name, action);
        if self.views.services.iter().any(|existing| existing.spec.name.folded() == spec.name.folded()) {
            return step(Action::Leave);
        }

        let is_named = self.request.services.iter().any(|name| name == spec.name.as_str());
        // A worker that has exited with code 0 looks the same, so the operator can still ask for the service.
        if service.has_completed && !is_named {
            let reason = format!("it had completed: to run it again, deploy it or use --service {}", spec.name);
            return step(Action::Skip).with_note(reason);
        }
        if let Some(reason) = self.reason_to_skip(spec).await {
            return step(if is_named { Action::Fail } else { Action::Skip }).with_note(reason);
        }
        if let Some(volume) = missing.iter().find(|volume| spec.mounts_volume(volume)) {
            return step(Action::Fail).with_note(format!("it needs volume {volume}"));
        }

        let has_own_volumes = spec.mode.is_global() && spec.task.container.volumes().next().is_some();
        let note = if has_own_volumes { "the volumes that it has on each node are not restored" } else { "" };
        step(Action::Service(service)).with_note(note)
    }

    async fn reason_to_skip(&self, spec: &ServiceSpec) -> Option<String> {
        if spec.mode.is_job() && !matches!(Schedule::of(spec), Ok(Some(_))) {
            return Some("the job would run again".to_owned());
        }

        let external = self.state.settings.external_volumes().find(|name| scope::mounts(spec, name));
        if self.request.drill
            && let Some(name) = spec.task.external_volume().or(external)
        {
            return Some(format!(
                "it mounts {name}, and a drill must not use the original cluster's shares or plugins"
            ));
        }
        match second_writer(self.state, self.views, spec) {
            None if !self.request.force => self.container_on_volume(spec).await,
            reason => reason,
        }
    }

    /// Backups do not record standalone containers, so such a container may have replaced the service or not.
    async fn container_on_volume(&self, spec: &ServiceSpec) -> Option<String> {
        for (name, holder) in self.views.volumes.iter().filter(|(name, _)| spec.mounts_volume(name)) {
            if copy_on(self.node, name, *holder).await.is_ok_and(|copy| copy.containers > 0) {
                return Some(format!(
                    "a standalone container mounts volume {name}: use --force if two writers are safe"
                ));
            }
        }
        None
    }

    /// The state comes last, so that its first backup has the schedules of the volumes.
    async fn schedules(&mut self) -> Vec<Step<'a>> {
        let mut specs: Vec<&BackupSpec> = self.state.schedules.iter().map(|schedule| &schedule.0.spec).collect();
        specs.sort_by_key(|spec| spec.volume.is_none());

        let mut steps = Vec::new();
        for spec in specs {
            let name = format!("{} to {}", spec.volume.as_ref().map_or("(cluster)", VolumeName::as_str), spec.target);
            let mut is_reachable = false;
            if let Some(target) = self.state.target(&spec.target) {
                // The operator may have added a replacement under the same name.
                is_reachable = self.views.backups.targets.get(spec.target.as_str()).is_some()
                    || self.sources.is_reachable(target, self.progress).await;
            }

            steps.push(if is_reachable {
                Step::new("backup", name, Action::Schedule(spec))
            } else {
                Step::skip("backup", name, "its target is lost, so add a target and run `shoal backup schedule`")
            });
        }
        steps
    }
}

/// Names the service that has taken over the data of a service since the backup, for example under a new name.
///
/// Two services that already shared the data in the backup may share it again.
pub(super) fn second_writer(state: &State, views: &Views, spec: &ServiceSpec) -> Option<String> {
    views.services.iter().find_map(|service| {
        let other = &service.spec.name;
        let mut specs = service.in_use(views.verdict(&service.id)).chain([&service.spec]);
        let storage = specs.find_map(|running| running.storage_shared_with(spec))?;

        let was_shared = state.specs().any(|saved| saved.name == *other && saved.storage_shared_with(spec).is_some());
        (!was_shared).then(|| format!("service {other} now writes to {storage}, and two writers could corrupt it"))
    })
}
