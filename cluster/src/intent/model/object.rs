//! Objects that services use: networks, secrets and configs.
//!
//! Input: writes of operators. Output: the objects that count, by name, and the encrypted bytes of secrets and
//! configs, by id. See `docs/design/0031-networks-secrets-configs-stacks.md`.

use alloc::collections::BTreeMap;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::fmt;

use serde::{Deserialize, Serialize};

use super::verbatim::Verbatim;
use crate::crdt::{Register, Version};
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

/// The network that services are on which name none. It is always there.
pub const BUILT_IN: &str = "shoal";

/// What networks, secrets and configs have in common, and what one of them has beyond that.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Object<T> {
    /// Names it for its whole life.
    pub id: ObjectId,
    /// Unique among the objects of its kind.
    pub name: ObjectName,
    /// Grows by one with each accepted write.
    pub version: u64,
    /// What an update must name that was made from this (Docker's `Version.Index`): it tells the writes that are known
    /// here from all others. Not stored; a node gives it to what it reads.
    #[serde(skip)]
    pub index: u64,
    /// When it was created, in milliseconds since the Unix epoch by its author's clock.
    pub created_ms: u64,
    /// When it was last written, by the same kind of clock.
    pub updated_ms: u64,
    /// The node on which it was last written.
    pub author: NodeId,
    /// The operator's own labels.
    pub labels: BTreeMap<String, String>,
    /// What only this kind of object has.
    pub spec: T,
}

impl Extensible for Data {}

impl Extensible for Network {
    const LATER: &'static [Field<Self>] = &[extension_field!(1, since 4, spec.verbatim)];
}

/// A network.
pub type Network = Object<NetworkSpec>;
/// A secret or a config.
pub type Data = Object<DataSpec>;

/// What a network is to be.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkSpec {
    /// Whether containers of no service may be attached. Kept and shown; there are none.
    pub attachable: bool,
    /// Whether it has no way out.
    pub internal: bool,
    /// Its subnets and options, which have no effect.
    #[serde(with = "crate::wire::extension::apart", default)]
    pub verbatim: Verbatim,
}

/// What a secret or config is. Its bytes are its parts, found by its id.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataSpec {
    /// How many bytes it has, unencrypted; 0 to [`CONFIG_BYTES_MAX`].
    pub bytes: u32,
}

/// Secrets and configs differ in who may read them, and in where they are found in a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum DataKind {
    /// Never shown to anybody but the tasks that get it.
    Secret,
    /// Shown to whoever asks the API.
    Config,
}

impl DataKind {
    /// Returns what people call it.
    pub fn word(self) -> &'static str {
        match self {
            Self::Secret => "secret",
            Self::Config => "config",
        }
    }

    /// Returns how many bytes one may have.
    pub fn bytes_max(self) -> usize {
        match self {
            Self::Secret => SECRET_BYTES_MAX,
            Self::Config => CONFIG_BYTES_MAX,
        }
    }

    /// Returns the kind of its keys.
    pub(crate) fn kind(self) -> Kind {
        match self {
            Self::Secret => Kind::Secret,
            Self::Config => Kind::Config,
        }
    }
}

/// The name of a network, secret or config: letters, digits, `_`, `.` and `-`, beginning with a letter or digit, 1 to
/// [`OBJECT_NAME_BYTES_MAX`] bytes, told apart by case. Docker's rule.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ObjectName(String);

/// The text is no valid name of a network, secret or config. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "\"{text}\" is not a valid name: use letters, digits, \"_\", \".\" and \"-\", begin with a letter or digit, 1 to \
     {OBJECT_NAME_BYTES_MAX} characters"
)]
pub struct ObjectNameError {
    text: String,
}

impl ObjectName {
    /// Parses a name.
    pub fn new(text: &str) -> Result<Self, ObjectNameError> {
        let inner = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
        let valid = text.len() <= OBJECT_NAME_BYTES_MAX
            && text.as_bytes().first().is_some_and(u8::is_ascii_alphanumeric)
            && text.bytes().all(inner);
        match valid {
            true => Ok(Self(text.to_string())),
            false => Err(ObjectNameError { text: text.chars().take(2 * OBJECT_NAME_BYTES_MAX).collect() }),
        }
    }

    /// Returns the name of the network that is always there.
    pub fn built_in() -> Self {
        Self(BUILT_IN.to_string())
    }

    /// Returns the name as it was written.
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

/// Returns `true` if so many labels may be on one object.
pub(crate) fn labels_fit(labels: &BTreeMap<String, String>) -> bool {
    labels.iter().map(|(key, value)| key.len() + value.len() + 16).sum::<usize>() <= LABELS_BYTES_MAX
}

/// The objects that count, by name. Cheap to clone.
pub type Objects<T> = Arc<BTreeMap<ObjectName, Object<T>>>;

/// What of the registers of networks, secrets, configs and parts counts.
#[derive(Clone, Debug, Default)]
pub(crate) struct ServedObjects {
    networks: Objects<NetworkSpec>,
    secrets: Objects<DataSpec>,
    configs: Objects<DataSpec>,
    pub(crate) encrypted: Encrypted,
}

impl ServedObjects {
    /// Follows a change of one register of these kinds. Returns the format that it takes to understand it, if that is
    /// newer than this code's.
    pub(crate) fn refresh(&mut self, key: &Key, register: &Register) -> Option<u16> {
        match key.kind() {
            Some(Kind::Network) => follow(&mut self.networks, key, register, |_| true),
            Some(Kind::Secret) => follow(&mut self.secrets, key, register, DataSpec::is_bounded),
            Some(Kind::Config) => follow(&mut self.configs, key, register, DataSpec::is_bounded),
            Some(Kind::Part) => {
                self.encrypted.follow_part(key, register);
                None
            }
            _ => None,
        }
    }
}

impl DataSpec {
    fn is_bounded(&self) -> bool {
        self.bytes as usize <= CONFIG_BYTES_MAX
    }
}

/// Lets the object of one name follow its register.
fn follow<T: Clone>(objects: &mut Objects<T>, key: &Key, register: &Register, fits: impl Fn(&T) -> bool) -> Option<u16>
where
    Object<T>: Extensible,
{
    let name = ObjectName::new(&key.name).ok()?;
    let read = |version: &Version| extension::decode::<Object<T>>(version.value.as_ref()?).ok();
    let winner = register.winner().and_then(read);
    let winner = winner.filter(|(object, _)| object.name == name && labels_fit(&object.labels) && fits(&object.spec));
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
    /// Returns the networks that operators made, by name. [`BUILT_IN`] is not among them.
    pub fn networks(&self) -> &Objects<NetworkSpec> {
        &self.served.objects.networks
    }

    /// Returns the secrets, or the configs, by name.
    pub fn data(&self, kind: DataKind) -> &Objects<DataSpec> {
        match kind {
            DataKind::Secret => &self.served.objects.secrets,
            DataKind::Config => &self.served.objects.configs,
        }
    }

    /// Returns the encrypted bytes of secrets and configs.
    pub fn encrypted(&self) -> &Encrypted {
        &self.served.objects.encrypted
    }

    /// Writes a network under its name.
    pub fn write_network(&mut self, wall_ms: u64, network: &Network) -> Entry {
        self.write(wall_ms, Key::object(Kind::Network, &network.name), Some(extension::encode(network)))
    }

    /// Writes a secret or config under its name.
    pub fn write_data(&mut self, wall_ms: u64, kind: DataKind, data: &Data) -> Entry {
        self.write(wall_ms, Key::object(kind.kind(), &data.name), Some(extension::encode(data)))
    }

    /// Writes the parts of a secret or config.
    pub fn write_parts(&mut self, wall_ms: u64, id: ObjectId, encrypted: &[u8]) -> Vec<Entry> {
        let parts = Part::cut(id, encrypted);
        parts.iter().map(|part| self.write(wall_ms, Key::part(&id, part.number), Some(wire::encode(part)))).collect()
    }

    /// Writes a tombstone over the network of this name.
    pub fn remove_network(&mut self, wall_ms: u64, name: &ObjectName) -> Entry {
        self.write(wall_ms, Key::object(Kind::Network, name), None)
    }

    /// Writes tombstones over a secret or config and its parts, those included of others that were created under its
    /// name at the same time.
    pub fn remove_data(&mut self, wall_ms: u64, kind: DataKind, name: &ObjectName) -> Vec<Entry> {
        let key = Key::object(kind.kind(), name);
        let read = |version: &Version| Some(extension::decode::<Data>(version.value.as_ref()?).ok()?.0.id);
        let ids: Vec<ObjectId> = self.versions(&key).iter().filter_map(read).collect();
        let contents = ids.iter().map(|id| Key::of(Kind::Content, id)).filter(|key| !self.versions(key).is_empty());
        let parts: Vec<Key> = ids.iter().flat_map(|id| self.keys_of_parts(id)).chain(contents).collect();
        [key].into_iter().chain(parts).map(|key| self.write(wall_ms, key, None)).collect()
    }
}

const _: () =
    assert!(CONFIG_BYTES_MAX + ENCRYPTION_BYTES_MAX <= PART_BYTES_MAX * u8::MAX as usize, "parts can be counted");

#[cfg(test)]
mod tests;
