//! Stores encrypted secrets and configs, and records which node has received which key.
//!
//! Managers share master keys called *rings*, and they create a new ring after each revocation. A secret is encrypted
//! with a key that is derived from a ring. Workers receive only derived keys, never a ring. See
//! `docs/internals/trust.md#encryption`.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::sync::Arc;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::role_log::WriteHash;
use crate::crdt::{Register, Version};
use crate::id::{self, NodeId, ObjectId};
use crate::intent::key::{Key, Kind};
use crate::intent::model::contents::{ContentRef, ContentVersion};
use crate::intent::model::object::DataKind;
use crate::intent::model::table::Table;
use crate::intent::{Entry, Intent};
use crate::limits::PART_BYTES_MAX;
use crate::signer::vault::{Plain, SecretKey, Vault};
use crate::wire::extension::{Extensible, Field, extension_field};
use crate::wire::{self, extension};

/// One chunk of an encrypted secret or config.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    /// The id that all parts of the data share. See [`Content::parts`].
    pub id: ObjectId,
    /// The position of this part, starting at 0.
    pub number: u8,
    /// The total number of parts.
    pub count: u8,
    /// At most [`PART_BYTES_MAX`] bytes.
    #[serde(with = "serde_bytes")]
    pub encrypted: Vec<u8>,
}

impl Part {
    /// Splits encrypted data into parts. Empty data gives one empty part.
    ///
    /// The caller must have checked that the data is within the size limit of a config.
    pub(crate) fn split(id: ObjectId, encrypted: &[u8]) -> Vec<Self> {
        let chunks: Vec<&[u8]> =
            if encrypted.is_empty() { Vec::from([encrypted]) } else { encrypted.chunks(PART_BYTES_MAX).collect() };
        let count = u8::try_from(chunks.len()).unwrap_or(u8::MAX);
        (0..count).zip(chunks).map(|(number, chunk)| Self { id, number, count, encrypted: chunk.to_vec() }).collect()
    }

    /// Decodes a part. Returns `None` for a tombstone, an invalid part, or a part that does not match the key.
    fn of(key: &Key, version: &Version) -> Option<Self> {
        let part: Self = wire::decode(version.value.as_ref()?).ok()?;
        let fits = part.number < part.count && part.encrypted.len() <= PART_BYTES_MAX;
        (fits && Key::part(&part.id, part.number) == *key).then_some(part)
    }
}

/// Locates the current data of a secret or config.
///
/// A secret or config without a `Content` is encrypted with the shared data key, and its parts have its own id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Content {
    /// The number of times that the data has been replaced.
    pub revision: u64,
    /// The id of the parts, which is also the id of their encryption key.
    pub parts: ObjectId,
    /// The ring from which the encryption key is derived.
    pub ring: ObjectId,
    /// Whether the same data was previously encrypted with the shared data key.
    pub was_shared: bool,
    /// The version that the first update in format 16 has replaced. A task spec without a pin mounts it.
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub original: Option<ContentRef>,
}

impl Extensible for Content {
    const EXTENSIONS: &'static [Field<Self>] = &[extension_field!(1, since 16, original)];
}

/// An encryption key that a manager has given to one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Handed {
    pub node: NodeId,
    pub purpose: Purpose,
    /// The key, encrypted for the node. `None` means that the key was withdrawn.
    #[serde(with = "serde_bytes")]
    pub sealed: Option<Vec<u8>>,
}

impl Extensible for Handed {}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Purpose {
    /// The key is a ring that was created in this [era](super::role_log::RoleLog::era).
    Ring(WriteHash),
    /// The key decrypts the secret or config with this id.
    Content(ObjectId),
    /// The key decrypts values in the specs of one service, and is derived from this ring. Added in format 19.
    Values(ObjectId),
}

/// Names a key that managers derive from a ring, and give to the workers that need it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct DerivedKey {
    pub(crate) purpose: Purpose,
    pub(crate) id: ObjectId,
    pub(crate) ring: ObjectId,
}

impl From<ContentRef> for DerivedKey {
    fn from(content: ContentRef) -> Self {
        Self { purpose: Purpose::Content(content.id), id: content.parts, ring: content.ring }
    }
}

/// Data that only managers can decrypt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wrapped {
    /// The ring from which the encryption key is derived.
    pub ring: ObjectId,
    #[serde(with = "serde_bytes")]
    pub encrypted: Vec<u8>,
}

/// The encrypted secrets and configs, and the keys given to nodes. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Encrypted {
    parts: Arc<BTreeMap<(ObjectId, u8), Arc<Part>>>,
    contents: Arc<BTreeMap<ObjectId, Content>>,
    /// The parts of all concurrent writes, for each secret or config that has several.
    pub(crate) rivals: Arc<BTreeMap<ObjectId, Vec<ObjectId>>>,
    handed: Arc<BTreeMap<Recipient, Arc<Handed>>>,
    pub versions: Table<ContentVersion>,
}

/// The id of a key and the short id of the node that received it.
type Recipient = (ObjectId, [u8; 16]);

impl Encrypted {
    /// Returns the encrypted data of a secret or config, if all its parts have arrived.
    pub fn get(&self, id: &ObjectId) -> Option<Vec<u8>> {
        self.bytes(self.current_parts(id))
    }

    /// Returns the encrypted data of one version, if all its parts have arrived.
    pub(crate) fn bytes(&self, parts: ObjectId) -> Option<Vec<u8>> {
        let parts: Vec<&[u8]> = self.complete_parts(parts)?.map(|part| part.encrypted.as_slice()).collect();
        Some(parts.concat())
    }

    /// Returns `true` if all parts of a secret or config have arrived.
    pub fn has(&self, id: &ObjectId) -> bool {
        self.has_parts(self.current_parts(id))
    }

    /// Returns `true` if all parts with this id have arrived.
    pub fn has_parts(&self, parts: ObjectId) -> bool {
        self.complete_parts(parts).is_some()
    }

    /// Returns the keys of the stored parts with this id.
    pub fn part_keys(&self, parts: ObjectId) -> Vec<Key> {
        self.parts.range((parts, 0)..=(parts, u8::MAX)).map(|((id, number), _)| Key::part(id, *number)).collect()
    }

    fn current_parts(&self, id: &ObjectId) -> ObjectId {
        self.contents.get(id).map_or(*id, |content| content.parts)
    }

    /// Returns the [`Content`] of every secret and config that is not encrypted with the shared data key.
    pub fn contents(&self) -> &BTreeMap<ObjectId, Content> {
        &self.contents
    }

    /// Returns `true` if a secret or config is complete and encrypted with the data key of format 1.
    pub fn is_under_data_key(&self, id: &ObjectId) -> bool {
        !self.contents.contains_key(id) && self.has(id)
    }

    /// Returns all keys that were given to any node, each with its id.
    pub fn all_handed(&self) -> impl Iterator<Item = (ObjectId, &Handed)> {
        self.handed.iter().map(|((id, _), handed)| (*id, handed.as_ref()))
    }

    /// Returns a key as it was sealed for a node, unless it has been withdrawn.
    pub fn sealed(&self, key: &ObjectId, node: &NodeId) -> Option<&[u8]> {
        self.handed.get(&(*key, node.shown()))?.sealed.as_deref()
    }

    /// Returns `true` if a node currently has a key that decrypts a secret or config.
    pub fn opens(&self, id: &ObjectId, node: &NodeId) -> bool {
        self.current(id).is_some_and(|content| self.has_key(&content, node))
    }

    /// Returns `true` if a node currently has a key that decrypts this version.
    pub fn has_key(&self, content: &ContentRef, node: &NodeId) -> bool {
        self.holds(&(*content).into(), node)
    }

    /// Returns `true` if a node currently has a key, or its ring.
    pub(crate) fn holds(&self, key: &DerivedKey, node: &NodeId) -> bool {
        [key.ring, key.id].iter().any(|id| self.sealed(id, node).is_some())
    }

    /// Returns the ids of all keys that a node currently has.
    pub(crate) fn keys_of(&self, node: &NodeId) -> impl Iterator<Item = ObjectId> {
        let held = self.all_handed().filter(move |(_, handed)| handed.node == *node && handed.sealed.is_some());
        held.map(|(id, _)| id)
    }

    /// Returns `true` if a node was ever given a key that decrypts this version.
    pub fn had_key(&self, content: &ContentRef, node: &NodeId) -> bool {
        self.was_granted(&(*content).into(), node)
    }

    /// Returns `true` if there is a record that a node was given a key, or its ring.
    pub(crate) fn was_granted(&self, key: &DerivedKey, node: &NodeId) -> bool {
        [key.ring, key.id].iter().any(|id| self.handed.contains_key(&(*id, node.shown())))
    }

    /// Returns `true` if a node was ever able to decrypt the current data of a secret or config.
    pub fn was_open_to(&self, id: &ObjectId, node: &NodeId, had_data_key: bool) -> bool {
        let was_shared = self.contents.get(id).is_none_or(|content| content.was_shared);
        was_shared && had_data_key || self.current(id).is_some_and(|content| self.had_key(&content, node))
    }

    /// Returns the id and the era of each ring.
    pub fn rings(&self) -> impl Iterator<Item = (ObjectId, WriteHash)> {
        // A key has one entry per node. Visit only the first entry of each key.
        let after = |id: &ObjectId| self.handed.range((*id, [u8::MAX; 16])..).find(|((other, _), _)| other != id);
        let firsts = core::iter::successors(self.handed.iter().next(), move |((id, _), _)| after(id));

        firsts.filter_map(|((id, _), handed)| match handed.purpose {
            Purpose::Ring(era) => Some((*id, era)),
            Purpose::Content(_) | Purpose::Values(_) => None,
        })
    }

    /// Unseals a ring with the vault of the node `own`. Returns `None` if that node has not received the ring.
    pub fn ring(&self, id: &ObjectId, own: &NodeId, vault: &dyn Vault) -> Option<SecretKey> {
        vault.unseal(self.sealed(id, own)?).filter(|ring| ring.id() == *id)
    }

    /// Decrypts a secret or config. Returns `None` if parts are missing or the node `own` does not have the key.
    pub fn open(&self, id: &ObjectId, own: &NodeId, vault: &dyn Vault) -> Option<Plain> {
        match self.current(id) {
            Some(content) => self.open_version(&content, own, vault),
            None => vault.decrypt(&vault.data_key()?, id, &self.get(id)?),
        }
    }

    /// Like [`Self::open`], but for any stored version.
    pub fn open_version(&self, content: &ContentRef, own: &NodeId, vault: &dyn Vault) -> Option<Plain> {
        // A manager derives the key from the ring. A worker has received the derived key itself.
        let derived = self.ring(&content.ring, own, vault).map(|ring| ring.derive(&content.parts.0));
        let key = derived.or_else(|| vault.unseal(self.sealed(&content.parts, own)?))?;
        vault.decrypt(&key, &content.id, &self.bytes(content.parts)?)
    }

    /// Decrypts data that managers share. Returns `None` if the node `own` does not have the ring.
    pub fn unwrap(&self, wrapped: &Wrapped, own: &NodeId, vault: &dyn Vault) -> Option<Plain> {
        let key = self.ring(&wrapped.ring, own, vault)?.derive(WRAPS);
        vault.decrypt(&key, &wrapped.ring, &wrapped.encrypted)
    }

    /// Returns the parts with this id in order, if all of them have arrived.
    fn complete_parts(&self, id: ObjectId) -> Option<impl Iterator<Item = &Part>> {
        let parts = self.parts.range((id, 0)..=(id, u8::MAX)).map(|(_, part)| part.as_ref());
        let count = parts.clone().count();
        (count > 0 && parts.clone().all(|part| usize::from(part.count) == count)).then_some(parts)
    }

    pub(crate) fn refresh_part(&mut self, key: &Key, register: &Register) {
        let Some(part_id) = key.part_of() else { return };
        let part = register.winner().and_then(|version| Part::of(key, version));
        set(Arc::make_mut(&mut self.parts), part_id, part.map(Arc::new));
    }

    /// Among concurrent writes the highest revision wins, so new data from an operator wins over re-encrypted data.
    pub(crate) fn refresh_content(&mut self, key: &Key, register: &Register) {
        let Some(id) = ObjectId::parse(&key.name) else { return };
        let latest = values::<Content>(register.versions()).rev().max_by_key(|content| content.revision);
        set(Arc::make_mut(&mut self.contents), id, latest);

        let parts: Vec<ObjectId> = values::<Content>(register.versions()).map(|content| content.parts).collect();
        set(Arc::make_mut(&mut self.rivals), id, (parts.len() > 1).then_some(parts));
    }

    /// A key wins over its concurrent withdrawal. A manager withdraws it again later if the node no longer needs it.
    pub(crate) fn refresh_handed(&mut self, key: &Key, register: &Register) {
        let recipient = key.name.split_once('.').and_then(|(id, node)| Some((ObjectId::parse(id)?, id::parse(node)?)));
        let Some(recipient) = recipient else { return };
        let handed = values::<Handed>(register.versions()).min_by_key(|handed| handed.sealed.is_none());
        let handed = handed.filter(|handed| handed.node.shown() == recipient.1);
        set(Arc::make_mut(&mut self.handed), recipient, handed.map(Arc::new));
    }
}

/// The label for deriving the key of [`Wrapped`] data from a ring.
const WRAPS: &[u8] = b"wraps";

impl Wrapped {
    /// Encrypts data with a key derived from `ring`.
    pub fn new(ring: &SecretKey, plain: &Plain, vault: &dyn Vault) -> Self {
        Self { ring: ring.id(), encrypted: vault.encrypt(&ring.derive(WRAPS), &ring.id(), &plain.0) }
    }
}

/// Decodes the values of `versions` in order, skipping tombstones and undecodable values.
pub(crate) fn values<T: Extensible>(versions: &[Version]) -> impl DoubleEndedIterator<Item = T> {
    versions.iter().filter_map(|version| Some(extension::decode(version.value.as_ref()?).ok()?.0))
}

/// Inserts a value into a map, or removes the key if `value` is `None`.
pub(crate) fn set<K: Ord, V>(map: &mut BTreeMap<K, V>, key: K, value: Option<V>) {
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    };
}

impl Key {
    /// Returns the register key under which the encryption key `id` is given to a node.
    pub fn handed(id: &ObjectId, node: &NodeId) -> Self {
        Self::of(Kind::Handed, format!("{id}.{node}"))
    }
}

impl Intent {
    /// Replaces the data of a secret or config. Removes its old parts, unless it keeps its earlier versions.
    pub fn write_content(&mut self, wall_ms: u64, id: &ObjectId, content: Content, encrypted: &[u8]) -> Vec<Entry> {
        let old_parts = if content.original.is_some() { Vec::new() } else { self.keys_of_parts(id) };

        let mut entries = self.write_parts(wall_ms, content.parts, encrypted);
        entries.push(self.write(wall_ms, Key::of(Kind::Content, id), Some(extension::encode(&content))));
        for key in old_parts {
            entries.push(self.write(wall_ms, key, None));
        }

        entries
    }

    /// Returns the ids of the parts of all versions of secrets, or of configs, that this node has.
    pub fn parts_of_kind(&self, kind: DataKind) -> impl Iterator<Item = ObjectId> {
        let encrypted = self.encrypted();
        let current = self.data(kind).values().map(|data| encrypted.current_parts(&data.id));
        let recorded = encrypted.versions.iter().filter(move |version| version.kind == kind);
        current.chain(recorded.map(|version| version.content.parts)).filter(|parts| encrypted.has_parts(*parts))
    }

    /// Returns the keys of all parts of a secret or config, including the parts of concurrent and earlier versions.
    pub(crate) fn keys_of_parts(&self, id: &ObjectId) -> Vec<Key> {
        let contents = values::<Content>(self.versions(&Key::of(Kind::Content, id))).map(|content| content.parts);
        let earlier = self.encrypted().records_of(*id).map(|version| version.content.parts);

        let mut seen = BTreeSet::new();
        let parts = contents.chain(earlier).chain([*id]).filter(|parts| seen.insert(*parts));
        parts.flat_map(|parts| self.encrypted().part_keys(parts)).collect()
    }
}
