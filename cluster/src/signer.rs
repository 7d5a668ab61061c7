//! Signatures that prove who wrote an entry and which nodes are managers.
//!
//! The core contains no ciphers, so the caller provides a [`Signer`]. The daemon signs with ed25519, and simulations
//! and tests use [`HashSigner`]. See `docs/internals/trust.md#authority`.

pub mod vault;

use alloc::sync::Arc;

use serde::{Deserialize, Serialize};

use self::vault::Vault;
use crate::hash;
use crate::id::NodeId;

/// A 64-byte signature, as produced by ed25519.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Signature(#[serde(with = "crate::byte_array")] [u8; 64]);

/// The owner of a signing key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyHolder {
    /// The key that all managers share.
    Managers,
    /// A node's own key, which is also its id.
    Node(NodeId),
}

/// The signature of a write. The default is all zeros, which is never a valid signature.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum AuthorProof {
    /// Signed with the shared manager key. Managers may write any entry.
    Managers(Signature),
    /// Signed with the author's own key. A worker may write only entries about itself.
    Author(Signature),
    /// Signed with the author's own key during this manager term. Added in format 5.
    Manager(u32, Signature),
}

impl Default for AuthorProof {
    fn default() -> Self {
        Self::Author(Signature([0; 64]))
    }
}

/// Signs for one node and verifies the signatures of others. Signing must be deterministic.
pub trait Signer: Vault {
    /// Returns `true` if this node holds the shared manager key.
    fn is_manager(&self) -> bool;

    /// Signs with the key of `holder` if this node has that key, and otherwise with the node's own key.
    fn sign(&self, holder: &KeyHolder, statement: &[u8]) -> Signature;

    /// Returns `true` if `holder` signed this statement.
    fn verify(&self, holder: &KeyHolder, statement: &[u8], signature: &Signature) -> bool;
}

impl From<[u8; 64]> for Signature {
    fn from(bytes: [u8; 64]) -> Self {
        Self(bytes)
    }
}

impl Signature {
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }
}

/// A signer for simulations and tests. It provides no security, because anyone can compute its signatures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HashSigner {
    Manager,
    Worker(NodeId),
}

impl HashSigner {
    pub fn manager() -> Arc<dyn Signer> {
        Arc::new(Self::Manager)
    }
}

impl Signer for HashSigner {
    fn is_manager(&self) -> bool {
        *self == Self::Manager
    }

    fn sign(&self, holder: &KeyHolder, statement: &[u8]) -> Signature {
        match self {
            Self::Manager => hashed(holder, statement),
            Self::Worker(node) => hashed(&KeyHolder::Node(*node), statement),
        }
    }

    fn verify(&self, holder: &KeyHolder, statement: &[u8], signature: &Signature) -> bool {
        hashed(holder, statement) == *signature
    }
}

fn hashed(holder: &KeyHolder, statement: &[u8]) -> Signature {
    let key = match holder {
        KeyHolder::Managers => [0; 4],
        KeyHolder::Node(node) => node.words(),
    };

    let (words, rest) = statement.as_chunks::<8>();
    let mut last = [0; 8];
    last[..rest.len()].copy_from_slice(rest);
    let words = words.iter().chain([&last]).map(|word| u64::from_le_bytes(*word));
    let hash = hash::quick(key.into_iter().chain([statement.len() as u64]).chain(words));

    let mut bytes = [0; 64];
    bytes.as_chunks_mut::<8>().0.fill(hash.to_be_bytes());
    bytes.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signature_covers_signer_and_statement() {
        let one = NodeId([1; 32]);
        let other = NodeId([2; 32]);
        let signature = HashSigner::Worker(one).sign(&KeyHolder::Managers, b"a statement");
        let verifies = |holder, statement: &[u8]| HashSigner::Manager.verify(&holder, statement, &signature);

        assert!(verifies(KeyHolder::Node(one), b"a statement"));
        assert!(!verifies(KeyHolder::Node(other), b"a statement"));
        assert!(!verifies(KeyHolder::Managers, b"a statement"));
        assert!(!verifies(KeyHolder::Node(one), b"a statemenu"));
        assert!(!verifies(KeyHolder::Node(one), b"a statement\0"));
    }
}
