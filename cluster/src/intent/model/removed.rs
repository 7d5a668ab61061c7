//! The networks, secrets and configs that were removed while a manager could not be asked whether it uses them.
//!
//! See `docs/internals/replication.md#networks-secrets-and-configs`.

use alloc::string::{String, ToString};

use serde::{Deserialize, Serialize};

use super::object::{Data, DataKind, Network};
use super::table::{Row, Table};
use crate::intent::Intent;
use crate::intent::key::Kind;
use crate::wire::extension::{Extensible, nested};

/// A copy of a removed object, from which the object returns if a service turns out to use it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RemovedObject {
    Network(#[serde(with = "nested")] Network),
    Data(DataKind, #[serde(with = "nested")] Data),
}

impl Extensible for RemovedObject {}

impl Row for RemovedObject {
    const KIND: Kind = Kind::RemovedObject;

    fn name(&self) -> String {
        match self {
            Self::Network(network) => network.id.to_string(),
            Self::Data(_, data) => data.id.to_string(),
        }
    }
}

impl Intent {
    pub fn removed_objects(&self) -> &Table<RemovedObject> {
        &self.served.objects.removed
    }
}
