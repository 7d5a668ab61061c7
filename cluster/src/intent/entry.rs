//! The unit in which intent is sent and stored.

use serde::{Deserialize, Serialize};

use super::key::{Key, Kind};
use super::model::service::Service;
use super::model::stored::StoredService;
use crate::crdt::Version;
use crate::wire::extension;

/// One version of one register. A node can store and forward an entry without understanding its value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub key: Key,
    pub version: Version,
}

impl Entry {
    /// Returns the approximate size in bytes, which is never less than the encoded size.
    pub fn weight(&self) -> usize {
        self.version.weight() + self.key.name.len()
    }

    /// Decodes the value as a service. Returns `None` for other kinds, tombstones and undecodable values.
    pub fn service(&self) -> Option<Service> {
        let value = self.version.value.as_ref().filter(|_| self.key.kind == Kind::Service.number())?;
        extension::decode(value).ok().map(|(StoredService { service }, _)| service)
    }
}
