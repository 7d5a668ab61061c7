//! Tells the core which volumes this node's tasks must not use at the moment.
//!
//! Holds are kept in memory only, so no failure can leave a service stopped permanently.

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::{Command, NodeId, Views};
use tokio::sync::{Mutex, mpsc, watch};

use crate::driver::commands::{self, CommandRequest};

/// The held volumes of this node. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Holds {
    pub own: NodeId,
    pub views: watch::Receiver<Arc<Views>>,
    commands: mpsc::Sender<CommandRequest>,
    held: Arc<Mutex<Held>>,
}

#[derive(Debug, Default)]
struct Held {
    moving: BTreeSet<VolumeName>,
    unusable: BTreeSet<VolumeName>,
}

impl Holds {
    pub fn new(own: NodeId, views: watch::Receiver<Arc<Views>>, commands: mpsc::Sender<CommandRequest>) -> Self {
        Self { own, views, commands, held: Arc::default() }
    }

    /// Holds volumes for a move. When this returns, the core starts no more tasks that mount them.
    ///
    /// # Errors
    /// Fails if another move holds one of the volumes, or if the node is stopping. Nothing is held then.
    pub async fn begin_move(&self, names: &BTreeSet<VolumeName>) -> anyhow::Result<()> {
        let mut held = self.held.lock().await;
        if let Some(name) = held.moving.intersection(names).next() {
            anyhow::bail!("volume {name} is already being moved: wait until that move has ended");
        }

        held.moving.extend(names.iter().cloned());
        let published = self.publish(&held).await;
        if published.is_err() {
            held.moving.retain(|name| !names.contains(name));
        }
        published
    }

    /// Releases the volumes of a move.
    pub async fn end_move(&self, names: &BTreeSet<VolumeName>) {
        let mut held = self.held.lock().await;
        held.moving.retain(|name| !names.contains(name));
        // This fails only if the node is stopping or was removed.
        let _ = self.publish(&held).await;
    }

    /// Replaces the set of volumes whose copy on this node is outdated or missing.
    pub(super) async fn set_unusable(&self, names: BTreeSet<VolumeName>) {
        let mut held = self.held.lock().await;
        if held.unusable != names {
            held.unusable = names;
            // This fails only if the node is stopping or was removed.
            let _ = self.publish(&held).await;
        }
    }

    /// Tells the core that this node has the directories of these volumes, so that it notices their loss.
    pub(super) async fn record(&self, names: Vec<VolumeName>) {
        if !names.is_empty() {
            // This fails only if the node is stopping or was removed.
            let _ = commands::apply(&self.commands, Command::RecordVolumes(names)).await;
        }
    }

    async fn publish(&self, held: &Held) -> anyhow::Result<()> {
        commands::apply(&self.commands, Command::HoldVolumes(&held.moving | &held.unusable)).await?;
        Ok(())
    }
}
