//! The versions of secrets and configs, and how a task spec refers to one of them.
//!
//! See `docs/internals/rollouts.md#versions-of-secrets-and-configs`.

use alloc::collections::BTreeSet;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::object::{Data, DataKind, Encrypted, ObjectName};
use super::service::file::{FileMount, RELOAD_LABEL};
use super::service::{ServiceSpec, TaskSpec};
use super::table::Row;
use crate::id::{NodeId, ObjectId};
use crate::intent::key::Kind;
use crate::wire::extension::Extensible;

/// Locates one version of a secret or config. The bytes behind it never change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ContentRef {
    /// The secret or config.
    pub id: ObjectId,
    /// The version number that operators see, starting at 1. Concurrent versions can have the same number.
    pub number: u64,
    /// The id of the parts and of their key, which identifies the version.
    pub parts: ObjectId,
    /// The ring from which the key is derived.
    pub ring: ObjectId,
}

/// The version of a secret or config that a task spec mounts instead of the original version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pin {
    pub content: ContentRef,
    /// Whether the pin is part of the revision. It is `false` for jobs, and for tasks that reload their files.
    pub replaces_tasks: bool,
}

/// The record of one version of a secret or config. An object that was never updated needs no record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContentVersion {
    pub content: ContentRef,
    pub kind: DataKind,
    pub name: ObjectName,
    /// The time of the write, in milliseconds since the Unix epoch on the author's clock.
    pub written_ms: u64,
    pub state: ContentState,
    /// The parts of the version that took over when an operator destroyed this version, or replaced it outside a
    /// deployment.
    pub successor: Option<ObjectId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ContentState {
    Stored,
    /// This was the current version when the object was removed, by a deployment or while a manager was down.
    Pruned,
    /// An operator has deleted the parts.
    Destroyed,
}

impl Extensible for ContentVersion {}

impl Row for ContentVersion {
    const KIND: Kind = Kind::ContentVersion;

    fn name(&self) -> String {
        self.content.parts.to_string()
    }

    fn precedence(&self) -> u64 {
        u64::from(self.state == ContentState::Destroyed)
    }
}

impl Encrypted {
    /// Returns the record of the version with these parts.
    pub fn record(&self, parts: &ObjectId) -> Option<&ContentVersion> {
        self.versions.get(&parts.to_string())
    }

    /// Returns the record of a version of `data`, or builds one if the version has none yet.
    pub fn describe(&self, kind: DataKind, data: &Data, content: ContentRef) -> ContentVersion {
        if let Some(version) = self.record(&content.parts) {
            return version.clone();
        }

        let written_ms = if content.number == 1 { data.created_ms } else { data.updated_ms };
        ContentVersion {
            content,
            kind,
            name: data.name.clone(),
            written_ms,
            state: ContentState::Stored,
            successor: None,
        }
    }

    /// Returns the records of one secret or config.
    pub fn records_of(&self, id: ObjectId) -> impl Iterator<Item = &ContentVersion> {
        self.versions.iter().filter(move |version| version.content.id == id)
    }

    /// Returns the version that a new service gets. Data under the shared data key has no versions.
    pub fn current(&self, id: &ObjectId) -> Option<ContentRef> {
        let content = self.contents().get(id)?;

        // A version keeps its number when it becomes current again.
        let recorded = self.record(&content.parts).map(|version| version.content.number);
        let number = recorded.unwrap_or(content.revision.saturating_add(1));
        Some(ContentRef { id: *id, number, parts: content.parts, ring: content.ring })
    }

    /// Returns the version that a task spec without a pin mounts.
    pub fn original(&self, id: &ObjectId) -> Option<ContentRef> {
        self.contents().get(id)?.original.or_else(|| self.current(id))
    }

    /// Returns the version with these parts, unless it is unknown or was destroyed.
    pub fn stored(&self, id: &ObjectId, parts: &ObjectId) -> Option<ContentRef> {
        let current = self.current(id).filter(|current| current.parts == *parts);
        let earlier = self.record(parts).filter(|version| version.state != ContentState::Destroyed);
        current.or(earlier.map(|version| version.content))
    }

    pub fn is_destroyed(&self, content: &ContentRef) -> bool {
        self.record(&content.parts).is_some_and(|version| version.state == ContentState::Destroyed)
    }

    /// Returns `true` if an operator has destroyed a version, or replaced it outside a deployment.
    pub fn is_replaced(&self, content: &ContentRef) -> bool {
        let has_successor = self.record(&content.parts).is_some_and(|version| version.successor.is_some());
        has_successor && self.current(&content.id).is_some_and(|current| current.parts != content.parts)
    }

    /// Returns the version that an operator has written on one side of a partition, while the other side wrote
    /// versions that the operator could not mark as replaced.
    pub(crate) fn concurrent_replacement(&self, id: &ObjectId) -> Option<ContentRef> {
        let is_replacement = |parts: &&ObjectId| self.records_of(*id).any(|version| version.successor == Some(**parts));
        self.rivals.get(id)?.iter().filter(is_replacement).find_map(|parts| self.stored(id, parts))
    }

    /// Returns the secrets that a rollback from one task spec to another must not restore, because they
    /// [are replaced](Self::is_replaced). The rollback of one replacement, and of nothing else, restores its secret.
    pub fn secrets_to_keep(&self, from: &TaskSpec, to: &TaskSpec) -> BTreeSet<ObjectId> {
        let changed: BTreeSet<ContentRef> = self.all_mounted(to).filter(|old| !self.mounts(from, old)).collect();
        if changed.len() == 1 && from.differs_only_in_contents(to) {
            return BTreeSet::new();
        }

        let is_secret = |id| to.container.files.iter().any(|file| file.id == id && file.kind == DataKind::Secret);
        changed.iter().filter(|old| is_secret(old.id) && self.is_replaced(old)).map(|old| old.id).collect()
    }

    /// Returns the ids of the destroyed versions of which this node has no part left.
    pub fn destroyed(&self) -> BTreeSet<ObjectId> {
        let marked = self.versions.iter().filter(|version| version.state == ContentState::Destroyed);
        marked.map(|version| version.content.parts).filter(|parts| self.part_keys(*parts).is_empty()).collect()
    }

    /// Returns the version of a secret or config that a task spec mounts.
    pub fn mounted(&self, task: &TaskSpec, id: &ObjectId) -> Option<ContentRef> {
        task.pinned(id).or_else(|| self.original(id))
    }

    /// Returns the versions of all secrets and configs that a task spec mounts.
    pub fn all_mounted(&self, task: &TaskSpec) -> impl Iterator<Item = ContentRef> {
        task.container.files.iter().filter_map(move |file| self.mounted(task, &file.id))
    }

    /// Returns `true` if a task spec mounts this version.
    pub fn mounts(&self, task: &TaskSpec, content: &ContentRef) -> bool {
        self.all_mounted(task).any(|mounted| mounted.parts == content.parts)
    }

    /// Returns `true` if all parts of the version that a task spec mounts have arrived.
    pub fn has_mounted(&self, task: &TaskSpec, id: &ObjectId) -> bool {
        self.has_parts(self.mounted(task, id).map_or(*id, |content| content.parts))
    }

    /// Returns `true` if a node has the parts and the key of the version that a task spec mounts.
    pub fn can_open(&self, task: &TaskSpec, id: &ObjectId, node: &NodeId) -> bool {
        self.has_mounted(task, id) && self.mounted(task, id).is_none_or(|content| self.has_key(&content, node))
    }

    /// Returns the files of a task spec whose current version is not the version that it mounts.
    pub fn outdated<'a>(&self, task: &'a TaskSpec) -> Vec<&'a FileMount> {
        let mut outdated: Vec<&FileMount> = Vec::new();
        for file in &task.container.files {
            let is_outdated = self.current(&file.id).is_some_and(|current| !self.mounts(task, &current));
            if is_outdated && outdated.iter().all(|listed| listed.id != file.id) {
                outdated.push(file);
            }
        }
        outdated
    }

    /// Makes a spec mount the same versions as `kept`. The files that `kept` lacks get their current version.
    pub(crate) fn pin(&self, spec: &mut ServiceSpec, kept: &[ContentRef]) {
        let replaces_tasks = spec.restarts_for_contents();
        let container = &mut spec.task.container;

        container.pins.clear();
        for file in &container.files {
            let kept = kept.iter().find(|content| content.id == file.id).copied();
            if let Some(content) = kept.or_else(|| self.current(&file.id))
                && self.original(&file.id).is_none_or(|original| original.parts != content.parts)
            {
                container.pins.push(Pin { content, replaces_tasks });
            }
        }
        container.pins.sort_by_key(|pin| pin.content);
        container.pins.dedup();
    }
}

impl TaskSpec {
    /// Returns the pinned version of a secret or config.
    pub fn pinned(&self, id: &ObjectId) -> Option<ContentRef> {
        self.container.pins.iter().map(|pin| pin.content).find(|content| content.id == *id)
    }

    /// Returns `true` if two task specs are the same apart from the versions of their secrets and configs.
    pub(super) fn differs_only_in_contents(&self, other: &Self) -> bool {
        let mut adapted = Self { force_update: other.force_update, ..self.clone() };
        adapted.container.pins.clone_from(&other.container.pins);
        adapted == *other
    }
}

impl ServiceSpec {
    /// Returns `true` if the tasks are replaced when they get another version of a secret or config.
    ///
    /// A service with the reload label gets a signal instead. New tasks of a job would run it again.
    pub(crate) fn restarts_for_contents(&self) -> bool {
        !self.task.labels.contains_key(RELOAD_LABEL) && !self.mode.is_job()
    }
}
