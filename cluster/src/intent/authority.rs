//! Authority: who may write what of intent, and the statement that is signed for it.
//!
//! Managers write anything. A worker writes of itself only: it claims a block and volumes, records what it did of a
//! job, and says that it has left; it overwrites nothing but its own writes. So whoever relays an entry, nobody can
//! change or invent it. See `docs/protocol.md#authority`.

use alloc::vec::Vec;

use serde::Serialize;

use super::Entry;
use super::key::{Key, Kind};
use crate::clock::Stamp;
use crate::crdt::{Context, Dot};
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
    /// Returns the entry as the node of this signer signs it.
    pub fn signed(mut self, signer: &dyn Signer) -> Self {
        let signature = signer.sign(&self.statement());
        self.version.proof =
            if signer.is_manager() { AuthorProof::Managers(signature) } else { AuthorProof::Author(signature) };
        self
    }

    /// Returns `true` if somebody who may write this entry did so.
    pub(super) fn is_vouched_for(&self, signer: &dyn Signer) -> bool {
        let author = self.version.dot.actor.node;
        match &self.version.proof {
            AuthorProof::Managers(signature) => signer.verify(&KeyHolder::Managers, &self.statement(), signature),
            AuthorProof::Author(signature) => {
                self.is_of_its_author() && signer.verify(&KeyHolder::Node(author), &self.statement(), signature)
            }
        }
    }

    /// Returns `true` if the write is one that a worker may make: it speaks of its author, and overwrites nobody
    /// else's.
    fn is_of_its_author(&self) -> bool {
        let author = self.version.dot.actor.node;
        let speaks_for_itself = match self.key.kind() {
            // What these claim for anybody but their author does not count.
            Some(Kind::Block | Kind::Volume | Kind::Completions) => true,
            Some(Kind::Node) => self.key == Key::node(&author),
            Some(
                Kind::Service
                | Kind::Verdict
                | Kind::Network
                | Kind::Secret
                | Kind::Config
                | Kind::Part
                | Kind::Format
                | Kind::Settings
                | Kind::Share,
            )
            | None => false,
        };
        speaks_for_itself && self.version.context.iter().all(|(actor, _)| actor.node == author)
    }

    fn statement(&self) -> Vec<u8> {
        let version = &self.version;
        wire::encode(&Statement {
            purpose: "intent",
            key: &self.key,
            dot: &version.dot,
            context: &version.context,
            stamp: &version.stamp,
            value: &version.value,
        })
    }
}
