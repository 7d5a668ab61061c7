//! Implements the core's [`Signer`] and [`Vault`] traits with real keys and ciphers.
//!
//! The managers' shared key is the key of the first root, so every node has its public half. Statements start with a
//! domain prefix and therefore cannot be confused with certificates or TLS handshakes that the same keys sign. See
//! `docs/internals/trust.md#authority`.

use std::fmt;
use std::sync::Arc;

use aws_lc_rs::signature::{ED25519, Ed25519KeyPair, UnparsedPublicKey};
use rcgen::KeyPair;
use shoal_cluster::signer::vault::{InitialCredentials, Plain, SecretKey, Subject, Vault};
use shoal_cluster::signer::{KeyHolder, Signature, Signer};
use shoal_cluster::{NodeId, ObjectId};
use shoal_sys::random::random;

use super::{Identity, IdentityError, NodeKey, authority, cipher};

/// The prefix of every signed statement. The fingerprint of the cluster's first root follows it.
const DOMAIN: &[u8] = b"shoal statement 1";

struct Keys {
    ca_fingerprint: [u8; 32],
    /// The public half of the managers' shared key.
    managers: [u8; 32],
    /// The managers' shared key, if this node has it.
    shared: Option<Ed25519KeyPair>,
    node_key: NodeKey,
    node_pair: Ed25519KeyPair,
    data_key: Option<SecretKey>,
    initial_credentials: Option<InitialCredentials>,
}

impl Identity {
    /// Returns the signer of this node.
    ///
    /// # Errors
    /// Fails if a key is not an ed25519 key.
    pub fn signer(&self) -> Result<Arc<dyn Signer>, IdentityError> {
        let pair = |der: &[u8]| Ed25519KeyPair::from_pkcs8(der).map_err(|_| IdentityError::NotEd25519);
        let initial_credentials = self.authority.as_ref().map(|authority| InitialCredentials {
            root: self.ca.to_vec(),
            root_key: Plain(authority.key.serialize_der()),
            manager: Plain(authority.manager.bytes().into()),
            worker: Plain(authority.worker.bytes().into()),
        });

        Ok(Arc::new(Keys {
            ca_fingerprint: self.ca_fingerprint(),
            managers: authority::key_of(&self.ca).ok_or(IdentityError::NotEd25519)?,
            shared: self.authority.as_ref().map(|authority| pair(&authority.key.serialize_der())).transpose()?,
            node_key: self.key.clone(),
            node_pair: pair(self.key.pkcs8().secret_pkcs8_der())?,
            data_key: self.data_key,
            initial_credentials,
        }))
    }
}

impl Signer for Keys {
    fn is_manager(&self) -> bool {
        self.shared.is_some()
    }

    fn sign(&self, holder: &KeyHolder, statement: &[u8]) -> Signature {
        let key = self.shared.as_ref().filter(|_| *holder == KeyHolder::Managers).unwrap_or(&self.node_pair);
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
        cipher::unseal(&self.node_key, sealed)
    }

    fn encrypt(&self, key: &SecretKey, id: &ObjectId, plain: &[u8]) -> Vec<u8> {
        cipher::encrypt(key, &id.0, plain)
    }

    fn decrypt(&self, key: &SecretKey, id: &ObjectId, encrypted: &[u8]) -> Option<Plain> {
        cipher::decrypt(key, &id.0, encrypted).map(Plain)
    }

    fn encrypt_value(&self, key: &SecretKey, plain: &[u8]) -> Vec<u8> {
        cipher::encrypt_value(key, plain)
    }

    fn decrypt_value(&self, key: &SecretKey, encrypted: &[u8]) -> Option<Plain> {
        cipher::decrypt_value(key, encrypted).map(Plain)
    }

    fn issue(&self, root: &[u8], root_key: &Plain, subject: Subject) -> Option<Vec<u8>> {
        let issue = || authority::issue_leaf(&root.into(), &KeyPair::try_from(&root_key.0[..])?, subject);
        match issue() {
            Ok(leaf) => Some(leaf.to_vec()),
            Err(error) => {
                tracing::error!(node = %subject.node, %error, "cannot issue a certificate");
                None
            }
        }
    }

    fn data_key(&self) -> Option<SecretKey> {
        self.data_key
    }

    fn initial_credentials(&self) -> Option<InitialCredentials> {
        self.initial_credentials.clone()
    }
}

impl Keys {
    fn signed(&self, statement: &[u8]) -> Vec<u8> {
        [DOMAIN, &self.ca_fingerprint, statement].concat()
    }
}

impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Keys").field("is_manager", &self.is_manager()).finish_non_exhaustive()
    }
}
