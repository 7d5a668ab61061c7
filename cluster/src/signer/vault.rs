//! The interface for sealing keys, encrypting data and issuing certificates.
//!
//! The core decides which node gets which key and certificate, and the caller does the cryptography. See
//! `docs/internals/trust.md#encryption`.

use alloc::vec::Vec;
use core::fmt::{self, Debug};

use super::HashSigner;
use crate::hash;
use crate::id::{NodeId, ObjectId};
use crate::wire;

/// A symmetric key. `Debug` does not print it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct SecretKey(pub [u8; 32]);

/// Unencrypted secret bytes. `Debug` prints only their length.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Plain(pub Vec<u8>);

/// The credentials with which a cluster is created. In format 1, every manager received a copy.
#[derive(Clone, Debug)]
pub struct InitialCredentials {
    /// The certificate of the first root, in DER.
    pub root: Vec<u8>,
    /// The private key of the root, as PKCS#8 in DER.
    pub root_key: Plain,
    /// The secret of the join token for managers.
    pub manager: Plain,
    /// The secret of the join token for workers.
    pub worker: Plain,
}

/// The contents of a node certificate.
#[derive(Clone, Copy, Debug)]
pub struct Subject {
    /// The node, whose id is also the public key.
    pub node: NodeId,
    pub manager: bool,
    /// The expiry time, in milliseconds since the Unix epoch.
    pub until_ms: u64,
}

/// The cryptographic operations of one node.
pub trait Vault: Debug + Send + Sync {
    /// Generates an unpredictable key. The core never passes the same `occasion` twice.
    fn draw(&self, occasion: &[u8]) -> SecretKey;

    /// Encrypts a key so that only `node` can read it. Returns `None` if the node's id is not a valid public key.
    fn seal(&self, node: &NodeId, key: &SecretKey) -> Option<Vec<u8>>;

    /// Decrypts a key that was sealed for this node.
    fn unseal(&self, sealed: &[u8]) -> Option<SecretKey>;

    /// Encrypts bytes and binds them to `id`, so that they cannot be passed off as the contents of another object.
    fn encrypt(&self, key: &SecretKey, id: &ObjectId, plain: &[u8]) -> Vec<u8>;

    /// Decrypts bytes. Returns `None` if they were modified, or if the id or the key is wrong.
    fn decrypt(&self, key: &SecretKey, id: &ObjectId, encrypted: &[u8]) -> Option<Plain>;

    /// Like [`Self::encrypt`], but the same key and bytes always give the same result.
    fn encrypt_value(&self, key: &SecretKey, plain: &[u8]) -> Vec<u8>;

    /// Decrypts the result of [`Self::encrypt_value`]. Returns `None` if it was modified, or if the key is wrong.
    fn decrypt_value(&self, key: &SecretKey, encrypted: &[u8]) -> Option<Plain>;

    /// Issues a certificate that is signed by the root, and returns it in DER.
    fn issue(&self, root: &[u8], root_key: &Plain, subject: Subject) -> Option<Vec<u8>>;

    /// Returns the key that all nodes shared in format 1, if this node has it. The key is used only to decrypt.
    fn data_key(&self) -> Option<SecretKey>;

    /// Returns the credentials with which the cluster was created, if this node has them.
    fn initial_credentials(&self) -> Option<InitialCredentials>;
}

impl SecretKey {
    /// Returns an id for the key that reveals nothing about it.
    pub fn id(&self) -> ObjectId {
        ObjectId(hash::id128("key-id", &[&self.0]))
    }

    /// Derives a key for one purpose. This key cannot be recovered from the result.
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

/// The data key of format 1 in simulations. Encrypting with it leaves bytes unchanged.
const NO_KEY: SecretKey = SecretKey([0; 32]);

/// This implementation hides nothing, but decryption still fails with the wrong key.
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

    fn encrypt_value(&self, key: &SecretKey, plain: &[u8]) -> Vec<u8> {
        self.encrypt(key, &key.id(), plain)
    }

    fn decrypt_value(&self, key: &SecretKey, encrypted: &[u8]) -> Option<Plain> {
        self.decrypt(key, &key.id(), encrypted)
    }

    fn issue(&self, root: &[u8], _: &Plain, subject: Subject) -> Option<Vec<u8>> {
        Some(wire::encode(&(root, subject.node, subject.manager, subject.until_ms)))
    }

    fn data_key(&self) -> Option<SecretKey> {
        Some(NO_KEY)
    }

    fn initial_credentials(&self) -> Option<InitialCredentials> {
        if *self != Self::Manager {
            return None;
        }

        let plain = |text: &str| Plain(text.into());
        Some(InitialCredentials {
            root: b"first root".to_vec(),
            root_key: plain("its key"),
            manager: plain("manager"),
            worker: plain("worker"),
        })
    }
}

fn tag(key: &SecretKey) -> &[u8] {
    if *key == NO_KEY { &[] } else { &key.0[..8] }
}
