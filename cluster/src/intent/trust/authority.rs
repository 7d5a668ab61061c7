//! Authority: who may write what of intent, and the statement that is signed for it.
//!
//! Managers write anything. A worker writes of itself only: it claims a block and volumes, records what it did of a
//! job, and says that it has left; it overwrites nothing but its own writes. So whoever relays an entry, nobody can
//! change or invent it. See `docs/protocol.md#authority`.

use alloc::string::ToString;
use alloc::vec::Vec;

use serde::Serialize;

use super::role_log::{Signatory, WriteHash};
use crate::clock::Stamp;
use crate::crdt::{Context, Dot, Version};
use crate::hash;
use crate::id::ObjectId;
use crate::intent::Entry;
use crate::intent::key::{Key, Kind};
use crate::signer::{AuthorProof, KeyHolder, Signer};
use crate::wire;

/// What is signed of a write: all but the signature.
#[derive(Serialize)]
struct Statement<'a> {
    /// Keeps signatures for one purpose from serving another.
    purpose: &'static str,
    key: &'a Key,
    dot: &'a Dot,
    context: &'a Context,
    stamp: &'a Stamp,
    #[serde(with = "crate::bytes::optional")]
    value: &'a Option<Vec<u8>>,
}

impl Entry {
    /// Returns the entry as the node of this signer signs it before format 5.
    pub fn signed(self, signer: &dyn Signer) -> Self {
        self.signed_as(signer.is_manager().then_some(Signatory::Shared), signer)
    }

    /// Returns the entry signed as a manager, or else as a worker. An act of the charter gets its name.
    pub fn signed_as(mut self, signatory: Option<Signatory>, signer: &dyn Signer) -> Self {
        if self.key.kind() == Some(Kind::RoleLog) {
            self.key = Key::of(Kind::RoleLog, act_mark(signatory, &self.version));
        }
        let (own, statement) = (KeyHolder::Node(self.version.dot.actor.node), statement(&self.key, &self.version));
        self.version.proof = match signatory {
            Some(Signatory::Shared) => AuthorProof::Managers(signer.sign(&KeyHolder::Managers, &statement)),
            Some(Signatory::ManagerTerm { term, .. }) => {
                AuthorProof::Manager(term, signer.sign(&own, &in_term(statement, term)))
            }
            None => AuthorProof::Author(signer.sign(&own, &statement)),
        };
        self
    }

    /// Returns `true` if it is signed as it says, and a worker's write is one that workers may make. Whether a
    /// manager's counts is for the charter to say.
    pub(crate) fn is_vouched_for(&self, signer: &dyn Signer) -> bool {
        let (own, statement) = (KeyHolder::Node(self.version.dot.actor.node), statement(&self.key, &self.version));
        match &self.version.proof {
            AuthorProof::Managers(signature) => signer.verify(&KeyHolder::Managers, &statement, signature),
            AuthorProof::Manager(term, signature) => signer.verify(&own, &in_term(statement, *term), signature),
            AuthorProof::Author(signature) => self.is_of_its_author() && signer.verify(&own, &statement, signature),
        }
    }

    /// Returns `true` unless this is an act of the charter that could replace another.
    pub(crate) fn stands_alone(&self) -> bool {
        let Self { key, version } = self;
        let is_named = || key.name == mark(key, version).to_string();
        key.kind() != Some(Kind::RoleLog) || version.context.is_empty() && version.value.is_some() && is_named()
    }

    /// Returns `true` if the write is one that a worker may make: it speaks of its author, and overwrites nobody
    /// else's.
    pub(crate) fn is_of_its_author(&self) -> bool {
        let author = self.version.dot.actor.node;
        let speaks_for_itself = match self.key.kind() {
            // What these claim for anybody but their author does not count.
            Some(Kind::Block | Kind::Volume | Kind::Completions) => true,
            Some(kind @ (Kind::Node | Kind::Shown)) => self.key == Key::of(kind, author),
            Some(
                Kind::Service
                | Kind::Verdict
                | Kind::Network
                | Kind::Secret
                | Kind::Config
                | Kind::Part
                | Kind::Format
                | Kind::Settings
                | Kind::Share
                | Kind::RoleLog
                | Kind::Trust
                | Kind::Certificate
                | Kind::Handed
                | Kind::Content,
            )
            | None => false,
        };
        speaks_for_itself && self.version.context.iter().all(|(actor, _)| actor.node == author)
    }
}

/// Returns as whom the author of a write signed it; none if as a worker.
pub(crate) fn signatory(version: &Version) -> Option<Signatory> {
    match version.proof {
        AuthorProof::Managers(_) => Some(Signatory::Shared),
        AuthorProof::Manager(term, _) => Some(Signatory::ManagerTerm { node: version.dot.actor.node, term }),
        AuthorProof::Author(_) => None,
    }
}

/// Returns a hash that names a write, and no other.
pub(crate) fn mark(key: &Key, version: &Version) -> WriteHash {
    match key.kind() {
        Some(Kind::RoleLog) => act_mark(signatory(version), version),
        _ => ObjectId(hash::id128("write", &[&statement(key, version)])),
    }
}

fn act_mark(by: Option<Signatory>, version: &Version) -> WriteHash {
    let (head, value) = (wire::encode(&(by, version.dot, version.stamp)), version.value.as_deref());
    ObjectId(hash::id128("act", &[&head, value.unwrap_or_default()]))
}

fn statement(key: &Key, version: &Version) -> Vec<u8> {
    let Version { dot, context, stamp, value, .. } = version;
    wire::encode(&Statement { purpose: "intent", key, dot, context, stamp, value })
}

fn in_term(mut statement: Vec<u8>, term: u32) -> Vec<u8> {
    statement.extend(term.to_be_bytes());
    statement
}
