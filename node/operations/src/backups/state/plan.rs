//! Decides what a restore of the cluster's state does with each object, before anything is changed.
//!
//! Existing objects stay as they are, so a second restore continues an interrupted one.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use anyhow::{Context, anyhow, ensure};
use shoal_api::backups::Restore;
use shoal_api::plan_table;
use shoal_cluster::intent::model::backups::BackupSpec;
use shoal_cluster::intent::model::node::Availability;
use shoal_cluster::intent::model::schedule::Schedule;
use shoal_cluster::intent::model::service::ServiceSpec;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::intent::model::service::mounts::MountClass;
use shoal_cluster::io::BackupCommand;
use shoal_cluster::plan::placement::NodeInput;
use shoal_cluster::{Command, NewObject, NodeId, ObjectId, Views};
use shoal_sys::random::random;

use super::encoding::Encoded;
use super::homes::Homes;
use super::nodes::{self, SavedNode};
use super::scope::{self, Scope};
use super::sources::Sources;
use super::{SavedData, SavedService, State};
use crate::backups::destination::{Destination, Replacement, copy_on};
use crate::backups::groups::Groups;
use crate::backups::history::{self, Chosen};
use crate::backups::progress::Progress;
use crate::backups::restore::{advice_for_successor, can_run};
use crate::backups::{BackupAccess, coverage};
use crate::describe::names::node_name;
use crate::describe::waits;
use crate::volumes::anonymous;
use crate::volumes::inventories::is_up;

/// The plan for one object.
pub(super) struct Step<'a> {
    pub(super) kind: &'static str,
    pub(super) name: String,
    pub(super) action: Action<'a>,
    /// An explanation for the operator, or an empty string.
    pub(super) note: String,
    /// The volume or share that this step provides. If the step fails, no service that mounts it is created.
    pub(super) provides: Option<VolumeName>,
}

pub(super) enum Action<'a> {
    Create(Box<Command>),
    Update(Box<Command>),
    Volume(Box<Replacement>),
    /// `can_start` is `false` if no node meets the constraints of the service.
    Service {
        saved: &'a SavedService,
        can_start: bool,
    },
    Schedule(&'a BackupSpec),
    /// The cluster has an object with this name. A note says why it may not be the right one.
    Leave,
    /// The object is left out on purpose.
    Skip,
    /// The object cannot be restored, so the restore fails after all other steps.
    Fail,
}

impl<'a> Step<'a> {
    pub(super) fn new(kind: &'static str, name: impl Display, action: Action<'a>) -> Self {
        Self { kind, name: name.to_string(), action, note: String::new(), provides: None }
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

    pub(super) fn providing(self, name: &VolumeName) -> Self {
        Self { provides: Some(name.clone()), ..self }
    }

    /// Returns `true` if the step brings back an object.
    pub(super) fn creates(&self) -> bool {
        matches!(self.action, Action::Create(_) | Action::Volume(..) | Action::Service { .. } | Action::Schedule(_))
    }

    fn word(&self) -> &'static str {
        match self.action {
            Action::Create(_) | Action::Volume(..) | Action::Service { .. } | Action::Schedule(_) => "create",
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
    /// The cluster that has made the backup.
    pub(super) origin: &'a str,
    /// In the cluster that has made the backup, a missing setting, key or schedule was removed on purpose.
    pub(super) is_new_cluster: bool,
}

impl<'a> Planner<'a> {
    /// Returns the steps in their order. A service comes after everything that it needs.
    pub(super) async fn plan(self) -> Vec<Step<'a>> {
        let Self { state, views, request, .. } = self;
        let has_settings = self.has_settings();

        let usable = views.listed().filter(|member| waits::state_of(views, &member.id).is_none());
        let present = usable.map(|member| (member.id, SavedNode::of(views, member))).collect();
        let nodes = nodes::replacements(&state.nodes, &present);

        let mut steps = self.objects();
        let mut inputs: Vec<NodeInput> = views.inputs.nodes.iter().map(|node| NodeInput::clone(node)).collect();
        if has_settings {
            steps.extend(self.nodes(&nodes, &mut inputs));
            steps.extend(state.settings.general(views, request.drill));
        }
        steps.extend(self.external_volumes());

        let mut homes = self.homes(&nodes).await;
        steps.append(&mut homes.steps);
        let volumes = self.volumes(&nodes, std::mem::take(&mut homes.restored)).await;
        let mut services = Vec::new();
        for service in state.services.iter().filter(|service| self.scope.has_service(&service.spec.0)) {
            services.push(self.service(service, &volumes, &homes, &inputs).await);
        }
        steps.extend(volumes);
        steps.extend(services);

        if has_settings && !request.drill {
            steps.extend(state.settings.alerts(views));
            steps.extend(self.schedules());
        }
        steps
    }

    fn has_settings(&self) -> bool {
        self.is_new_cluster && self.scope.is_everything()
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

    /// A node that was drained is not drained again, because it may be the only node of the new cluster. `inputs` get
    /// the new labels.
    fn nodes(&self, replacements: &BTreeMap<String, NodeId>, inputs: &mut [NodeInput]) -> Vec<Step<'a>> {
        let mut steps = Vec::new();
        for &node in replacements.values().collect::<BTreeSet<_>>() {
            let name = node_name(self.views, &node);
            let current = self.views.nodes.get(&node);
            let before = current.map_or_default(|current| current.spec.clone());
            let mut spec = before.clone();

            for old in self.state.nodes.iter().filter(|old| replacements.get(&old.name) == Some(&node)) {
                if name != old.name {
                    self.progress.step(format!("Node {name} takes the place of node {}", old.name));
                }
                for (key, value) in &old.labels {
                    let kept = spec.labels.entry(key.clone()).or_insert_with(|| value.clone());
                    if kept != value {
                        let reason = format!("node {name} has {key}={kept}");
                        steps.push(Step::skip("label", format!("{key}={value} of node {}", old.name), reason));
                    }
                }

                if old.availability != Availability::Active && old.availability != spec.availability {
                    let word = if old.availability == Availability::Drain { "drain" } else { "pause" };
                    let advice = format!("to repeat it, run `shoal node update --availability {word} {name}`");
                    steps.push(Step::skip("setting", format!("{word} of node {}", old.name), advice));
                }
            }

            if let Some(input) = inputs.iter_mut().find(|input| input.id == node) {
                input.labels.clone_from(&spec.labels);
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
                steps.push(if self.request.drill {
                    Step::skip(step.kind, name, reason)
                } else {
                    step.providing(&name)
                });
            }
        }
        steps
    }

    /// `nodes` has the replacement of each node in the backup. `directories` are the host directories to restore.
    async fn volumes(
        &self,
        nodes: &BTreeMap<String, NodeId>,
        directories: Vec<(Destination, Chosen)>,
    ) -> Vec<Step<'a>> {
        let mut steps = BTreeMap::new();
        let mut backups = Vec::new();
        let mut destinations = BTreeMap::new();
        for (destination, chosen) in directories {
            backups.push((destination.name.clone(), chosen));
            destinations.insert(destination.name.clone(), destination);
        }

        for name in self.state.volumes.keys().filter(|name| self.scope.has_volume(name)) {
            if let Some(step) = self.superseded_volume(name) {
                steps.insert(name.clone(), step);
                continue;
            }
            if let Some(holder) = self.views.volumes.get(name) {
                steps.insert(name.clone(), self.existing_volume(name, holder));
                continue;
            }
            // Its backups end at its exclusion, which may have been months ago.
            if self.state.excludes(name) {
                steps.insert(name.clone(), self.volume_without_backup(name));
                continue;
            }
            match self.sources.find(self.state, self.origin, name, self.request.empty_volumes).await {
                Ok(Some(chosen)) => backups.push((name.clone(), chosen)),
                Ok(None) => drop(steps.insert(name.clone(), self.volume_without_backup(name))),
                Err(error) => drop(steps.insert(name.clone(), Err(error))),
            }
        }

        let schedules = self.state.schedules.iter().map(|schedule| &schedule.0.spec).collect();
        let anonymous = self.state.services.iter().flat_map(|service| &service.anonymous_volumes).collect();
        let homes = self.state.homes.iter().map(|saved| (saved.home.name(), &saved.home)).collect();
        let groups = Groups { services: self.state.specs().collect(), anonymous, homes, schedules };
        history::align(&mut backups, None, &groups, self.progress);

        let mut planned = BTreeMap::new();
        for (name, chosen) in backups {
            let destination = match destinations.remove(&name) {
                Some(directory) => Ok(directory),
                None => {
                    let at =
                        nodes.get(&self.state.volumes[&name].node).copied().unwrap_or(self.node.cluster().about.id);
                    Destination::check(self.node, &name, at, self.request.force).await
                }
            };
            let step = destination.and_then(|destination| self.restored_volume(destination, chosen, &mut planned));
            steps.insert(name, step);
        }

        let steps = steps.into_iter().map(|(name, step)| {
            step.unwrap_or_else(|error| Step::new("volume", &name, Action::Fail).with_note(format!("{error:#}")))
                .providing(&name)
        });
        steps.collect()
    }

    /// Returns the step for an anonymous volume that its service does not mount, because it was created again.
    fn superseded_volume(&self, name: &VolumeName) -> Option<anyhow::Result<Step<'a>>> {
        if !self.state.services.iter().any(|service| service.anonymous_volumes.contains(name)) {
            return None;
        }
        let advice = advice_for_successor(self.views, name)?;
        if !self.state.volumes[name].has_backup {
            return Some(Ok(Step::skip("volume", name, "it has no backup, and its service was created again")));
        }

        // The operator may have followed the advice already, and must then be able to finish the restore.
        let has_data = anonymous::successor(self.views, name).is_some_and(|new| self.views.volumes.contains_key(&new));
        Some(if has_data || self.request.empty_volumes {
            Ok(Step::skip("volume", name, advice))
        } else {
            Err(anyhow!(advice))
        })
    }

    fn existing_volume(&self, name: &VolumeName, holder: &NodeId) -> anyhow::Result<Step<'a>> {
        ensure!(
            is_up(self.views, holder),
            "its node {} is not up: start it, or run `shoal backup restore --force {name}`",
            node_name(self.views, holder)
        );

        // It may have been created again, empty, since the backup.
        let mut step = Step::new("volume", name, Action::Leave);
        if self.state.targets_of(name).next().is_some() {
            step.note = format!(
                "if it lacks your data, find the ID in `shoal backup snapshots {name}`, and run `shoal backup restore \
                 --force --snapshot ID {name}`"
            );
        }
        Ok(step)
    }

    fn volume_without_backup(&self, name: &VolumeName) -> anyhow::Result<Step<'a>> {
        let had_backup = self.state.volumes[name].has_backup;
        let lack = if self.state.excludes(name) {
            format!("it was excluded from backups (`shoal backup snapshots {name}` lists any earlier ones)")
        } else if had_backup {
            "its backups are in a target that is lost".to_owned()
        } else {
            "it has no backup".to_owned()
        };
        let is_used = self.state.services.iter().any(|service| service.mounts_volume(name));
        ensure!(self.request.empty_volumes || !is_used, "{lack}: use --empty-volumes to start without it");
        Ok(Step::skip("volume", name, lack))
    }

    fn restored_volume(
        &self,
        destination: Destination,
        chosen: Chosen,
        planned: &mut BTreeMap<NodeId, u64>,
    ) -> anyhow::Result<Step<'a>> {
        let name = &destination.name.clone();
        let mut note = format!("on node {}, from {}", node_name(self.views, &destination.at), chosen.describe());
        match &destination.risk {
            Some(risk) if self.request.is_dry_run => note = format!("{note}; needs --force, because {risk}"),
            Some(_) | None => destination.check_allowed()?,
        }
        destination.check_space(self.views, &chosen.found.backup, planned)?;

        let is_saved = self.has_settings() && !self.request.drill && self.state.targets_of(name).next().is_some();
        let gets_schedules = is_saved || coverage::covers(self.views, name);
        let replacement = Replacement { destination, chosen, gets_schedules };
        Ok(Step::new("volume", name, Action::Volume(Box::new(replacement))).with_note(note))
    }

    /// `volumes` are the steps for the volumes, and `nodes` have the labels that the restore gives them.
    async fn service(
        &self,
        service: &'a SavedService,
        volumes: &[Step<'a>],
        homes: &Homes<'_>,
        nodes: &[NodeInput],
    ) -> Step<'a> {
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
        match self.reason_to_skip(spec).await {
            Ok(Some(reason)) => return step(if is_named { Action::Fail } else { Action::Skip }).with_note(reason),
            Ok(None) => {}
            Err(error) => return step(Action::Fail).with_note(format!("{error:#}")),
        }

        let mut places = Vec::new();
        for volume in volumes {
            let Some(name) = volume.provides.as_ref().filter(|name| service.mounts_volume(name)) else { continue };
            match &volume.action {
                Action::Fail => return step(Action::Fail).with_note(format!("it needs volume {name}")),
                Action::Volume(replacement) => places.push((name, replacement.destination.at)),
                _ => places.extend(self.views.volumes.get(name).map(|holder| (name, *holder))),
            }
        }
        if let Some(obstacle) = self.obstacle(spec, &places, nodes).or_else(|| homes.obstacle(spec, &self.state.homes))
        {
            return step(Action::Service { saved: service, can_start: false }).with_note(obstacle);
        }

        step(Action::Service { saved: service, can_start: true }).with_note(data_left_out(self.state, spec))
    }

    /// Says why a task of a service could not be placed. `places` has the node of each of its volumes.
    fn obstacle(&self, spec: &ServiceSpec, places: &[(&VolumeName, NodeId)], nodes: &[NodeInput]) -> Option<String> {
        let suitable: Vec<NodeId> = nodes.iter().filter(|node| can_run(node, spec)).map(|node| node.id).collect();
        if suitable.is_empty() {
            return Some("it cannot start, because no node meets its constraints".to_owned());
        }

        let (name, node) = places.iter().find(|(_, node)| !suitable.contains(node))?;
        let node = node_name(self.views, node);
        Some(format!("it cannot start, because volume {name} is on node {node}, which does not meet its constraints"))
    }

    async fn reason_to_skip(&self, spec: &ServiceSpec) -> anyhow::Result<Option<String>> {
        if spec.mode.is_job() && !matches!(Schedule::of(spec), Ok(Some(_))) {
            return Ok(Some("the job would run again".to_owned()));
        }

        let external = self.state.settings.external_volumes().find(|name| scope::mounts(spec, name));
        if self.request.drill
            && let Some(name) = spec.task.external_volume().or(external)
        {
            return Ok(Some(format!(
                "it mounts {name}, and a drill must not use the original cluster's shares or plugins"
            )));
        }
        match second_writer(self.state, self.views, spec) {
            None if !self.request.force => self.container_on_volume(spec).await,
            reason => Ok(reason),
        }
    }

    /// Backups do not record standalone containers, so such a container may have replaced the service or not.
    async fn container_on_volume(&self, spec: &ServiceSpec) -> anyhow::Result<Option<String>> {
        for (name, holder) in self.views.volumes.iter().filter(|(name, _)| spec.mounts_volume(name)) {
            let copy = copy_on(self.node, name, *holder).await;
            if copy.with_context(|| format!("cannot tell whether a container uses volume {name}"))?.containers > 0 {
                return Ok(Some(format!(
                    "a standalone container mounts volume {name}: use --force if two writers are safe"
                )));
            }
        }
        Ok(None)
    }

    /// The state comes last, so that its first backup has the schedules of the volumes.
    fn schedules(&self) -> Vec<Step<'a>> {
        let mut specs: Vec<&BackupSpec> = self.state.schedules.iter().map(|schedule| &schedule.0.spec).collect();
        specs.sort_by_key(|spec| spec.volume.is_none());

        let mut steps = Vec::new();
        for spec in specs {
            let name = format!("{} to {}", spec.volume.as_ref().map_or("(cluster)", VolumeName::as_str), spec.target);
            let mut is_reachable = false;
            if let Some(target) = self.state.target(&spec.target) {
                // The operator may have added a replacement under the same name.
                is_reachable =
                    self.views.backups.targets.get(spec.target.as_str()).is_some() || self.sources.is_reachable(target);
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

/// Describes the data of a service that no backup has.
fn data_left_out(state: &State, spec: &ServiceSpec) -> String {
    let mut notes = Vec::new();
    if spec.mode.is_global() && spec.task.container.volumes().next().is_some() {
        notes.push("the volumes that it has on each node are not restored".to_owned());
    }
    for (_, class) in spec.task.container.classified() {
        if let MountClass::HostPath(path) = class
            && state.homes.iter().all(|saved| saved.home.service != spec.name)
        {
            notes.push(format!("the files in the host path {path} are not restored"));
        }
    }
    notes.join("; ")
}

/// Names the service that has taken over the data of a service since the backup, for example under a new name.
///
/// Two services that already shared the data in the backup may share it again.
pub(super) fn second_writer(state: &State, views: &Views, spec: &ServiceSpec) -> Option<String> {
    views.services.iter().find_map(|service| {
        let other = &service.spec.name;
        let storage = views.may_run(service).find_map(|running| running.storage_shared_with(spec))?;

        let was_shared = state.specs().any(|saved| saved.name == *other && saved.storage_shared_with(spec).is_some());
        (!was_shared).then(|| format!("service {other} now writes to {storage}, and two writers could corrupt it"))
    })
}
