//! Commands of operators on their way to the driver, and what becomes of them.

use shoal_cluster::{Command, CommandError, Receipt};
use tokio::sync::{mpsc, oneshot};

/// A command for the core, and where the answer goes once it is durable.
#[derive(Debug)]
pub struct CommandRequest {
    /// What the operator wants.
    pub command: Command,
    /// Where to say what became of it.
    pub answer: oneshot::Sender<Result<Applied, ApplyError>>,
}

/// A command that was carried out and is durable here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    /// What came of it.
    pub receipt: Receipt,
    /// On how many other nodes' disks it is, as far as is known here.
    pub copies: usize,
    /// How many other members are up.
    pub others_up: usize,
    /// How many other members there are, up or not; those that left do not count.
    pub others: usize,
}

/// Why a command was not carried out.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    /// The core refused it. Nothing was changed.
    #[error(transparent)]
    Refused(#[from] CommandError),
    /// The node is about to stop. Nothing was changed.
    #[error("this node is stopping: ask another node, or start this one again")]
    Stopping,
    /// It could not be made durable, so it may or may not be there after a restart.
    #[error("the change could not be stored ({0}): see the node's log, free its disk, and start it again")]
    Store(String),
}

/// Has the core carry out a command, and returns once that is durable here, and on another node if one is up and
/// confirms it soon.
///
/// # Errors
/// [`ApplyError`] says whether anything was changed.
pub async fn apply(driver: &mpsc::Sender<CommandRequest>, command: Command) -> Result<Applied, ApplyError> {
    let (answer, answered) = oneshot::channel();
    driver.send(CommandRequest { command, answer }).await.map_err(|_| ApplyError::Stopping)?;
    answered.await.map_err(|_| ApplyError::Stopping)?
}
