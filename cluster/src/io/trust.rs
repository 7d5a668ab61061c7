//! The commands for roles, join tokens, the root CA and autolock, and their errors.

use alloc::vec::Vec;

use crate::id::NodeId;
use crate::limits::{TOKENS_MAX, WRITE_HASHES_MAX};
use crate::signer::vault::Plain;

/// A command that changes roles or credentials.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TrustCommand {
    /// Issue a certificate to a machine that has presented a join token. A manager token also makes it a manager.
    Admit {
        node: NodeId,
        /// The secret of the join token.
        secret: Plain,
    },
    /// Make a member a manager.
    Promote(NodeId),
    /// Make a manager a worker.
    Demote(NodeId),
    /// Replace all join tokens of a role with one new token.
    RotateToken {
        /// `true` for the manager tokens, `false` for the worker tokens.
        manager: bool,
    },
    /// Add a join token with a time or use limit.
    AddToken {
        /// Whether the token admits managers.
        manager: bool,
        /// A random secret, which the caller generates.
        secret: Plain,
        /// How long the token is valid, in milliseconds.
        valid_ms: Option<u64>,
        /// The number of machines that the token admits.
        uses: Option<u32>,
    },
    /// Switch to a new root CA, which then issues new certificates to all nodes.
    RotateRoot {
        /// The certificate of the new root, in DER.
        certificate: Vec<u8>,
        /// The private key of the new root, as PKCS#8 in DER.
        key: Plain,
        /// Whether to immediately invalidate the earlier roots, the join tokens and the credentials of revoked
        /// managers.
        distrust: bool,
    },
    /// Store the private key of a certificate signing request for a new root until an external CA has signed it.
    KeepRequest(Plain),
    /// Set the lifetime of node certificates, in milliseconds.
    Lifetime(u64),
    /// Enable autolock, which encrypts the keys on the managers' disks. If it is already enabled, rotate the unlock
    /// key.
    Lock,
    /// Disable autolock.
    Unlock,
}

/// The reason why a [`TrustCommand`] was rejected. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TrustError {
    #[error("the token is wrong, was rotated or has expired")]
    WrongToken,
    /// No node could change the cluster after the demotion or removal. The message starts with Docker's wording.
    #[error(
        "attempting to demote the last manager of the swarm that is up: start another manager, or promote a node with \
         `shoal node promote`"
    )]
    LastManager,
    /// The keys have not arrived yet, or no manager that has them is up.
    #[error("this manager has not received the cluster's keys yet: try again, or start a manager that has them")]
    NoKeys,
    /// Like [`Self::NoKeys`]. The key is lost if its manager was demoted or removed before it had shared the key.
    #[error(
        "this manager has not received the key of the root CA: try again, or start a manager that has it; \
         if no such manager is left, run `shoal ca rotate`"
    )]
    NoRootKey,
    /// The revocation would not fit in one write.
    #[error("cannot revoke a node that has promoted more than {WRITE_HASHES_MAX} managers: move to a new cluster")]
    TooManyRoleChanges,
    #[error(
        "the cluster already has the maximum of {TOKENS_MAX} limited join tokens: run `shoal join-token --rotate` to \
         invalidate them"
    )]
    TooManyTokens,
}
