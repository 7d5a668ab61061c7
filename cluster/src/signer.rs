//! Signer: proof of who wrote an entry, and of who is a manager.
//!
//! Input: bytes. Output: signatures, and whether one is valid. The core computes no cipher: its caller hands in a
//! [`Signer`]. That of the binary signs with ed25519, that of simulations and tests with [`HashSigner`]. See
//! `docs/protocol.md#authority`.

pub mod vault;

use alloc::sync::Arc;

use serde::{Deserialize, Serialize};

use self::vault::Vault;
use crate::hash;
use crate::id::NodeId;

/// A signature of 64 bytes, as ed25519 makes them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Signature(#[serde(with = "crate::bytes::array")] [u8; 64]);

/// Who holds the key that made a signature.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyHolder {
    /// All managers, who share one key.
    Managers,
    /// A node, whose key is its id.
    Node(NodeId),
}

/// The signature of a write, by its author or as a manager. The default is all zeros, which no valid signature is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum AuthorProof {
    /// Signed with the managers' key: managers may write anything.
    Managers(Signature),
    /// Signed with the author's own key: a worker may write only what concerns itself.
    Author(Signature),
    /// Signed with the author's own key as a manager, in one of its terms: since format 5.
    Manager(u32, Signature),
}

impl Default for AuthorProof {
    fn default() -> Self {
        Self::Author(Signature([0; 64]))
    }
}

/// Signs for one node, and checks what others signed. The same bytes always get the same signature.
pub trait Signer: Vault {
    /// Returns `true` if this node holds the managers' key.
    fn is_manager(&self) -> bool;

    /// Signs with the key of `holder` if this node holds it, or else with the node's own.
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
    /// Returns its bytes.
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }
}

/// A signer for simulations and tests. It protects against nothing: anybody can compute its signatures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HashSigner {
    /// The signer of a manager.
    Manager,
    /// The signer of a worker.
    Worker(NodeId),
}

impl HashSigner {
    /// Returns the signer of a manager.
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
    fn a_hash_stands_for_its_signer_and_all_of_the_statement() {
        let (one, other) = (NodeId([1; 32]), NodeId([2; 32]));
        let signature = HashSigner::Worker(one).sign(&KeyHolder::Managers, b"a statement");
        let holds = |holder, statement: &[u8]| HashSigner::Manager.verify(&holder, statement, &signature);
        assert!(holds(KeyHolder::Node(one), b"a statement"));
        assert!(!holds(KeyHolder::Node(other), b"a statement") && !holds(KeyHolder::Managers, b"a statement"));
        assert!(!holds(KeyHolder::Node(one), b"a statemenu") && !holds(KeyHolder::Node(one), b"a statement\0"));
    }
}
