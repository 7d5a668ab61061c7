//! Vault: keys that are sealed for one node, bytes that are encrypted under a key, and certificates.
//!
//! The core decides who gets which key and certificate; its caller computes them. See `docs/protocol.md#encryption`.

use alloc::vec::Vec;
use core::fmt::{self, Debug};

use super::HashSigner;
use crate::hash;
use crate::id::{NodeId, ObjectId};
use crate::wire;

/// A key of a cipher. `Debug` does not show it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct SecretKey(pub [u8; 32]);

/// Bytes that are secret, and not encrypted. `Debug` shows how many.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Plain(pub Vec<u8>);

/// What the managers of a shoal were given before format 5, and what its founder makes.
#[derive(Clone, Debug)]
pub struct Founding {
    /// The certificate of the first root, in DER.
    pub root: Vec<u8>,
    /// Its key, PKCS#8 in DER.
    pub root_key: Plain,
    /// The secret of the token for managers.
    pub manager: Plain,
    /// That for workers.
    pub worker: Plain,
}

/// What a node's certificate is to say.
#[derive(Clone, Copy, Debug)]
pub struct Subject {
    /// The node, and so its key.
    pub node: NodeId,
    /// Whether it is a manager.
    pub manager: bool,
    /// When it ends, in milliseconds since the Unix epoch.
    pub until_ms: u64,
}

/// Computes what takes a cipher, for one node.
pub trait Vault: Debug + Send + Sync {
    /// Returns a key that nobody can guess. No `occasion` comes twice.
    fn draw(&self, occasion: &[u8]) -> SecretKey;

    /// Seals a key so that only `node` can open it; none if its id is no key.
    fn seal(&self, node: &NodeId, key: &SecretKey) -> Option<Vec<u8>>;

    /// Opens what was sealed for this node.
    fn unseal(&self, sealed: &[u8]) -> Option<SecretKey>;

    /// Encrypts bytes so that they cannot be passed off as those of another `id`.
    fn encrypt(&self, key: &SecretKey, id: &ObjectId, plain: &[u8]) -> Vec<u8>;

    /// Returns what was encrypted; none if these are other bytes, another id or another key.
    fn decrypt(&self, key: &SecretKey, id: &ObjectId, encrypted: &[u8]) -> Option<Plain>;

    /// Returns a certificate in DER, issued by a root with its key.
    fn issue(&self, root: &[u8], root_key: &Plain, subject: Subject) -> Option<Vec<u8>>;

    /// Returns the key that all nodes share before format 5, if this one has it.
    fn data_key(&self) -> Option<SecretKey>;

    /// Returns what the shoal was founded with, if this node has it.
    fn founding(&self) -> Option<Founding>;
}

impl SecretKey {
    /// Returns what names it, and tells nothing of it.
    pub fn id(&self) -> ObjectId {
        ObjectId(hash::id128("key-id", &[&self.0]))
    }

    /// Returns a key for one purpose, from which this one cannot be had.
    pub fn derive(&self, purpose: &[u8]) -> Self {
        Self(hash::digest("key", &[&self.0, purpose]))
    }
}

impl Debug for SecretKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretKey(…)")
    }
}

impl Debug for Plain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Plain({} bytes)", self.0.len())
    }
}

/// The data key of simulations, which leaves bytes as they are.
const NO_KEY: SecretKey = SecretKey([0; 32]);

/// Hides nothing, and opens nothing with another key than the right one.
impl Vault for HashSigner {
    fn draw(&self, occasion: &[u8]) -> SecretKey {
        NO_KEY.derive(occasion)
    }

    fn seal(&self, _: &NodeId, key: &SecretKey) -> Option<Vec<u8>> {
        Some(key.0.to_vec())
    }

    fn unseal(&self, sealed: &[u8]) -> Option<SecretKey> {
        sealed.try_into().ok().map(SecretKey)
    }

    fn encrypt(&self, key: &SecretKey, _: &ObjectId, plain: &[u8]) -> Vec<u8> {
        [tag(key), plain].concat()
    }

    fn decrypt(&self, key: &SecretKey, _: &ObjectId, encrypted: &[u8]) -> Option<Plain> {
        encrypted.strip_prefix(tag(key)).map(|plain| Plain(plain.to_vec()))
    }

    fn issue(&self, root: &[u8], _: &Plain, subject: Subject) -> Option<Vec<u8>> {
        Some(wire::encode(&(root, subject.node, subject.manager, subject.until_ms)))
    }

    fn data_key(&self) -> Option<SecretKey> {
        Some(NO_KEY)
    }

    fn founding(&self) -> Option<Founding> {
        let plain = |text: &str| Plain(text.into());
        let (root, root_key) = (b"first root".to_vec(), plain("its key"));
        (*self == Self::Manager).then(|| Founding {
            root,
            root_key,
            manager: plain("manager"),
            worker: plain("worker"),
        })
    }
}

fn tag(key: &SecretKey) -> &[u8] {
    if *key == NO_KEY { &[] } else { &key.0[..8] }
}
