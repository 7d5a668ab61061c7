//! Transfers the data of this node's volumes: exports, imports, moves to another node, and backups of the whole node.

mod backup;
pub(super) mod capture;
pub(super) mod storage;
pub(super) mod volume;

use tokio::sync::mpsc::Sender;

use super::SessionOutput;

/// Sends the result of a session. The requester may have disconnected.
async fn end_session(result: anyhow::Result<()>, sender: &Sender<SessionOutput>) {
    if let Err(error) = &result {
        let _ = sender.send(SessionOutput::Stderr(format!("{error:#}").into())).await;
    }
    let _ = sender.send(SessionOutput::Exit(result.is_err().into())).await;
}
