//! Records what each deployment of a stack has replaced, and works out how to undo it.
//!
//! See `docs/internals/rollouts.md#stack-rollbacks`.

pub mod rollback;

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::contents::ContentRef;
use super::object::{Data, DataKind, Encrypted, Network, ObjectName};
use super::release::Release;
use super::schedule::Schedule;
use super::service::container::VolumeName;
use super::service::settings::{self, Setting};
use super::service::{RestartCondition, Service, ServiceSpec};
use super::table::{Row, Table};
use crate::id::ObjectId;
use crate::intent::Intent;
use crate::intent::key::{Key, Kind};
use crate::name::Name;
use crate::wire::extension::{Extensible, Field, extension_field, nested};
use crate::{hash, wire};

/// The label that names the stack of a service, network, secret or config.
pub const STACK_LABEL: &str = "com.docker.stack.namespace";

/// The maximum number of settings that a record lists. Beyond that, a rollback restores the whole spec.
const SETTINGS_MAX: usize = 1_024;

/// One run of `shoal stack deploy`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deployment {
    pub stack: ObjectName,
    /// A random number, which the client chooses.
    pub id: u64,
}

/// Orders the deployments of a stack. A deployment ranks after all that its manager knew, whatever the clocks show.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Position {
    pub sequence: u64,
    /// The time of the deployment's first change, in milliseconds since the Unix epoch on the author's clock.
    pub started_ms: u64,
    /// [`Deployment::id`].
    pub id: u64,
}

/// The record of one object that a deployment has changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Undo {
    pub stack: ObjectName,
    pub position: Position,
    /// The time of the change, in milliseconds since the Unix epoch on the author's clock.
    pub written_ms: u64,
    pub change: Deployed,
    /// Whether all managers mark the versions of secrets that they replace, as they do since format 17.
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub has_marks: bool,
    /// The spec that an updated service got. It is missing before format 18, and if the record would be too large.
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub after: Option<Box<Written>>,
    /// One of the anonymous volumes of a removed service. The restored service gets an id that leads to them.
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub anonymous_volume: Option<VolumeName>,
}

/// The spec that a deployment has given a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Written(#[serde(with = "nested")] pub ServiceSpec);

/// A change by a deployment, with the state that it has replaced.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Deployed {
    CreatedService(Name),
    UpdatedService(Box<Replaced>),
    RemovedService(Box<Replaced>),
    /// A secret or config was updated or removed.
    Data {
        kind: DataKind,
        #[serde(with = "nested")]
        data: Data,
        content: ContentRef,
    },
    RemovedNetwork(#[serde(with = "nested")] Network),
}

/// The spec that a service had before a deployment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replaced {
    #[serde(with = "nested")]
    pub spec: ServiceSpec,
    /// The settings that the deployment has changed, or `None` for all settings.
    settings: Option<BTreeSet<Setting>>,
}

impl Replaced {
    /// Creates a record. `after` is `None` if the deployment has removed the service.
    pub fn new(spec: ServiceSpec, after: Option<&ServiceSpec>) -> Box<Self> {
        let settings = after.map(|after| settings::differences(&spec, after));
        Box::new(Self { spec, settings: settings.filter(|settings| settings.len() <= SETTINGS_MAX) })
    }

    /// Goes back to the last version that worked, if the recorded spec was an update that never completed.
    fn skip_unfinished_update(&mut self, service: &Service) {
        let Some(working) = service.last_working_before(&self.spec) else { return };
        if let Some(changed) = &mut self.settings {
            changed.extend(settings::differences(&working, &self.spec));
        }
        self.spec = working;
    }

    /// Finds the spec that the deployment has written in the history, for a record that lacks it.
    fn find_written<'a>(&'a self, service: &'a Service, written_ms: u64) -> &'a ServiceSpec {
        // The time only identifies the write. Later writes that leave the tasks alone can have taken its place.
        if service.updated_ms == written_ms && service.failed_update().is_none() {
            return &service.spec;
        }
        if let Some(kept) = service.history.iter().find(|kept| kept.written_ms == written_ms) {
            return &kept.spec;
        }

        let revision = self.spec.task.revision();
        let specs: Vec<&ServiceSpec> = service.versions().map(|(_, spec)| spec).collect();
        let position = specs.iter().position(|spec| spec.task.revision() == revision);
        // If the history has dropped both versions, every difference counts as a later change.
        position.map_or(&self.spec, |position| specs[position.saturating_sub(1)])
    }

    /// Reverts the settings that the deployment has changed. Other settings keep their values in `current`.
    fn revert(&self, current: &ServiceSpec) -> ServiceSpec {
        let Some(changed) = &self.settings else { return self.spec.clone() };
        settings::combine(current, &self.spec, &mut |setting| changed.contains(&setting))
    }
}

/// The effect of a stack rollback on one service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reversal {
    Remove,
    Create(ServiceSpec),
    Update(ServiceSpec),
    /// The service is a job, and would run again if it got its earlier spec.
    SkipJob,
    /// The service has been removed since the deployment, or another service has its name.
    Obsolete,
    /// Another command has changed a setting that the rollback would restore.
    ChangedSince,
}

impl Deployed {
    /// Returns the register of the changed object.
    pub(crate) fn object(&self) -> Key {
        match self {
            Self::CreatedService(name) => Key::service(name),
            Self::UpdatedService(before) | Self::RemovedService(before) => Key::service(&before.spec.name),
            Self::Data { kind, data, .. } => Key::object(kind.kind(), &data.name),
            Self::RemovedNetwork(network) => Key::object(Kind::Network, &network.name),
        }
    }

    /// Returns the name of the changed object if it is a service.
    pub fn service(&self) -> Option<&Name> {
        match self {
            Self::CreatedService(name) => Some(name),
            _ => self.spec().map(|spec| &spec.name),
        }
    }

    /// Returns the spec that a service had before the change.
    pub fn spec(&self) -> Option<&ServiceSpec> {
        match self {
            Self::UpdatedService(before) | Self::RemovedService(before) => Some(&before.spec),
            Self::CreatedService(_) | Self::Data { .. } | Self::RemovedNetwork(_) => None,
        }
    }

    /// Returns `true` if a rollback of this change restores the secret or config.
    pub(crate) fn restores_data(&self, id: &ObjectId) -> bool {
        matches!(self, Self::Data { data, .. } if data.id == *id)
    }

    /// Returns the versions of secrets and configs that were in use before the change.
    pub fn contents(&self, encrypted: &Encrypted) -> Vec<ContentRef> {
        match self {
            Self::Data { content, .. } => Vec::from([*content]),
            _ => self.spec().into_iter().flat_map(|spec| encrypted.all_mounted(&spec.task)).collect(),
        }
    }
}

impl Undo {
    /// Returns how to undo the change of a service. `current` is the spec in force of the service with that name.
    ///
    /// `has_completed` describes its tasks. A service that has completed and is not restarted counts as a job.
    pub fn reversal(&self, current: Option<&ServiceSpec>, has_completed: bool) -> Reversal {
        // A deployment also updates the services outside its stack that use its secrets and configs.
        let is_stranger = |current: &ServiceSpec| match self.change.spec() {
            Some(before) if before.labels.get(STACK_LABEL) == current.labels.get(STACK_LABEL) => false,
            _ => !current.is_in_stack(&self.stack),
        };

        match (&self.change, current) {
            (_, Some(current)) if is_stranger(current) => Reversal::Obsolete,
            (Deployed::CreatedService(_), Some(_)) => Reversal::Remove,
            (Deployed::RemovedService(before), None) if runs_when_written(&before.spec) => Reversal::SkipJob,
            (Deployed::RemovedService(before), None) => Reversal::Create(before.spec.clone()),
            (Deployed::UpdatedService(_), Some(current)) if has_completed && current.can_complete() => {
                Reversal::SkipJob
            }
            (Deployed::UpdatedService(before), Some(current)) => {
                let spec = before.revert(current);
                let is_same_run = runs_when_written(current) && spec.task.revision() == current.task.revision();
                if runs_when_written(&spec) && !is_same_run {
                    Reversal::SkipJob
                } else if self.undoes_later_change(current, &spec) {
                    Reversal::ChangedSince
                } else {
                    Reversal::Update(spec)
                }
            }
            _ => Reversal::Obsolete,
        }
    }

    /// Returns `true` if `restored` changes a setting that no longer has the value which the deployment gave it.
    fn undoes_later_change(&self, current: &ServiceSpec, restored: &ServiceSpec) -> bool {
        let Some(mut after) = self.after.as_ref().map(|after| after.0.clone()) else { return false };

        // A restart changes no setting, and the contents of secrets and configs have their own rules.
        after.task.force_update = current.task.force_update;
        after.task.container.pins.clone_from(&current.task.container.pins);
        !settings::differences(&after, current).is_disjoint(&settings::differences(current, restored))
    }
}

/// Returns `true` if an operator has replaced a version of a secret or config since the deployment with these changes.
pub fn is_replaced_since(encrypted: &Encrypted, content: &ContentRef, changes: &[&Undo]) -> bool {
    if encrypted.concurrent_replacement(&content.id).is_some_and(|replacement| replacement != *content) {
        return true;
    }
    if changes.iter().all(|undo| undo.has_marks) || encrypted.is_replaced(content) {
        return encrypted.is_replaced(content);
    }

    // Earlier releases have stored only times. These can keep more contents than the marks do, but never fewer.
    let current = encrypted.current(&content.id).filter(|current| current.parts != content.parts);
    let current = current.and_then(|current| encrypted.record(&current.parts));
    current.is_some_and(|current| changes.iter().all(|undo| undo.written_ms < current.written_ms))
}

/// Returns the version that the rollback of a deployment restores in place of `content`.
fn after_rotation(encrypted: &Encrypted, content: ContentRef, changes: &[&Undo]) -> ContentRef {
    let newest = encrypted.concurrent_replacement(&content.id).or_else(|| encrypted.current(&content.id));
    match newest.and_then(|current| encrypted.record(&current.parts)) {
        Some(current) if current.kind == DataKind::Secret && is_replaced_since(encrypted, &content, changes) => {
            current.content
        }
        _ => content,
    }
}

/// Returns `true` if the later changes replace something that the earlier deployment has released. The state between
/// the two deployments has then been in use, so a rollback returns to it.
fn replaces_release(later: &[&Undo], earlier: &[&Undo]) -> bool {
    for first in earlier {
        let object = first.change.object();
        for second in later.iter().filter(|second| second.change.object() == object) {
            let (Some(working), Some(again)) = (second.change.spec(), &second.after) else { return true };
            let released = first.after.as_ref().map_or(working, |after| &after.0);
            let has_never_worked =
                first.change.spec().is_some_and(|before| before.task == working.task && before.task != released.task);
            if !has_never_worked && !again.0.task.differs_only_in_contents(&released.task) {
                return true;
            }
        }
    }
    false
}

/// Returns the changes that a rollback undoes. A secret that was replaced later keeps its new contents, because
/// the earlier password may be leaked or no longer valid.
pub fn reversible<'a>(
    recorded: &[&Undo],
    encrypted: &Encrypted,
    service_named: impl Fn(&Name) -> Option<&'a Service>,
) -> Vec<Undo> {
    // An object that was changed repeatedly returns from its last state to its first.
    let mut joined: BTreeMap<Key, Undo> = BTreeMap::new();
    for &undo in recorded {
        let mut undo = undo.clone();
        if let Some(later) = joined.remove(&undo.change.object())
            && let Deployed::UpdatedService(before) = &mut undo.change
        {
            *before = Replaced::new(before.spec.clone(), later.after.as_ref().map(|after| &after.0));
            undo.after = later.after;
        }
        joined.insert(undo.change.object(), undo);
    }
    let mut changes: Vec<Undo> = joined.into_values().collect();

    for undo in &mut changes {
        if let Deployed::UpdatedService(before) = &mut undo.change
            && let Some(service) = service_named(&before.spec.name)
        {
            undo.after.get_or_insert_with(|| Written(before.find_written(service, undo.written_ms).clone()).into());

            // Releases before format 17 record an update that is in progress. This comes before the secrets,
            // because the version that worked may mount other ones.
            if !undo.has_marks {
                before.skip_unfinished_update(service);
            }
        }

        match &mut undo.change {
            Deployed::Data { content, .. } => *content = after_rotation(encrypted, *content, recorded),
            Deployed::UpdatedService(before) | Deployed::RemovedService(before) => {
                let mounted: Vec<ContentRef> = encrypted.all_mounted(&before.spec.task).collect();
                let kept: Vec<ContentRef> =
                    mounted.iter().map(|content| after_rotation(encrypted, *content, recorded)).collect();
                if kept != mounted {
                    encrypted.pin(&mut before.spec, &kept);
                }
            }
            Deployed::CreatedService(_) | Deployed::RemovedNetwork(_) => {}
        }
    }
    changes
}

/// Returns `true` for a job without a schedule.
fn runs_when_written(spec: &ServiceSpec) -> bool {
    spec.mode.is_job() && Schedule::check(None, spec) != Ok(true)
}

impl Extensible for Undo {
    const EXTENSIONS: &'static [Field<Self>] = &[
        extension_field!(1, since 17, has_marks),
        extension_field!(2, since 18, after),
        extension_field!(3, since 19, anonymous_volume),
    ];
}

impl Row for Undo {
    const KIND: Kind = Kind::Undo;

    fn name(&self) -> String {
        let object = ObjectId(hash::id128("undo", &[&wire::encode(&self.change.object())]));
        format!("{}.{:016x}.{object}", self.stack, self.position.id)
    }
}

impl Table<Undo> {
    /// Returns the recorded deployments of a stack, oldest first.
    pub fn positions(&self, stack: &ObjectName) -> BTreeSet<Position> {
        self.iter().filter(|undo| undo.stack == *stack).map(|undo| undo.position).collect()
    }

    /// Returns the changes of one deployment.
    pub fn changes(&self, deployment: &Deployment) -> Vec<&Undo> {
        self.iter().filter(|undo| undo.stack == deployment.stack && undo.position.id == deployment.id).collect()
    }

    /// Returns a deployment's changes, and then the changes of each unfinished deployment that it continues.
    pub fn with_continued(&self, deployment: &Deployment, releases: &Table<Release>) -> Vec<&Undo> {
        let mut changes = self.changes(deployment);
        for unfinished in releases.continued_by(deployment) {
            let earlier = self.changes(&unfinished);
            if replaces_release(&changes, &earlier) {
                break;
            }
            changes.extend(earlier);
        }
        changes
    }

    /// Returns the specs that the next rollback of each stack restores.
    pub fn restorable_specs(&self) -> impl Iterator<Item = &ServiceSpec> {
        let mut last: BTreeMap<&ObjectName, Position> = BTreeMap::new();
        for undo in self.iter() {
            let position = last.entry(&undo.stack).or_insert(undo.position);
            *position = undo.position.max(*position);
        }

        let newest = self.iter().filter(move |undo| last.get(&undo.stack) == Some(&undo.position));
        newest.filter_map(|undo| undo.change.spec())
    }
}

impl ServiceSpec {
    /// Returns `true` if the service is not a job, but leaves a slot empty after a task has exited with code 0.
    pub(crate) fn can_complete(&self) -> bool {
        !self.mode.is_job() && self.task.restart.condition != RestartCondition::Any
    }

    pub fn is_in_stack(&self, stack: &ObjectName) -> bool {
        self.labels.get(STACK_LABEL).is_some_and(|label| label == stack.as_str())
    }
}

impl Intent {
    /// Returns the changes of the last deployments of all stacks.
    pub fn deployments(&self) -> &Table<Undo> {
        &self.served.deployments
    }
}
