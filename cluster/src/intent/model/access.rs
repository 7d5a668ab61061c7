//! The named SSH keys and dashboard users, and their roles. See `docs/internals/access.md`.

use alloc::collections::BTreeSet;
use alloc::string::{String, ToString};

use serde::{Deserialize, Serialize};

use super::object::ObjectName;
use super::table::Row;
use crate::id::ObjectId;
use crate::intent::key::Kind;
use crate::wire::extension::Extensible;

/// The access of one person or program to all managers.
///
/// A grant is written once, under a random id. No concurrent write can therefore undo its removal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    pub id: ObjectId,
    /// Unique, unless both sides of a partition have used it.
    pub name: ObjectName,
    pub role: AccessRole,
    /// Empty unless the role is [`AccessRole::Deploy`].
    pub scope: Scope,
    /// The type and the base64 data of a public key. A grant without a key is only for the dashboard.
    pub ssh_key: Option<String>,
    /// The time of creation, in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// The expiry time, in milliseconds since the Unix epoch.
    pub until_ms: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AccessRole {
    Read,
    Deploy,
    Admin,
}

/// The part of the cluster that a grant with the deploy role may change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Scope {
    pub stacks: BTreeSet<ObjectName>,
    /// Image repositories in addition to the stacks' own names. A final `/*` includes all repositories below.
    pub images: BTreeSet<String>,
    /// The host names for HTTPS routes. A leading `*.` includes all subdomains.
    pub domains: BTreeSet<String>,
    /// The ports that services may publish.
    pub ports: BTreeSet<u16>,
    pub may_build: bool,
}

impl Grant {
    pub fn has_expired(&self, now_ms: u64) -> bool {
        self.until_ms.is_some_and(|until_ms| until_ms <= now_ms)
    }
}

impl AccessRole {
    pub const ALL: [Self; 3] = [Self::Read, Self::Deploy, Self::Admin];

    pub fn word(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Deploy => "deploy",
            Self::Admin => "admin",
        }
    }
}

impl Scope {
    pub fn has_stack(&self, name: &str) -> bool {
        self.stacks.iter().any(|stack| stack.as_str() == name)
    }
}

impl Extensible for Grant {}

impl Row for Grant {
    const KIND: Kind = Kind::Grant;

    fn name(&self) -> String {
        self.id.to_string()
    }
}
