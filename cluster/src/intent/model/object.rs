//! Networks, secrets and configs, the objects that services refer to.
//!
//! The objects are stored by name. The encrypted data of secrets and configs is stored separately, by id. See
//! `docs/internals/replication.md#networks-secrets-and-configs`.

use alloc::collections::BTreeMap;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::fmt;

use serde::{Deserialize, Serialize};

use super::edits::{self, Editable, changes_field};
use super::removed::RemovedObject;
use super::service::settings::Combiner;
use super::table::{Row, Table};
use super::verbatim::Verbatim;
use crate::crdt::{Actor, Register, Version};
use crate::id::{NodeId, ObjectId};
use crate::intent::index::index;
use crate::intent::key::{Key, Kind};
pub use crate::intent::trust::keyring::{Encrypted, Part};
use crate::intent::{Entry, Intent};
use crate::limits::{
    CONFIG_BYTES_MAX, ENCRYPTION_BYTES_MAX, LABELS_BYTES_MAX, OBJECT_NAME_BYTES_MAX, PART_BYTES_MAX, SECRET_BYTES_MAX,
};
use crate::wire::extension::{Extensible, Field, extension_field};
use crate::wire::{self, extension};

/// The name of the default network. It always exists, and services that name no network are attached to it.
pub const BUILT_IN: &str = "shoal";

/// A network, secret or config. `T` holds the fields that are specific to its kind.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Object<T> {
    /// Never changes during the object's lifetime.
    pub id: ObjectId,
    /// Unique among the objects of its kind.
    pub name: ObjectName,
    /// Increases by one with each accepted write.
    pub version: u64,
    /// Docker's `Version.Index`, which an update must name. It is not stored but computed when the register is read.
    #[serde(skip)]
    pub index: u64,
    /// The time of creation, in milliseconds since the Unix epoch on the author's clock.
    pub created_ms: u64,
    /// The time of the last write, in milliseconds since the Unix epoch on the author's clock.
    pub updated_ms: u64,
    /// The node on which it was last written.
    pub author: NodeId,
    pub labels: BTreeMap<String, String>,
    pub spec: T,
}

impl Extensible for Data {
    const EXTENSIONS: &'static [Field<Self>] = &[extension_field!(1, since 7, spec.is_template), changes_field()];
}

impl Editable for Data {
    fn combine(&mut self, other: &Self, combiner: &mut Combiner<'_>) {
        self.version = self.version.max(other.version);
        combiner.map("labels", &mut self.labels, &other.labels);
        combiner.value("contents", &mut self.spec, &other.spec);
    }

    fn identity(&self) -> Option<ObjectId> {
        Some(self.id)
    }

    fn is_valid(&self) -> bool {
        labels_fit(&self.labels)
    }
}

impl Extensible for Network {
    const EXTENSIONS: &'static [Field<Self>] = &[extension_field!(1, since 4, spec.verbatim)];
}

pub type Network = Object<NetworkSpec>;
/// A secret or a config.
pub type Data = Object<DataSpec>;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkSpec {
    /// Whether standalone containers on workers may attach. Containers on managers always may.
    pub attachable: bool,
    /// Whether outbound access is blocked.
    pub internal: bool,
    /// The subnets and options that the client sent. They have no effect.
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub verbatim: Verbatim,
}

/// The metadata of a secret or config. The data itself is stored in [`Part`]s.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataSpec {
    /// The unencrypted size, from 0 to [`CONFIG_BYTES_MAX`].
    pub bytes: u32,
    /// Whether the contents are a Go template, which each task's node expands.
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub is_template: bool,
}

/// Secrets and configs differ in who may read them and in their default path in a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum DataKind {
    /// Only the tasks that mount a secret can read it.
    Secret,
    /// Any API client can read a config.
    Config,
}

impl DataKind {
    /// Returns the word for this kind in messages.
    pub fn word(self) -> &'static str {
        match self {
            Self::Secret => "secret",
            Self::Config => "config",
        }
    }

    /// Returns the size limit in bytes.
    pub fn bytes_max(self) -> usize {
        match self {
            Self::Secret => SECRET_BYTES_MAX,
            Self::Config => CONFIG_BYTES_MAX,
        }
    }

    /// Returns the kind of register that stores such objects.
    pub(crate) fn kind(self) -> Kind {
        match self {
            Self::Secret => Kind::Secret,
            Self::Config => Kind::Config,
        }
    }
}

/// The case-sensitive name of a network, secret or config. As in Docker, it has 1 to [`OBJECT_NAME_BYTES_MAX`]
/// letters, digits, `_`, `.` and `-`, and starts with a letter or digit.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ObjectName(String);

/// The text is not a valid name for a network, secret or config.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "\"{text}\" is not a valid name: use 1 to {OBJECT_NAME_BYTES_MAX} letters, digits, \"_\", \".\" and \"-\", and \
     start with a letter or digit"
)]
pub struct ObjectNameError {
    text: String,
}

impl ObjectName {
    pub fn new(text: &str) -> Result<Self, ObjectNameError> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
        let is_valid = text.len() <= OBJECT_NAME_BYTES_MAX
            && text.as_bytes().first().is_some_and(u8::is_ascii_alphanumeric)
            && text.bytes().all(is_allowed);
        if !is_valid {
            return Err(ObjectNameError { text: text.chars().take(2 * OBJECT_NAME_BYTES_MAX).collect() });
        }

        Ok(Self(text.to_string()))
    }

    /// Returns the name of the default network.
    pub fn built_in() -> Self {
        Self(BUILT_IN.to_string())
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for ObjectName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl TryFrom<String> for ObjectName {
    type Error = ObjectNameError;

    fn try_from(text: String) -> Result<Self, ObjectNameError> {
        Self::new(&text)
    }
}

impl From<ObjectName> for String {
    fn from(name: ObjectName) -> Self {
        name.0
    }
}

/// Returns `true` if the labels are within the size limit for one object.
pub(crate) fn labels_fit(labels: &BTreeMap<String, String>) -> bool {
    labels.iter().map(|(key, value)| key.len() + value.len() + 16).sum::<usize>() <= LABELS_BYTES_MAX
}

/// The objects of one kind, by name. Cheap to clone.
pub type Objects<T> = Arc<BTreeMap<ObjectName, Object<T>>>;

/// The decoded networks, secrets and configs.
#[derive(Clone, Debug, Default)]
pub(crate) struct ServedObjects {
    networks: Objects<NetworkSpec>,
    secrets: Objects<DataSpec>,
    configs: Objects<DataSpec>,
    pub(crate) encrypted: Encrypted,
    pub(crate) removed: Table<RemovedObject>,
}

impl ServedObjects {
    /// Updates the objects after a register has changed. If this release cannot fully decode the value, returns the
    /// format that the value needs.
    pub(crate) fn refresh(&mut self, key: &Key, register: &Register) -> Option<u16> {
        match key.kind() {
            Some(Kind::Network) => refresh_object(&mut self.networks, key, register, network_of(register)),
            Some(Kind::Secret) => refresh_object(&mut self.secrets, key, register, data_of(register)),
            Some(Kind::Config) => refresh_object(&mut self.configs, key, register, data_of(register)),
            Some(Kind::Part) => {
                self.encrypted.refresh_part(key, register);
                None
            }
            _ => None,
        }
    }
}

fn network_of(register: &Register) -> Option<(Network, Option<u16>)> {
    extension::decode(register.winner()?.value.as_ref()?).ok()
}

fn data_of(register: &Register) -> Option<(Data, Option<u16>)> {
    let merged = edits::merge::<Data>(register.versions())?;
    (merged.record.spec.bytes as usize <= CONFIG_BYTES_MAX).then_some((merged.record, merged.needs))
}

/// Replaces one object with the value of its register, or removes it if there is no valid value.
fn refresh_object<T: Clone>(
    objects: &mut Objects<T>,
    key: &Key,
    register: &Register,
    decoded: Option<(Object<T>, Option<u16>)>,
) -> Option<u16> {
    let name = ObjectName::new(&key.name).ok()?;
    let winner = decoded.filter(|(object, _)| object.name == name && labels_fit(&object.labels));

    let objects = Arc::make_mut(objects);
    let Some((mut object, needs)) = winner else {
        objects.remove(&name);
        return None;
    };

    object.index = index(object.version, register);
    objects.insert(name, object);
    needs
}

impl Intent {
    /// Returns the networks that operators have created. [`BUILT_IN`] is not included.
    pub fn networks(&self) -> &Objects<NetworkSpec> {
        &self.served.objects.networks
    }

    /// Returns all secrets or all configs.
    pub fn data(&self, kind: DataKind) -> &Objects<DataSpec> {
        match kind {
            DataKind::Secret => &self.served.objects.secrets,
            DataKind::Config => &self.served.objects.configs,
        }
    }

    /// Returns the encrypted data of secrets and configs.
    pub fn encrypted(&self) -> &Encrypted {
        &self.served.objects.encrypted
    }

    pub fn write_network(&mut self, wall_ms: u64, network: &Network) -> Entry {
        self.write(wall_ms, Key::object(Kind::Network, &network.name), Some(extension::encode(network)))
    }

    /// Writes the metadata of a secret or config.
    pub fn write_data(&mut self, wall_ms: u64, kind: DataKind, data: &Data) -> Entry {
        let before = self.data(kind).get(&data.name).cloned();
        self.edit(wall_ms, Key::object(kind.kind(), &data.name), before.as_ref(), data)
    }

    /// Splits the encrypted data of a secret or config into parts and writes them.
    pub fn write_parts(&mut self, wall_ms: u64, id: ObjectId, encrypted: &[u8]) -> Vec<Entry> {
        let parts = Part::split(id, encrypted);
        parts.iter().map(|part| self.write(wall_ms, Key::part(&id, part.number), Some(wire::encode(part)))).collect()
    }

    /// Removes a network by writing a tombstone.
    pub fn remove_network(&mut self, wall_ms: u64, name: &ObjectName) -> Entry {
        self.write(wall_ms, Key::object(Kind::Network, name), None)
    }

    /// Removes a secret or config and its parts. This includes the parts of objects that were created concurrently
    /// with the same name.
    pub fn remove_data(&mut self, wall_ms: u64, kind: DataKind, name: &ObjectName) -> Vec<Entry> {
        let key = Key::object(kind.kind(), name);
        let read = |version: &Version| Some(extension::decode::<Data>(version.value.as_ref()?).ok()?.0.id);
        let ids: Vec<ObjectId> = self.versions(&key).iter().filter_map(read).collect();

        let contents = ids.iter().map(|id| Key::of(Kind::Content, id)).filter(|key| !self.versions(key).is_empty());
        let records = ids.iter().flat_map(|id| self.encrypted().records_of(*id));
        // The record of a destroyed version stays, so that a concurrent rollback cannot restore the version.
        let records = records.filter(|version| !self.encrypted().is_destroyed(&version.content)).map(Row::key);
        let parts: Vec<Key> = ids.iter().flat_map(|id| self.keys_of_parts(id)).chain(contents).chain(records).collect();

        [key].into_iter().chain(parts).map(|key| self.write(wall_ms, key, None)).collect()
    }

    /// Returns the keys of the secrets and configs that survived a concurrent removal without their contents.
    ///
    /// This happens if the concurrent write changed only the labels, or if the removal had seen the new contents but
    /// not yet the write of the object. It also happens if only a part of the removal arrives before its author stops
    /// running. An object that the author has created again in the meantime survives a second removal.
    pub(crate) fn half_removed_data(&self, is_running: impl Fn(&Actor) -> bool) -> Vec<Key> {
        let mut keys = Vec::new();
        for kind in [DataKind::Secret, DataKind::Config] {
            let without_contents = self.data(kind).values().filter(|data| !self.encrypted().has(&data.id));
            for data in without_contents {
                let key = Key::object(kind.kind(), &data.name);
                let versions = self.versions(&key);
                let mut values = versions.iter().filter(|version| version.value.is_some());

                let has_removal = versions.iter().any(|version| version.value.is_none());
                let removals = self.versions(&Key::of(Kind::Content, data.id));
                let is_abandoned = !removals.iter().any(|version| is_running(&version.dot.actor));
                if (has_removal || is_abandoned) && values.all(|version| self.has_lost_contents(version)) {
                    keys.push(key);
                }
            }
        }
        keys
    }

    /// Returns `true` if the contents of this version of a secret or config were removed, and no write that could
    /// bring new contents is still on its way.
    fn has_lost_contents(&self, version: &Version) -> bool {
        let decoded = version.value.as_ref().and_then(|value| extension::decode::<Data>(value).ok());
        let Some((data, _)) = decoded else { return false };
        let content = Key::of(Kind::Content, data.id);

        // Contents are written before their object, by the same actor.
        let mut writes = version.context.iter().chain([(version.dot.actor, version.dot.counter)]);
        let has_earlier_writes = writes.all(|(actor, counter)| self.vector().counter(&actor) >= counter);

        has_earlier_writes && self.is_removed(&content) && self.revoked_versions(&content).is_empty()
    }
}

const _: () = assert!(
    CONFIG_BYTES_MAX + ENCRYPTION_BYTES_MAX <= PART_BYTES_MAX * u8::MAX as usize,
    "part numbers must fit in a u8"
);

#[cfg(test)]
mod tests;
