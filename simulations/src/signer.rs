//! The signer of a simulated node.

use shoal_cluster::signer::vault::{InitialCredentials, Plain, SecretKey, Subject, Vault};
use shoal_cluster::signer::{HashSigner, KeyHolder, Signature, Signer};
use shoal_cluster::{NodeId, ObjectId};

/// A [`HashSigner`] without the data key of format 1, which the nodes of a new cluster do not have.
#[derive(Debug)]
pub(crate) struct NodeSigner(pub(crate) HashSigner);

impl Signer for NodeSigner {
    fn is_manager(&self) -> bool {
        self.0.is_manager()
    }

    fn sign(&self, holder: &KeyHolder, statement: &[u8]) -> Signature {
        self.0.sign(holder, statement)
    }

    fn verify(&self, holder: &KeyHolder, statement: &[u8], signature: &Signature) -> bool {
        self.0.verify(holder, statement, signature)
    }
}

impl Vault for NodeSigner {
    fn draw(&self, occasion: &[u8]) -> SecretKey {
        self.0.draw(occasion)
    }

    fn seal(&self, node: &NodeId, key: &SecretKey) -> Option<Vec<u8>> {
        self.0.seal(node, key)
    }

    fn unseal(&self, sealed: &[u8]) -> Option<SecretKey> {
        self.0.unseal(sealed)
    }

    fn encrypt(&self, key: &SecretKey, id: &ObjectId, plain: &[u8]) -> Vec<u8> {
        self.0.encrypt(key, id, plain)
    }

    fn decrypt(&self, key: &SecretKey, id: &ObjectId, encrypted: &[u8]) -> Option<Plain> {
        self.0.decrypt(key, id, encrypted)
    }

    fn encrypt_value(&self, key: &SecretKey, plain: &[u8]) -> Vec<u8> {
        self.0.encrypt_value(key, plain)
    }

    fn decrypt_value(&self, key: &SecretKey, encrypted: &[u8]) -> Option<Plain> {
        self.0.decrypt_value(key, encrypted)
    }

    fn issue(&self, root: &[u8], root_key: &Plain, subject: Subject) -> Option<Vec<u8>> {
        self.0.issue(root, root_key, subject)
    }

    fn data_key(&self) -> Option<SecretKey> {
        None
    }

    fn initial_credentials(&self) -> Option<InitialCredentials> {
        self.0.initial_credentials()
    }
}
