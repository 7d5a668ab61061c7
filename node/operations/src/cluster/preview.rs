//! A copy of the cluster's state on which commands have no effect. See `docs/internals/operations.md#previews`.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use shoal_cluster::intent::model::object::ObjectName;
use shoal_cluster::membership::member::MemberState;
use shoal_cluster::{Command, Preview, Views};
use shoal_engine::driver::commands::{Applied, ApplyError};
use tokio::sync::{mpsc, oneshot, watch};

use crate::cluster::ClusterAccess;

/// The state behind a [`ClusterAccess`] that [`ClusterAccess::open_preview`] has returned.
pub struct StateCopy {
    core: Mutex<Preview>,
    views: watch::Sender<Arc<Views>>,
    /// The views of the node itself, which keep following the reports.
    pub live_views: watch::Receiver<Arc<Views>>,
    tested_secrets: Mutex<BTreeSet<ObjectName>>,
}

impl ClusterAccess {
    /// Returns access to a new copy of the state. Its views show the commands that were applied to it.
    pub async fn open_preview(&self) -> Result<Self, ApplyError> {
        let (answer, answered) = oneshot::channel();
        self.copy_requests.send(answer).await.map_err(|_| ApplyError::Stopping)?;
        let core = answered.await.map_err(|_| ApplyError::Stopping)?;

        let (sender, views) = watch::channel(self.views());
        let copy = Arc::new(StateCopy {
            core: Mutex::new(core),
            views: sender,
            live_views: self.views.clone(),
            tested_secrets: Mutex::default(),
        });
        // The node's views may be older than the copy.
        copy.change(|_| ()).await?;

        // The channel is closed, so that code which sends commands by itself cannot reach the node's core.
        Ok(Self { views, commands: mpsc::channel(1).0, preview: Some(copy), ..self.clone() })
    }

    /// Returns `true` if commands go to a copy. A handler must then leave out all its other effects.
    pub fn is_preview(&self) -> bool {
        self.preview.is_some()
    }

    /// Notes that the response of a preview depends on the contents of a secret, which the audit log must record.
    pub fn note_secret_test(&self, secret: &ObjectName) {
        if let Some(copy) = &self.preview {
            copy.tested_secrets.lock().insert(secret.clone());
        }
    }
}

impl StateCopy {
    /// Runs a command, and assumes that another node would confirm it if one is up.
    pub(crate) async fn apply(self: &Arc<Self>, command: Command) -> Result<Applied, ApplyError> {
        let receipt = self.change(|core| core.apply(command)).await??;

        let views = self.views.borrow();
        let others_up = views.members.iter().filter(|member| member.state.is_up()).count().saturating_sub(1);
        let others = views.members.iter().filter(|member| member.state != MemberState::Left).count().saturating_sub(1);
        let copies = others_up.min(1);
        Ok(Applied { receipt, copies, others_up, others, standing: views.standing, keeps_destroyed: false })
    }

    /// Changes the copy on another thread, and publishes its views.
    pub async fn change<T: Send + 'static>(
        self: &Arc<Self>,
        change: impl FnOnce(&mut Preview) -> T + Send + 'static,
    ) -> Result<T, ApplyError> {
        let copy = Arc::clone(self);
        let changed = tokio::task::spawn_blocking(move || {
            let mut core = copy.core.lock();
            let result = change(&mut core);
            copy.views.send_replace(core.views());
            result
        });
        changed.await.map_err(|_| ApplyError::Stopping)
    }

    /// Returns the secrets of [`ClusterAccess::note_secret_test`] since the last call.
    pub fn take_tested_secrets(&self) -> BTreeSet<ObjectName> {
        std::mem::take(&mut self.tested_secrets.lock())
    }
}
