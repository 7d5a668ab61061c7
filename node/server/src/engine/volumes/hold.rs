//! The manager's side of a hold, which keeps the tasks of another node away from volumes while they move.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, bail};
use shoal_cluster::NodeId;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_engine::tasks::{HoldMessage, Session, SessionInput, SessionOutput, StorageRequest};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use super::archive::finish;
use crate::NodeHandle;

/// How often the hold is renewed.
const RENEW_INTERVAL: Duration = Duration::from_secs(5);
/// The timeout for the tasks to exit, which includes their stop grace period.
const STOP_MAX: Duration = Duration::from_secs(60 * 60);
/// The timeout for the node to respond to a message.
const RESPONSE_MAX: Duration = Duration::from_secs(10);

/// A hold on one node. The node also ends the hold if this value is dropped, or if this daemon fails.
pub(super) struct Hold {
    session: Session,
    renewing: AbortOnDropHandle<()>,
}

impl Hold {
    /// Asks a node to stop its tasks that mount these volumes.
    pub(super) async fn begin(node: &NodeHandle, at: NodeId, names: BTreeSet<VolumeName>) -> anyhow::Result<Self> {
        let session = (node.task_router)(at).storage(StorageRequest::Hold(names)).await?;
        let input = session.input.clone();
        let renewing = tokio::spawn(async move {
            while input.send(SessionInput::Data(HoldMessage::Renew.bytes())).await.is_ok() {
                tokio::time::sleep(RENEW_INTERVAL).await;
            }
        });
        Ok(Self { session, renewing: AbortOnDropHandle::new(renewing) })
    }

    /// Waits until the tasks have exited.
    pub(super) async fn stopped(&mut self) -> anyhow::Result<()> {
        timeout(STOP_MAX, self.acknowledged()).await.context("the tasks did not stop in time")?
    }

    /// Confirms that no task has run since [`Self::stopped`], and announces that the volumes get a new location.
    pub(super) async fn commit(&mut self) -> anyhow::Result<()> {
        let exchange = async {
            // If sending fails, the session's output contains the reason.
            let _ = self.session.input.send(SessionInput::Data(HoldMessage::Commit.bytes())).await;
            self.acknowledged().await
        };
        timeout(RESPONSE_MAX, exchange).await.context("the node of the volumes does not respond")?
    }

    /// Ends a committed hold. Returns once the node has learned the new location.
    pub(super) async fn complete(self) -> anyhow::Result<()> {
        drop(self.renewing);
        let _ = self.session.input.send(SessionInput::End).await;
        Ok(finish(self.session).await?)
    }

    /// Ends the hold, so that the tasks start again on the same node.
    pub(super) async fn cancel(self) {
        let exchange = async {
            let _ = self.session.input.send(SessionInput::Data(HoldMessage::Cancel.bytes())).await;
            finish(self.session).await
        };
        // A node that does not get the message ends the hold by itself.
        let _ = timeout(RESPONSE_MAX, exchange).await;
    }

    async fn acknowledged(&mut self) -> anyhow::Result<()> {
        match self.session.output.recv().await {
            Some(SessionOutput::Stdout(_)) => Ok(()),
            Some(SessionOutput::Stderr(why)) => bail!("{}", String::from_utf8_lossy(&why)),
            Some(SessionOutput::Exit(_)) | None => bail!("lost the connection to the node of the volumes"),
        }
    }
}
