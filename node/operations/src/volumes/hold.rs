//! The manager's side of a hold, which keeps the tasks of another node away from volumes during a move or restore.

use std::time::Duration;

use shoal_cluster::NodeId;
use shoal_engine::tasks::{HoldMessage, Session, SessionInput, SessionOutput, StorageRequest, TaskError};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use super::transfer::{TransferError, finish};
use crate::cluster::ClusterAccess;

/// How often the hold is renewed.
const RENEW_INTERVAL: Duration = Duration::from_secs(5);
/// The timeout for the tasks to exit, which includes their stop grace period.
const STOP_MAX: Duration = Duration::from_hours(1);
/// The timeout for the node to respond to a message.
const RESPONSE_MAX: Duration = Duration::from_secs(10);

/// The reason why a hold did not begin, or ended early.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HoldError {
    #[error(transparent)]
    Refused(#[from] TaskError),
    #[error("the tasks did not stop in time")]
    StillRunning,
    #[error("the node of the volumes does not respond")]
    Timeout,
    #[error("lost the connection to the node of the volumes")]
    Disconnected,
    /// The node ended the hold with this message.
    #[error("{0}")]
    Ended(String),
}

/// A hold on one node. The node also ends the hold if this value is dropped, or if this daemon fails.
pub(crate) struct Hold {
    session: Session,
    renewing: AbortOnDropHandle<()>,
}

impl Hold {
    /// Sends a request that lasts as long as its session, such as [`StorageRequest::Hold`].
    pub(crate) async fn begin(cluster: &ClusterAccess, at: NodeId, request: StorageRequest) -> Result<Self, HoldError> {
        let session = (cluster.task_router)(at).storage(request).await?;
        let input = session.input.clone();
        let renewing = tokio::spawn(async move {
            while input.send(SessionInput::Data(HoldMessage::Renew.bytes())).await.is_ok() {
                tokio::time::sleep(RENEW_INTERVAL).await;
            }
        });
        Ok(Self { session, renewing: AbortOnDropHandle::new(renewing) })
    }

    /// Waits until the tasks have exited, or until the backups are suspended.
    pub(crate) async fn stopped(&mut self) -> Result<(), HoldError> {
        timeout(STOP_MAX, self.acknowledged()).await.map_err(|_| HoldError::StillRunning)?
    }

    /// Confirms that no task has run since [`Self::stopped`], and announces that the volumes get a new location.
    pub(crate) async fn commit(&mut self) -> Result<(), HoldError> {
        let exchange = async {
            // If sending fails, the session's output contains the reason.
            let _ = self.session.input.send(SessionInput::Data(HoldMessage::Commit.bytes())).await;
            self.acknowledged().await
        };
        timeout(RESPONSE_MAX, exchange).await.map_err(|_| HoldError::Timeout)?
    }

    /// Ends a committed hold. Returns once the node has learned the new location.
    pub(crate) async fn complete(self) -> Result<(), TransferError> {
        drop(self.renewing);
        let _ = self.session.input.send(SessionInput::End).await;
        finish(self.session).await
    }

    /// Ends the hold, so that the tasks start again on the same node.
    pub(crate) async fn cancel(self) {
        let exchange = async {
            let _ = self.session.input.send(SessionInput::Data(HoldMessage::Cancel.bytes())).await;
            finish(self.session).await
        };
        // A node that does not get the message ends the hold by itself.
        let _ = timeout(RESPONSE_MAX, exchange).await;
    }

    async fn acknowledged(&mut self) -> Result<(), HoldError> {
        match self.session.output.recv().await {
            Some(SessionOutput::Stdout(_)) => Ok(()),
            Some(SessionOutput::Stderr(why)) => Err(HoldError::Ended(String::from_utf8_lossy(&why).into_owned())),
            Some(SessionOutput::Exit(_)) | None => Err(HoldError::Disconnected),
        }
    }
}
