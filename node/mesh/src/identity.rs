//! The node's identity: its key, its certificate and the CA of its cluster.
//!
//! This module stores the [`Identity`] in `<data>/identity/`, builds TLS configurations from it, parses join tokens
//! and admits joining nodes. The directory is created atomically, so it is either complete or absent.

pub mod admission;
pub mod authority;
mod cipher;
mod credentials;
mod files;
pub mod follow;
pub mod issuer;
mod key;
pub mod locked;
pub(crate) mod pending_connections;
pub mod root;
mod signer;
mod subject;
mod tls;
mod token;

use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rcgen::{DistinguishedName, DnType, KeyPair};
use rustls::pki_types::CertificateDer;
use shoal_cluster::address::Pool;
use shoal_cluster::id::NodeId;
use shoal_cluster::signer::vault::SecretKey;

use self::credentials::Credentials;

pub use authority::{Role, SERVER_NAME, fingerprint, node_id_of};
pub use key::{NodeKey, node_id_of_peer, peer_id_of};
pub use tls::{ADMIT_ALPN, GOSSIP_ALPN, UNLOCK_ALPN, provider, server_name};
pub use token::{Secret, Token};

/// An error from loading, creating or using an identity. Nothing on disk was changed.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The node has not created or joined a cluster yet.
    #[error("{} does not contain a node identity yet", path.display())]
    Missing { path: PathBuf },
    #[error("{} already contains a node identity; start the node without --seed and --token, or choose another directory with --data-dir", path.display())]
    Exists { path: PathBuf },
    #[error("{} contains state but no identity; restore its `identity` directory from a backup, or choose another directory with --data-dir", path.display())]
    Orphaned { path: PathBuf },
    #[error("{} belongs to the cluster with CA {ours}, but the token is for CA {theirs}; choose another directory with --data-dir, or omit --token to start the existing node", path.display())]
    OtherCluster {
        path: PathBuf,
        /// The short fingerprint of this node's CA.
        ours: String,
        /// The short fingerprint in the token.
        theirs: String,
    },
    #[error("cannot read {}: {source}; run shoal as the owner of the data directory, or fix the file's owner and mode", path.display())]
    Unreadable { path: PathBuf, source: std::io::Error },
    #[error("cannot write {}: {source}; free some disk space, or fix the owner and mode of the data directory", path.display())]
    Unwritable { path: PathBuf, source: std::io::Error },
    #[error("{} is accessible to other users (mode {mode:o}), so its secret may have leaked; if you trust everyone who had access, run: chmod 600 {}", path.display(), path.display())]
    Exposed { path: PathBuf, mode: u32 },
    /// A file is invalid or does not match the other files.
    #[error("{} {what}; restore it from a backup, or move only `identity` and `state` out of the data directory, which keeps the volumes, and join as a new node", path.display())]
    Damaged { path: PathBuf, what: &'static str },
    /// The node's keys are encrypted with the unlock key.
    #[error("the keys of this manager are locked")]
    Locked,
    /// The key in a signing request, or the CA's key, uses another algorithm.
    #[error("the key is not an ed25519 key")]
    NotEd25519,
    #[error("cannot create or parse a certificate or key: {0}")]
    Certificate(#[from] rcgen::Error),
    /// rustls rejected a certificate or key.
    #[error("tls: {0}")]
    Tls(#[from] rustls::Error),
}

/// A node's identity in one cluster.
pub struct Identity {
    name: String,
    key: NodeKey,
    /// The first root certificate, which identifies the cluster.
    ca: CertificateDer<'static>,
    /// Later root certificates that have issued a certificate to this node.
    roots: Vec<CertificateDer<'static>>,
    credentials: Arc<Credentials>,
    contacts: Contacts,
    authority: Option<Authority>,
    /// The key that encrypted secrets and configs in format 1. The node keeps it until they are encrypted again.
    data_key: Option<SecretKey>,
}

/// Members and their listen addresses at the time when a node was admitted.
pub type Contacts = Vec<(NodeId, Vec<SocketAddr>)>;

/// The key of the first root and the secrets of the first join tokens, which the core imports into intent.
///
/// The node that creates a cluster generates them. In format 1, every manager received them.
struct Authority {
    key: KeyPair,
    manager: Secret,
    worker: Secret,
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Identity").field("node", &self.node_id()).field("name", &self.name).finish_non_exhaustive()
    }
}

impl Identity {
    /// Creates a new cluster. Generates the node key, the CA and the join tokens, and saves them in
    /// `<data>/identity/`.
    pub fn create_cluster(data: &Path, name: &str, pool: Pool) -> Result<Self, IdentityError> {
        let key = NodeKey::generate();
        let (ca, ca_key) = authority::generate_root(pool)?;
        let leaf = authority::issue_leaf(&ca, &ca_key, authority::first_subject(key.node_id()))?;
        let authority = Authority { key: ca_key, manager: Secret::generate(), worker: Secret::generate() };

        let admitted = admission::Admitted { leaf, ca, roots: Vec::new(), members: Contacts::new() };
        let member = files::assemble(&files::folder(data), name, key, &admitted)?;
        let identity = Self { authority: Some(authority), ..member };
        files::save(data, &identity)?;
        Ok(identity)
    }

    /// Checks that the key and the certificates from an admission match, and saves them in `<data>/identity/`.
    pub fn adopt(data: &Path, name: &str, key: NodeKey, admitted: &admission::Admitted) -> Result<Self, IdentityError> {
        let identity = files::assemble(&files::folder(data), name, key, admitted)?;
        files::save(data, &identity)?;
        Ok(identity)
    }

    /// Deletes the identity and the cluster state after the node has left. Images and volumes are kept.
    pub fn forget(data: &Path) -> std::io::Result<()> {
        files::forget(data)
    }

    /// Loads the identity from `<data>/identity/`. Returns [`IdentityError::Missing`] if there is none yet.
    pub fn load(data: &Path) -> Result<Self, IdentityError> {
        files::load(data, &files::read_secrets(&files::folder(data))?)
    }

    /// Returns an error if the token is for a different cluster than this identity.
    pub fn check_token(&self, data: &Path, token: &Token) -> Result<(), IdentityError> {
        if self.roots.iter().chain([&self.ca]).any(|root| fingerprint(root) == token.fingerprint) {
            return Ok(());
        }

        let ours = short(&self.ca_fingerprint());
        let theirs = short(&token.fingerprint);
        Err(IdentityError::OtherCluster { path: data.to_path_buf(), ours, theirs })
    }

    pub fn node_id(&self) -> NodeId {
        self.key.node_id()
    }

    /// Returns the name that the node had when it created or joined the cluster.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns `true` if the node's certificate has the manager role. The node's actual role is defined by intent.
    pub fn has_manager_certificate(&self) -> bool {
        authority::role_of(&self.leaf()) == Some(Role::Manager)
    }

    /// Returns the members that were listed at admission. The list is empty for the node that created the cluster.
    ///
    /// It is stored with the identity so that a node can find the cluster even if it was killed before its core had
    /// persisted any member.
    pub fn contacts(&self) -> &[(NodeId, Vec<SocketAddr>)] {
        &self.contacts
    }

    /// Returns the SHA-256 fingerprint of the first root certificate, which identifies the cluster.
    pub fn ca_fingerprint(&self) -> [u8; 32] {
        fingerprint(&self.ca)
    }

    /// Returns `true` if the node had the data key of format 1 when it started.
    pub fn has_data_key(&self) -> bool {
        self.data_key.is_some()
    }

    pub fn key(&self) -> &NodeKey {
        &self.key
    }

    /// Returns the node's certificate.
    pub fn leaf(&self) -> CertificateDer<'static> {
        let [leaf, _] = self.credentials.chain();
        leaf
    }

    /// Returns the first root certificate.
    pub fn ca(&self) -> &CertificateDer<'static> {
        &self.ca
    }
}

/// Abbreviates a fingerprint for display. The prefix is long enough to distinguish clusters.
pub fn short(fingerprint: &[u8; 32]) -> String {
    token::BASE32.encode(&fingerprint[..10])
}

/// Returns a distinguished name that contains only a common name.
fn name_of(common: &str) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, common);
    name
}

#[cfg(test)]
mod tests;
