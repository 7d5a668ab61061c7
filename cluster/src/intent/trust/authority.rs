//! Signs entries and decides which kinds of entries a node may write.
//!
//! Managers may write anything. A worker may write only about itself: it claims a block and volumes, records job
//! completions and backups, reports the root CA of its certificate, and announces that it has left. A worker can
//! overwrite only its own writes. Every entry is signed, so a node that forwards entries can neither change nor forge
//! them. See `docs/internals/trust.md#authority`.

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
use crate::intent::model::backups::BackupResult;
use crate::signer::{AuthorProof, KeyHolder, Signer};
use crate::wire;

/// The signed content of a write, which is everything except the signature.
#[derive(Serialize)]
struct Statement<'a> {
    /// Prevents a signature from being reused for another purpose.
    purpose: &'static str,
    key: &'a Key,
    dot: &'a Dot,
    context: &'a Context,
    stamp: &'a Stamp,
    #[serde(with = "serde_bytes")]
    value: &'a Option<Vec<u8>>,
}

impl Entry {
    /// Signs the entry without a manager term: a manager uses the shared key, and a worker its own key.
    pub fn signed(self, signer: &dyn Signer) -> Self {
        self.signed_as(signer.is_manager().then_some(Signatory::Shared), signer)
    }

    /// Signs the entry as a manager, or as a worker if `signatory` is `None`. A role change also gets its hash as key.
    pub fn signed_as(mut self, signatory: Option<Signatory>, signer: &dyn Signer) -> Self {
        if self.key.kind() == Some(Kind::RoleLog) {
            self.key = Key::of(Kind::RoleLog, role_change_hash(signatory, &self.version));
        }

        let own = KeyHolder::Node(self.version.dot.actor.node);
        let statement = statement(&self.key, &self.version);
        self.version.proof = match signatory {
            Some(Signatory::Shared) => AuthorProof::Managers(signer.sign(&KeyHolder::Managers, &statement)),
            Some(Signatory::ManagerTerm { term, .. }) => {
                AuthorProof::Manager(term, signer.sign(&own, &in_term(statement, term)))
            }
            None => AuthorProof::Author(signer.sign(&own, &statement)),
        };
        self
    }

    /// Returns `true` if the signature is valid and, for a worker's write, if workers may make such a write. The role
    /// log decides separately whether a manager's write is accepted.
    pub(crate) fn has_valid_proof(&self, signer: &dyn Signer) -> bool {
        let own = KeyHolder::Node(self.version.dot.actor.node);
        let statement = statement(&self.key, &self.version);

        match &self.version.proof {
            AuthorProof::Managers(signature) => signer.verify(&KeyHolder::Managers, &statement, signature),
            AuthorProof::Manager(term, signature) => signer.verify(&own, &in_term(statement, *term), signature),
            AuthorProof::Author(signature) => {
                self.is_allowed_for_worker() && signer.verify(&own, &statement, signature)
            }
        }
    }

    /// Returns `false` for a role change that could replace another role change, and `true` for all other entries.
    ///
    /// A role change must have a value and an empty context, and its key must be its own hash.
    pub(crate) fn cannot_replace_role_change(&self) -> bool {
        let Self { key, version } = self;
        if key.kind() != Some(Kind::RoleLog) {
            return true;
        }

        version.context.is_empty() && version.value.is_some() && key.name == write_hash(key, version).to_string()
    }

    /// Returns `true` if a worker may make this write: it concerns its author and overwrites no other node's writes.
    pub(crate) fn is_allowed_for_worker(&self) -> bool {
        let author = self.version.dot.actor.node;
        let concerns_author = match self.key.kind() {
            // Readers of these kinds ignore claims on behalf of other nodes.
            Some(Kind::Block | Kind::Volume | Kind::VolumeData | Kind::Completions) => true,
            Some(kind @ (Kind::Node | Kind::Shown)) => self.key == Key::of(kind, author),
            Some(Kind::BackupResult) => BackupResult::is_key_of(&self.key, &author),
            Some(
                Kind::Service
                | Kind::Verdict
                | Kind::Runs
                | Kind::Network
                | Kind::Secret
                | Kind::Config
                | Kind::Part
                | Kind::Format
                | Kind::Settings
                | Kind::Share
                | Kind::ImageTag
                | Kind::ContentVersion
                | Kind::Undo
                | Kind::Release
                | Kind::RemovedObject
                | Kind::BackupTarget
                | Kind::BackupSchedule
                | Kind::Receiver
                | Kind::Delivery
                | Kind::SentAlert
                | Kind::Login
                | Kind::Grant
                | Kind::AcmeSettings
                | Kind::AcmeAccount
                | Kind::AcmeOrder
                | Kind::HttpsCertificate
                | Kind::CertificateZone
                | Kind::TxtRecord
                | Kind::InternalRoot
                | Kind::SuggestedRenewal
                | Kind::RoleLog
                | Kind::Trust
                | Kind::Certificate
                | Kind::Handed
                | Kind::Content,
            )
            | None => false,
        };

        concerns_author && self.version.context.iter().all(|(actor, _)| actor.node == author)
    }
}

/// Returns the manager identity that signed a write, or `None` if it was signed as a worker.
pub(crate) fn signatory(version: &Version) -> Option<Signatory> {
    match version.proof {
        AuthorProof::Managers(_) => Some(Signatory::Shared),
        AuthorProof::Manager(term, _) => Some(Signatory::ManagerTerm { node: version.dot.actor.node, term }),
        AuthorProof::Author(_) => None,
    }
}

/// Returns the hash that uniquely identifies a write.
pub(crate) fn write_hash(key: &Key, version: &Version) -> WriteHash {
    match key.kind() {
        Some(Kind::RoleLog) => role_change_hash(signatory(version), version),
        _ => ObjectId(hash::id128("write", &[&statement(key, version)])),
    }
}

/// Hashes a role change. The key is left out, because the key is this hash.
fn role_change_hash(by: Option<Signatory>, version: &Version) -> WriteHash {
    let head = wire::encode(&(by, version.dot, version.stamp));
    let value = version.value.as_deref().unwrap_or_default();
    ObjectId(hash::id128("act", &[&head, value]))
}

fn statement(key: &Key, version: &Version) -> Vec<u8> {
    let Version { dot, context, stamp, value, .. } = version;
    wire::encode(&Statement { purpose: "intent", key, dot, context, stamp, value })
}

/// Appends the term number, so that a signature is valid for only one of a manager's terms.
fn in_term(mut statement: Vec<u8>, term: u32) -> Vec<u8> {
    statement.extend(term.to_be_bytes());
    statement
}
