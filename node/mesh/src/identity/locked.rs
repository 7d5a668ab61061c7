//! A locked identity, in which a manager's secret files are replaced by one file encrypted with the unlock key.
//!
//! The `managers` file next to it lists the managers that can unlock this node. See
//! `docs/guides/security.md#locking-managers`.

use std::fmt;
use std::path::Path;
use std::str::FromStr;

use base64::Engine;
use base64::prelude::BASE64_STANDARD_NO_PAD;
use shoal_cluster::signer::vault::{Plain, SecretKey};
use shoal_cluster::{NodeId, wire};

use super::files::{self, SecretFiles};
use super::{Contacts, Identity, IdentityError, cipher, node_id_of};

/// The name of the encrypted file.
pub(super) const FILE: &str = "locked";
/// The name of the file that lists the managers and their addresses.
pub(super) const MANAGERS: &str = "managers";
/// The prefix of an unlock key, as in Docker.
const PREFIX: &str = "SWMKEY-1-";

/// The key that unlocks all managers of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnlockKey(SecretKey);

/// The parts of a locked identity that can be read without the unlock key.
#[derive(Debug)]
pub struct Locked {
    pub node: NodeId,
    /// The managers, including this node.
    pub managers: Contacts,
    pub(super) encrypted: Vec<u8>,
}

impl UnlockKey {
    /// Splits the list of unlock keys that managers share. The current key comes first.
    pub fn all(keys: &Plain) -> Vec<Self> {
        keys.0.as_chunks().0.iter().map(|key| Self(SecretKey(*key))).collect()
    }

    /// Encrypts a node's secret files.
    pub(super) fn lock(&self, node: &NodeId, files: &SecretFiles) -> Vec<u8> {
        cipher::encrypt(&self.0, &node.0, &wire::encode(files))
    }

    /// Decrypts a node's secret files. Returns `None` if they were locked with another key.
    pub(super) fn open(&self, node: &NodeId, encrypted: &[u8]) -> Option<SecretFiles> {
        wire::decode(&cipher::decrypt(&self.0, &node.0, encrypted)?).ok()
    }
}

impl fmt::Display for UnlockKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}", BASE64_STANDARD_NO_PAD.encode(self.0.0))
    }
}

impl FromStr for UnlockKey {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let bytes = BASE64_STANDARD_NO_PAD.decode(text.trim().strip_prefix(PREFIX).ok_or(())?).map_err(drop)?;
        bytes.try_into().map(|key| Self(SecretKey(key))).map_err(drop)
    }
}

impl Locked {
    /// Reads the locked identity from a data directory.
    pub fn read(data: &Path) -> Result<Self, IdentityError> {
        let folder = files::folder(data);
        let path = folder.join("node.crt");
        let leaf = files::read_certificate(&path)?;
        let node = node_id_of(&[leaf]).ok_or(IdentityError::Damaged { path, what: "is not a node certificate" })?;

        let managers = files::read_contacts(&folder.join(MANAGERS)).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot ask other managers to unlock this node: run `shoal unlock`");
            Default::default()
        });
        Ok(Self { node, managers, encrypted: files::read(&folder.join(FILE))? })
    }

    /// Decrypts and loads the identity. Returns `None` if the key is wrong.
    pub fn open(&self, data: &Path, key: &UnlockKey) -> Option<Result<Identity, IdentityError>> {
        Some(files::load(data, &key.open(&self.node, &self.encrypted)?))
    }
}
