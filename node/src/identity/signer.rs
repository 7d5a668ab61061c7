//! The node's signer and vault: computes for the core what takes a key or a cipher.
//!
//! The shared key is that of the first root, whose public half everybody has. No statement is one that a root signs
//! for a certificate, or a node in TLS: those begin with other bytes. See `docs/protocol.md#authority`.

use std::fmt;
use std::sync::Arc;

use aws_lc_rs::signature::{ED25519, Ed25519KeyPair, UnparsedPublicKey};
use rcgen::KeyPair;
use shoal_cluster::signer::vault::{Founding, Plain, SecretKey, Subject, Vault};
use shoal_cluster::signer::{KeyHolder, Signature, Signer};
use shoal_cluster::{NodeId, ObjectId};

use super::{Identity, IdentityError, NodeKey, authority, cipher};
use crate::sys::random::random;

/// What every signed statement begins with, before the fingerprint of the shoal's first root.
const DOMAIN: &[u8] = b"shoal statement 1";

struct Keys {
    shoal: [u8; 32],
    managers: [u8; 32],
    shared: Option<Ed25519KeyPair>,
    own: (NodeKey, Ed25519KeyPair),
    data_key: Option<SecretKey>,
    founding: Option<Founding>,
}

impl Identity {
    /// Returns the signer of this node.
    ///
    /// # Errors
    /// A key is none for ed25519.
    pub fn signer(&self) -> Result<Arc<dyn Signer>, IdentityError> {
        let pair = |der: &[u8]| Ed25519KeyPair::from_pkcs8(der).map_err(|_| IdentityError::NotEd25519);
        let founding = self.authority().map(|authority| Founding {
            root: self.ca.to_vec(),
            root_key: Plain(authority.ca_key),
            manager: Plain(authority.secrets.manager.bytes().into()),
            worker: Plain(authority.secrets.worker.bytes().into()),
        });
        Ok(Arc::new(Keys {
            shoal: self.ca_fingerprint(),
            managers: authority::key_of(&self.ca).ok_or(IdentityError::NotEd25519)?,
            shared: self.authority.as_ref().map(|key| pair(&key.serialize_der())).transpose()?,
            own: (self.key.clone(), pair(self.key.pkcs8().secret_pkcs8_der())?),
            data_key: self.data_key,
            founding,
        }))
    }
}

impl Signer for Keys {
    fn is_manager(&self) -> bool {
        self.shared.is_some()
    }

    fn sign(&self, holder: &KeyHolder, statement: &[u8]) -> Signature {
        let key = self.shared.as_ref().filter(|_| *holder == KeyHolder::Managers).unwrap_or(&self.own.1);
        let signature = key.sign(&self.signed(statement));
        <[u8; 64]>::try_from(signature.as_ref()).expect("an ed25519 signature has 64 bytes").into()
    }

    fn verify(&self, holder: &KeyHolder, statement: &[u8], signature: &Signature) -> bool {
        let key = match holder {
            KeyHolder::Managers => &self.managers,
            KeyHolder::Node(node) => &node.0,
        };
        UnparsedPublicKey::new(&ED25519, key).verify(&self.signed(statement), signature.bytes()).is_ok()
    }
}

impl Vault for Keys {
    fn draw(&self, _: &[u8]) -> SecretKey {
        SecretKey(random())
    }

    fn seal(&self, node: &NodeId, key: &SecretKey) -> Option<Vec<u8>> {
        cipher::seal(node, key)
    }

    fn unseal(&self, sealed: &[u8]) -> Option<SecretKey> {
        cipher::unseal(&self.own.0, sealed)
    }

    fn encrypt(&self, key: &SecretKey, id: &ObjectId, plain: &[u8]) -> Vec<u8> {
        cipher::encrypt(key, &id.0, plain)
    }

    fn decrypt(&self, key: &SecretKey, id: &ObjectId, encrypted: &[u8]) -> Option<Plain> {
        cipher::decrypt(key, &id.0, encrypted).map(Plain)
    }

    fn issue(&self, root: &[u8], root_key: &Plain, subject: Subject) -> Option<Vec<u8>> {
        let issue = || authority::issue_leaf(&root.into(), &KeyPair::try_from(&root_key.0[..])?, subject);
        let leaf =
            issue().inspect_err(|error| tracing::error!(node = %subject.node, %error, "cannot issue a certificate"));
        leaf.ok().map(|leaf| leaf.to_vec())
    }

    fn data_key(&self) -> Option<SecretKey> {
        self.data_key
    }

    fn founding(&self) -> Option<Founding> {
        self.founding.clone()
    }
}

impl Keys {
    fn signed(&self, statement: &[u8]) -> Vec<u8> {
        [DOMAIN, &self.shoal, statement].concat()
    }
}

impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Keys").field("is_manager", &self.is_manager()).finish_non_exhaustive()
    }
}
