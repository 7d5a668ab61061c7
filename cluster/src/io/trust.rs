//! Commands on who is trusted, and why one is refused.

use alloc::vec::Vec;

use crate::id::NodeId;
use crate::limits::{MARKS_MAX, TOKENS_MAX};
use crate::signer::vault::Plain;

/// A command on who is trusted. All of them take format 5.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TrustCommand {
    /// Give a machine that has shown the secret of a token its certificate and, by a manager's token, a seat.
    Admit {
        /// Its key.
        node: NodeId,
        /// The secret.
        secret: Plain,
    },
    /// Make a member a manager.
    Promote(NodeId),
    /// Make a manager a worker.
    Demote(NodeId),
    /// Replace all tokens of a role by a new one.
    RotateToken {
        /// Whether those for managers.
        manager: bool,
    },
    /// Add a token with bounds.
    AddToken {
        /// Whether it admits managers.
        manager: bool,
        /// Its secret, which the caller draws.
        secret: Plain,
        /// For how long, in milliseconds.
        valid_ms: Option<u64>,
        /// How many machines it admits.
        uses: Option<u32>,
    },
    /// Have the certificates of all nodes issued by another root.
    RotateRoot {
        /// Its certificate, in DER.
        certificate: Vec<u8>,
        /// Its key, PKCS#8 in DER.
        key: Plain,
        /// Whether all that earlier roots, tokens and revoked managers could open ends at once.
        distrust: bool,
    },
    /// Keep the key of a request for a root, until a CA outside has signed it.
    KeepRequest(Plain),
    /// Say how long the certificates of nodes are valid, in milliseconds.
    Lifetime(u64),
    /// Lock the keys of managers on their disks, by a new key if they are locked already.
    Lock,
    /// Lock them no longer.
    Unlock,
}

/// A command on who is trusted was refused. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TrustError {
    /// No token has this secret, or it has run out.
    #[error("the token is wrong, was rotated or has run out")]
    WrongToken,
    /// Nobody could change anything afterwards. Docker's words come first.
    #[error(
        "attempting to demote the last manager of the swarm that is up: start another manager, or make one with `shoal \
         node promote`"
    )]
    LastManager,
    /// The keys are on their way, or no manager that has them is up.
    #[error("this manager has not been handed the shoal's keys yet: try again, or start a manager that has them")]
    NoKeys,
    /// The revocation would not fit into a write.
    #[error("that node has made more than {MARKS_MAX} managers, which no revocation can list: move to a new shoal")]
    TooManyActs,
    /// There is no room for another token.
    #[error("{TOKENS_MAX} tokens with bounds are valid, as many as may be: `shoal join-token --rotate` ends them")]
    TooManyTokens,
}
