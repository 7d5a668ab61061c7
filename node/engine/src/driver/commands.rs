//! Sends operator commands to the driver and returns their results.

use shoal_api::status::Stored;
use shoal_cluster::reports::standing::Standing;
use shoal_cluster::{Command, CommandError, Preview, Receipt};
use tokio::sync::{mpsc, oneshot};

/// A command for the core, with the channel for its result.
#[derive(Debug)]
pub struct CommandRequest {
    pub command: Command,
    /// Receives the result once the command is durable.
    pub answer: oneshot::Sender<Result<Applied, ApplyError>>,
}

/// Receives a copy of the core's state.
pub type CopyRequest = oneshot::Sender<Preview>;

/// A command that was applied and is durable on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    pub receipt: Receipt,
    /// The number of other nodes that are known to have stored the command's writes.
    pub copies: usize,
    /// The number of other members that are up.
    pub others_up: usize,
    /// The number of other members, up or down, excluding members that have left.
    pub others: usize,
    pub standing: Standing,
    /// Whether this node's log still has destroyed versions of secrets or configs, because it cannot be rewritten.
    pub keeps_destroyed: bool,
}

/// The reason why a command failed.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    /// The core rejected the command. Nothing was changed.
    #[error(transparent)]
    Refused(#[from] CommandError),
    /// The caller's role does not allow the request. Nothing was changed.
    #[error("access denied: {0}")]
    Denied(String),
    /// The node is shutting down. Nothing was changed.
    #[error("this node is stopping: send the command to another node, or start this node again")]
    Stopping,
    /// The write to disk failed, so the change may or may not be present after a restart.
    #[error(
        "the change could not be stored ({0}): check the node's log, free some disk space, and start the node again"
    )]
    Store(String),
}

/// Applies a command and returns once it is durable on this node. If other nodes are up, this also waits briefly for
/// one of them to confirm the write.
///
/// # Errors
/// Each variant of [`ApplyError`] documents whether anything was changed.
pub async fn apply(driver: &mpsc::Sender<CommandRequest>, command: Command) -> Result<Applied, ApplyError> {
    let (answer, answered) = oneshot::channel();
    driver.send(CommandRequest { command, answer }).await.map_err(|_| ApplyError::Stopping)?;
    answered.await.map_err(|_| ApplyError::Stopping)?
}

impl From<Applied> for Stored {
    fn from(applied: Applied) -> Self {
        let warning = match applied {
            Applied { copies: 1.., .. } | Applied { others: 0, .. } => None,
            Applied { others_up: 0, .. } => Some("no other node is up"),
            Applied { .. } => Some("no other node has confirmed it yet"),
        };
        let warning = warning.map(|why| format!("stored on this node's disk only: {why}"));
        let stored = Self { warnings: warning.map(|warning| vec![warning]), stored_on: applied.copies + 1 };
        stored.and(out_of_date(applied.standing))
    }
}

/// Returns the warning for commands on a node with this standing.
pub fn out_of_date(standing: Standing) -> Option<String> {
    isolation(standing).map(|state| format!("this node {state}, so its state may be out of date"))
}

/// Describes a node that lacks a majority, as a phrase that follows its name.
pub fn isolation(standing: Standing) -> Option<&'static str> {
    match standing {
        Standing::Majority | Standing::TakenOver => None,
        Standing::Minority => Some("cannot reach a majority of the cluster"),
        Standing::NoManager => Some("can reach neither a manager nor a majority of the cluster"),
        Standing::Unsynced => Some("has not caught up with a majority of the cluster yet"),
        Standing::LinkDown => Some("has lost its network link"),
    }
}
