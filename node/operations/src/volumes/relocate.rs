//! Moves volumes to another node: stops the tasks, copies the data and records the new location.
//!
//! No service is changed. If a move fails or its client disconnects, the tasks start again on their old node. See
//! `docs/internals/storage.md`.

use std::time::{Duration, Instant};

use futures::TryStreamExt;
use shoal_api::storage::MoveEvent;
use shoal_api::units::size;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::{Command, NodeId, Views};
use shoal_engine::driver::commands::ApplyError;
use shoal_engine::tasks::{StorageRequest, TaskError, VolumeRequest};
use shoal_engine::volumes::first_marks;
use shoal_engine::volumes::inventory::InventoryRequest;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tracing::Instrument;

use super::VolumeAccess;
use super::hold::{Hold, HoldError};
use super::inventories::{self, InventoryError};
use super::move_check::CheckedMove;
use super::move_plan::MovePlan;
use super::transfer::{TransferError, finish, mark, open, output, send};
use crate::describe::names::{node_name, slot_name};
use crate::drain::is_starting;

/// How long a failed move waits for its copies to be removed, before it starts the tasks again.
const CLEANUP_MAX: Duration = Duration::from_secs(10);
/// How long a move waits for the tasks to run on the destination.
const START_MAX: Duration = Duration::from_mins(5);
/// The minimum time between two progress events of a copy.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// Progress events are dropped while this many events wait for the client.
const PROGRESS_WAITING_MAX: usize = 8;

/// The reason why a move did not complete. Each variant says where the volumes are.
#[derive(Debug, thiserror::Error)]
enum MoveError {
    #[error("the move failed, so the volumes and their tasks stay on their node: {0}")]
    Undone(StepError),
    /// The new location may or may not have been recorded. Both nodes have the data.
    #[error(transparent)]
    Apply(#[from] ApplyError),
    #[error("the volumes were moved, but {slot} is not running on {node} yet: run `shoal why {slot}`")]
    NotStarted { slot: String, node: String },
}

/// The reason why one step of a move failed.
#[derive(Debug, thiserror::Error)]
enum StepError {
    #[error("the client has disconnected")]
    Disconnected,
    #[error("cannot copy volume {name}: {reason}")]
    Copy { name: VolumeName, reason: TransferError },
    #[error("the location or the services of volume {0} have changed: run the command again")]
    Changed(VolumeName),
    #[error("{}", .0.join("; "))]
    Unsuitable(Vec<String>),
    #[error("node {node} cannot be checked: {reason}")]
    Unchecked { node: String, reason: InventoryError },
    #[error("the new copy of volume {name} on {node} was removed")]
    CopyRemoved { name: VolumeName, node: String },
    #[error("volume {0} was placed again")]
    PlacedAgain(VolumeName),
    #[error(transparent)]
    Hold(#[from] HoldError),
    #[error(transparent)]
    Transfer(#[from] TransferError),
    #[error(transparent)]
    Refused(#[from] TaskError),
}

/// Runs a move in the background, so that it can clean up after its client has disconnected. Dropping the receiver
/// cancels the move, unless the data has already been copied.
pub fn start(node: VolumeAccess, checked: CheckedMove) -> mpsc::Receiver<MoveEvent> {
    // The second half of the channel is reserved for the few events that are not progress.
    let (events, receiver) = mpsc::channel(2 * PROGRESS_WAITING_MAX);
    let summary = checked.summary(&node.cluster.views());
    let span = tracing::debug_span!("volume_move", volumes = summary.volumes.join(","), to = summary.node);

    let running = Move { node, checked, events, holds: Vec::new(), copied: Vec::new() };
    tokio::spawn(running.run_and_report().instrument(span));
    receiver
}

/// A move in progress.
struct Move {
    node: VolumeAccess,
    checked: CheckedMove,
    events: mpsc::Sender<MoveEvent>,
    holds: Vec<Hold>,
    /// The volumes that have arrived on the destination.
    copied: Vec<VolumeName>,
}

impl Move {
    async fn run_and_report(mut self) {
        let last = match self.run().await {
            Ok(()) => MoveEvent::Done,
            Err(error) => MoveEvent::Failed(error.to_string()),
        };
        tracing::debug!(result = ?last, "the move has ended");
        let _ = self.events.send(last).await;
    }

    async fn run(&mut self) -> Result<(), MoveError> {
        let plan = self.checked.plan.clone();
        if plan.volumes.is_empty() {
            return Ok(());
        }

        let events = self.events.clone();
        let copied = tokio::select! {
            copied = self.stop_and_copy(&plan) => copied,
            () = events.closed() => Err(StepError::Disconnected),
        };
        if let Err(error) = copied {
            self.undo(&plan).await;
            tracing::info!(%error, "cancelled a volume move");
            return Err(MoveError::Undone(error));
        }

        // If this fails, the write may still have reached the disk, so both copies are kept.
        let names = plan.volumes.keys().cloned().collect();
        self.node.cluster.apply(Command::PlaceVolumes { names, node: plan.to }).await?;
        self.report(MoveEvent::Moved(plan.volumes.keys().map(VolumeName::to_string).collect()));

        if let Err(error) = self.remove_sources(&plan).await {
            let warning = format!("an old copy was not removed, and `shoal volume ls` shows it: {error}");
            self.report(MoveEvent::Warning(warning));
        }
        self.wait_for_tasks(&plan).await
    }

    async fn stop_and_copy(&mut self, plan: &MovePlan) -> Result<(), StepError> {
        self.progress("stopping the tasks that mount the volumes".to_owned());
        for (from, names) in plan.sources() {
            self.holds.push(Hold::begin(&self.node.cluster, from, StorageRequest::Hold(names)).await?);
        }
        for hold in &mut self.holds {
            hold.stopped().await?;
        }

        for (name, from) in &plan.volumes {
            self.copy(name, *from, plan).await.map_err(|reason| StepError::Copy { name: name.clone(), reason })?;
            self.copied.push(name.clone());

            if let Some(source) = plan.source_copy(name, &self.checked.inventories) {
                let request = StorageRequest::Label { name: name.clone(), labels: source.labels.clone() };
                finish((self.node.cluster.task_router)(plan.to).storage(request).await?).await?;
            }
            self.copy_marks(name, *from, plan.to).await?;
        }

        // The copy may have taken a long time.
        let views = self.node.cluster.views();
        for name in plan.volumes.keys() {
            let current = MovePlan::new(&views, name, plan.to);
            let is_planned = |(name, from)| plan.volumes.get(name) == Some(from);
            let is_same = current.volumes.contains_key(name) && current.volumes.iter().all(is_planned);
            if !is_same {
                return Err(StepError::Changed(name.clone()));
            }
        }
        let problems = plan.problems(&views);
        if !problems.is_empty() {
            return Err(StepError::Unsuitable(problems));
        }
        self.check_arrived(plan).await?;

        for hold in &mut self.holds {
            hold.commit().await?;
        }
        Ok(())
    }

    /// Lets the new copy continue the backups of the old copy, which may have had another backup during the move.
    async fn copy_marks(&self, name: &VolumeName, from: NodeId, to: NodeId) -> Result<(), StepError> {
        let views = self.node.cluster.views();
        let request = InventoryRequest { names: [name.clone()].into(), ..Default::default() };
        let inventory = inventories::of(&self.node, from, request).await;
        let mut inventory =
            inventory.map_err(|reason| StepError::Unchecked { node: node_name(&views, &from), reason })?;
        let stored = inventory.volumes.remove(name).and_then(|copy| copy.backups);
        let first = views.backed_up_volumes.get(name).map(|identity| first_marks(identity.moves));
        if let Some(marks) = stored.or(first) {
            mark(&self.node.cluster, to, name, marks).await?;
        }
        Ok(())
    }

    /// Checks that the destination still has all copies. Until the move ends, they look like old copies, which an
    /// operator may remove.
    async fn check_arrived(&self, plan: &MovePlan) -> Result<(), StepError> {
        let to = node_name(&self.node.cluster.views(), &plan.to);
        let request = InventoryRequest { names: plan.volumes.keys().cloned().collect(), ..Default::default() };
        let inventory = inventories::of(&self.node, plan.to, request).await;
        let inventory = inventory.map_err(|reason| StepError::Unchecked { node: to.clone(), reason })?;
        for name in plan.volumes.keys() {
            if !inventory.volumes.contains_key(name) {
                return Err(StepError::CopyRemoved { name: name.clone(), node: to });
            }
        }
        Ok(())
    }

    async fn copy(&self, name: &VolumeName, from: NodeId, plan: &MovePlan) -> Result<(), TransferError> {
        let total = plan.source_copy(name, &self.checked.inventories).and_then(|copy| copy.bytes);
        let total = total.map_or_default(|bytes| format!(" of about {}", size(bytes)));
        let mut sent = 0;
        let mut reported: Option<Instant> = None;

        let export = open(&self.node.cluster, from, VolumeRequest::Export(name.clone())).await?;
        let archive = output(export).inspect_ok(|piece| {
            sent += piece.len() as u64;
            if reported.is_none_or(|at| at.elapsed() >= PROGRESS_INTERVAL) {
                reported = Some(Instant::now());
                self.progress(format!("copying {name}: {}{total}", size(sent)));
            }
        });

        let request = VolumeRequest::Import { name: name.clone(), replace: self.checked.force };
        send(open(&self.node.cluster, plan.to, request).await?, archive, || Ok(())).await
    }

    /// Removes the copies from the destination, so that a retry needs no `--force`, and lets the tasks start again.
    async fn undo(&mut self, plan: &MovePlan) {
        let cleanup = async {
            for name in &self.copied {
                if self.node.cluster.views().volumes.get(name) != Some(&plan.to) {
                    finish(open(&self.node.cluster, plan.to, VolumeRequest::Remove(name.clone())).await?).await?;
                }
            }
            Ok::<(), TransferError>(())
        };
        // A copy that stays behind is never used, and `shoal volume ls` shows it.
        let _ = timeout(CLEANUP_MAX, cleanup).await;

        for hold in std::mem::take(&mut self.holds) {
            hold.cancel().await;
        }
    }

    async fn remove_sources(&mut self, plan: &MovePlan) -> Result<(), StepError> {
        for hold in std::mem::take(&mut self.holds) {
            hold.complete().await?;
        }

        self.check_arrived(plan).await?;
        for (name, from) in &plan.volumes {
            if self.node.cluster.views().volumes.get(name) != Some(&plan.to) {
                return Err(StepError::PlacedAgain(name.clone()));
            }
            finish(open(&self.node.cluster, *from, VolumeRequest::Remove(name.clone())).await?).await?;
        }
        Ok(())
    }

    async fn wait_for_tasks(&self, plan: &MovePlan) -> Result<(), MoveError> {
        let to = node_name(&self.node.cluster.views(), &plan.to);
        self.progress(format!("starting the tasks on {to}"));

        let waiting = |views: &Views| plan.slots.iter().find(|slot| is_starting(views, slot, plan.to)).copied();
        let mut views = self.node.cluster.views.clone();
        let started = async { drop(views.wait_for(|views| waiting(views).is_none()).await) };
        tokio::select! {
            _ = timeout(START_MAX, started) => {}
            () = self.events.closed() => {}
        }

        let views = self.node.cluster.views();
        let Some(slot) = waiting(&views) else { return Ok(()) };
        Err(MoveError::NotStarted { slot: slot_name(&views, &slot), node: to })
    }

    fn progress(&self, text: String) {
        if self.events.max_capacity() - self.events.capacity() < PROGRESS_WAITING_MAX {
            self.report(MoveEvent::Progress(text));
        }
    }

    /// Never waits, so that a client that stops reading cannot keep the tasks stopped.
    fn report(&self, event: MoveEvent) {
        tracing::debug!(?event, "the move has advanced");
        let _ = self.events.try_send(event);
    }
}
