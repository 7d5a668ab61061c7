//! A locked identity: the files that hold a manager's secrets, as one that is encrypted under the unlock key.
//!
//! Beside it, `managers` says whom the node can ask for help. See `docs/security.md#locking-managers`.

use std::fmt;
use std::path::Path;
use std::str::FromStr;

use base64::Engine;
use base64::prelude::BASE64_STANDARD_NO_PAD;
use shoal_cluster::signer::vault::{Plain, SecretKey};
use shoal_cluster::{NodeId, wire};

use super::files::{self, SecretFiles};
use super::{Contacts, Identity, IdentityError, cipher, node_id_of};

/// The name of the file.
pub(super) const FILE: &str = "locked";
/// The name of the file with the managers and their addresses.
pub(super) const MANAGERS: &str = "managers";
/// What an unlock key begins with, as in Docker.
const PREFIX: &str = "SWMKEY-1-";

/// The key that unlocks all managers of a shoal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnlockKey(SecretKey);

/// What can be read of a locked identity.
#[derive(Debug)]
pub struct Locked {
    /// Whose it is.
    pub node: NodeId,
    /// The managers, this one among them.
    pub managers: Contacts,
    pub(super) encrypted: Vec<u8>,
}

impl UnlockKey {
    /// Returns the keys in what managers share, the present one first.
    pub fn all(keys: &Plain) -> Vec<Self> {
        keys.0.as_chunks().0.iter().map(|key| Self(SecretKey(*key))).collect()
    }

    /// Returns the files of a node, encrypted.
    pub(super) fn lock(&self, node: &NodeId, files: &SecretFiles) -> Vec<u8> {
        cipher::encrypt(&self.0, &node.0, &wire::encode(files))
    }

    /// Returns the files of a node, if this key has locked them.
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
    /// Reads it from a data directory.
    pub fn read(data: &Path) -> Result<Self, IdentityError> {
        let (folder, what) = (files::folder(data), "is not the certificate of a node");
        let path = folder.join("node.crt");
        let node = node_id_of(&[files::read_certificate(&path)?]).ok_or(IdentityError::Damaged { path, what })?;
        let managers = files::read_contacts(&folder.join(MANAGERS)).unwrap_or_default();
        Ok(Self { node, managers, encrypted: files::read(&folder.join(FILE))? })
    }

    /// Returns the identity, if this is the key.
    pub fn open(&self, data: &Path, key: &UnlockKey) -> Option<Result<Identity, IdentityError>> {
        Some(files::load(data, &key.open(&self.node, &self.encrypted)?))
    }
}
