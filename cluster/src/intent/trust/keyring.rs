//! The keyring: the encrypted bytes of secrets and configs, and which node was handed which key.
//!
//! Managers share *rings*; each revocation calls for a new one. The bytes of a secret are encrypted under a key that
//! is derived from a ring, and only that one goes to workers. See `docs/protocol.md#encryption`.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::sync::Arc;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::role_log::WriteHash;
use crate::crdt::{Register, Version};
use crate::id::{self, NodeId, ObjectId};
use crate::intent::key::{Key, Kind};
use crate::intent::{Entry, Intent};
use crate::limits::PART_BYTES_MAX;
use crate::signer::vault::{Plain, SecretKey, Vault};
use crate::wire::extension::Extensible;
use crate::wire::{self, extension};

/// One of the pieces that the encrypted bytes of a secret or config are kept in.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    /// What it is a part of: see [`Content::parts`].
    pub id: ObjectId,
    /// The number of this part, from 0.
    pub number: u8,
    /// How many there are.
    pub count: u8,
    /// At most [`PART_BYTES_MAX`].
    #[serde(with = "crate::bytes")]
    pub encrypted: Vec<u8>,
}

impl Part {
    /// Cuts encrypted bytes into parts; there is one at least.
    ///
    /// The caller has checked that they are no more than those of a config.
    pub(crate) fn cut(id: ObjectId, encrypted: &[u8]) -> Vec<Self> {
        let chunks: Vec<&[u8]> =
            if encrypted.is_empty() { Vec::from([encrypted]) } else { encrypted.chunks(PART_BYTES_MAX).collect() };
        let count = u8::try_from(chunks.len()).unwrap_or(u8::MAX);
        (0..count).zip(chunks).map(|(number, chunk)| Self { id, number, count, encrypted: chunk.to_vec() }).collect()
    }

    /// Returns the part in a version; none if it is a tombstone, another than the key names, or out of bounds.
    fn of(key: &Key, version: &Version) -> Option<Self> {
        let part: Self = wire::decode(version.value.as_ref()?).ok()?;
        let fits = part.number < part.count && part.encrypted.len() <= PART_BYTES_MAX;
        (fits && Key::part(&part.id, part.number) == *key).then_some(part)
    }
}

/// The bytes of a secret or config as they are now. One without is under the data key, in parts with its own id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Content {
    /// How often they were replaced by others.
    pub revision: u64,
    /// The id of their parts, and of their key.
    pub parts: ObjectId,
    /// The ring from which that key is derived.
    pub ring: ObjectId,
    /// Whether these bytes were under the data key before.
    pub was_shared: bool,
}

impl Extensible for Content {}

/// A key that a manager has handed to one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Handed {
    /// The node.
    pub node: NodeId,
    /// What the key is for.
    pub purpose: Purpose,
    /// The key, sealed for the node; none once it was taken back.
    #[serde(with = "crate::bytes::optional")]
    pub sealed: Option<Vec<u8>>,
}

impl Extensible for Handed {}

/// What a key is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Purpose {
    /// It is a ring, made in this [era](super::charter::Charter::era).
    Ring(WriteHash),
    /// It opens bytes of this secret or config.
    Content(ObjectId),
}

/// Bytes that only managers can read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wrapped {
    /// The ring that they are encrypted under.
    pub ring: ObjectId,
    /// The bytes.
    #[serde(with = "crate::bytes")]
    pub encrypted: Vec<u8>,
}

/// The encrypted bytes of secrets and configs, and the keys. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Encrypted {
    parts: Arc<BTreeMap<(ObjectId, u8), Arc<Part>>>,
    contents: Arc<BTreeMap<ObjectId, Content>>,
    handed: Arc<BTreeMap<Place, Arc<Handed>>>,
}

/// A key's id, and a node as it is shown.
type Place = (ObjectId, [u8; 16]);

impl Encrypted {
    /// Returns the encrypted bytes of a secret or config, if all of them are here.
    pub fn get(&self, id: &ObjectId) -> Option<Vec<u8>> {
        Some(self.whole(id)?.flat_map(|part| part.encrypted.iter().copied()).collect())
    }

    /// Returns `true` if all bytes of a secret or config are here.
    pub fn has(&self, id: &ObjectId) -> bool {
        self.whole(id).is_some()
    }

    /// Returns where the bytes of each secret and config are that is not under the data key.
    pub fn contents(&self) -> &BTreeMap<ObjectId, Content> {
        &self.contents
    }

    /// Returns `true` if a secret or config is here under the key that all nodes share before format 5.
    pub fn is_under_data_key(&self, id: &ObjectId) -> bool {
        !self.contents.contains_key(id) && self.has(id)
    }

    /// Returns all keys that were handed to anybody, by their ids.
    pub fn all_handed(&self) -> impl Iterator<Item = (ObjectId, &Handed)> {
        self.handed.iter().map(|((id, _), handed)| (*id, handed.as_ref()))
    }

    /// Returns one key as a node has it now.
    pub fn sealed(&self, key: &ObjectId, node: &NodeId) -> Option<&[u8]> {
        self.handed.get(&(*key, node.shown()))?.sealed.as_deref()
    }

    /// Returns `true` if a node was handed what opens a secret or config.
    pub fn opens(&self, id: &ObjectId, node: &NodeId) -> bool {
        let has_key =
            |content: &Content| [content.ring, content.parts].iter().any(|key| self.sealed(key, node).is_some());
        self.contents.get(id).is_some_and(has_key)
    }

    /// Returns `true` if a node was ever able to open the present bytes of a secret or config.
    pub fn was_open_to(&self, id: &ObjectId, node: &NodeId, had_data_key: bool) -> bool {
        let Some(content) = self.contents.get(id) else { return had_data_key };
        let was_handed = |key| self.handed.contains_key(&(key, node.shown()));
        content.was_shared && had_data_key || was_handed(content.ring) || was_handed(content.parts)
    }

    /// Returns the rings, each with its era.
    pub fn rings(&self) -> impl Iterator<Item = (ObjectId, WriteHash)> {
        let after = |id: &ObjectId| self.handed.range((*id, [u8::MAX; 16])..).find(|((other, _), _)| other != id);
        let firsts = core::iter::successors(self.handed.iter().next(), move |((id, _), _)| after(id));
        firsts.filter_map(
            |((id, _), handed)| if let Purpose::Ring(era) = handed.purpose { Some((*id, era)) } else { None },
        )
    }

    /// Returns a ring, if it was handed to the node of this vault.
    pub fn ring(&self, id: &ObjectId, own: &NodeId, vault: &dyn Vault) -> Option<SecretKey> {
        vault.unseal(self.sealed(id, own)?).filter(|ring| ring.id() == *id)
    }

    /// Returns the bytes of a secret or config, if they are here and the node of this vault has their key.
    pub fn open(&self, id: &ObjectId, own: &NodeId, vault: &dyn Vault) -> Option<Plain> {
        let Some(content) = self.contents.get(id) else { return vault.decrypt(&vault.data_key()?, id, &self.get(id)?) };
        let derived = self.ring(&content.ring, own, vault).map(|ring| ring.derive(&content.parts.0));
        let key = derived.or_else(|| vault.unseal(self.sealed(&content.parts, own)?))?;
        vault.decrypt(&key, id, &self.get(id)?)
    }

    /// Returns what managers share, if the node of this vault is one.
    pub fn unwrap(&self, wrapped: &Wrapped, own: &NodeId, vault: &dyn Vault) -> Option<Plain> {
        vault.decrypt(&self.ring(&wrapped.ring, own, vault)?.derive(WRAPS), &wrapped.ring, &wrapped.encrypted)
    }

    fn whole(&self, id: &ObjectId) -> Option<impl Iterator<Item = &Part>> {
        let id = self.contents.get(id).map_or(*id, |content| content.parts);
        let parts = self.parts.range((id, 0)..=(id, u8::MAX)).map(|(_, part)| part.as_ref());
        let count = parts.clone().count();
        (count > 0 && parts.clone().all(|part| usize::from(part.count) == count)).then_some(parts)
    }

    pub(crate) fn follow_part(&mut self, key: &Key, register: &Register) {
        let Some(place) = key.part_of() else { return };
        let part = register.winner().and_then(|version| Part::of(key, version));
        set(Arc::make_mut(&mut self.parts), place, part.map(Arc::new));
    }

    /// Of concurrent ones, bytes that an operator gave count before those that were only encrypted anew.
    pub(crate) fn follow_content(&mut self, key: &Key, register: &Register) {
        let Some(id) = ObjectId::parse(&key.name) else { return };
        let latest = values::<Content>(register.versions()).rev().max_by_key(|content| content.revision);
        set(Arc::make_mut(&mut self.contents), id, latest);
    }

    /// Of concurrent ones, a key counts before its withdrawal: a manager sees whether that is still due.
    pub(crate) fn follow_handed(&mut self, key: &Key, register: &Register) {
        let place = key.name.split_once('.').and_then(|(id, node)| Some((ObjectId::parse(id)?, id::parse(node)?)));
        let Some(place) = place else { return };
        let handed = values::<Handed>(register.versions()).min_by_key(|handed| handed.sealed.is_none());
        let handed = handed.filter(|handed| handed.node.shown() == place.1);
        set(Arc::make_mut(&mut self.handed), place, handed.map(Arc::new));
    }
}

/// For what the key is derived that wraps.
const WRAPS: &[u8] = b"wraps";

impl Wrapped {
    /// Encrypts bytes under a ring.
    pub fn new(ring: &SecretKey, plain: &Plain, vault: &dyn Vault) -> Self {
        Self { ring: ring.id(), encrypted: vault.encrypt(&ring.derive(WRAPS), &ring.id(), &plain.0) }
    }
}

/// Returns the values of versions that can be read, in their order.
pub(crate) fn values<T: Extensible>(versions: &[Version]) -> impl DoubleEndedIterator<Item = T> {
    versions.iter().filter_map(|version| Some(extension::decode(version.value.as_ref()?).ok()?.0))
}

/// Puts a value into a map, or takes the one out that is there.
pub(crate) fn set<K: Ord, V>(map: &mut BTreeMap<K, V>, key: K, value: Option<V>) {
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    };
}

impl Key {
    /// Returns the key of the register in which a node is handed a key.
    pub fn handed(id: &ObjectId, node: &NodeId) -> Self {
        Self::of(Kind::Handed, format!("{id}.{node}"))
    }
}

impl Intent {
    /// Writes other parts for a secret or config, and removes all that it had.
    pub fn write_content(&mut self, wall_ms: u64, id: &ObjectId, content: Content, encrypted: &[u8]) -> Vec<Entry> {
        let before = self.keys_of_parts(id);
        let mut entries = self.write_parts(wall_ms, content.parts, encrypted);
        entries.push(self.write(wall_ms, Key::of(Kind::Content, id), Some(extension::encode(&content))));
        entries.extend(before.into_iter().map(|key| self.write(wall_ms, key, None)));
        entries
    }

    /// Returns the keys of all parts of a secret or config, whoever wrote them at the same time.
    pub(crate) fn keys_of_parts(&self, id: &ObjectId) -> Vec<Key> {
        let contents = values::<Content>(self.versions(&Key::of(Kind::Content, id))).map(|content| content.parts);
        let parts = contents.chain([*id]).flat_map(|id| self.encrypted().parts.range((id, 0)..=(id, u8::MAX)));
        parts.map(|((id, number), _)| Key::part(id, *number)).collect()
    }
}
