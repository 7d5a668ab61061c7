//! Moves volumes to another node: checks the move, stops the tasks, copies the data and records the new location.
//!
//! No service is changed. If a move fails or its client disconnects, the tasks start again on their old node. See
//! `docs/internals/design/0062-safe-volume-moves.md`.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail, ensure};
use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use futures::TryStreamExt;
use shoal_api::storage::{MoveEvent, PlannedMove};
use shoal_api::units::size;
use shoal_api::volumes::PlaceVolume;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::{Command, NodeId, Views};
use shoal_engine::tasks::{StorageRequest, VolumeRequest};
use shoal_engine::volumes::inventory::InventoryRequest;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::archive::{check_unused, finish, open, output, send};
use super::hold::Hold;
use super::inventories::{self, Inventories, is_supported};
use super::move_plan::{self, MovePlan};
use super::parse;
use crate::http::body::Parsed;
use crate::http::error::ApiError;
use crate::http::params::{Params, Segment};
use crate::shoal::drain::{is_starting, slot_name};
use crate::{NodeHandle, lookup};

/// The time that a node spends on measuring the volumes. Free space is not checked for a volume that takes longer.
const MEASURE_MS: u64 = 30_000;
/// The maximum number of destinations whose disks are checked if the client names no node.
const CANDIDATES_MAX: usize = 8;
/// How long a failed move waits for its copies to be removed, before it starts the tasks again.
const CLEANUP_MAX: Duration = Duration::from_secs(10);
/// How long a move waits for the tasks to run on the destination.
const START_MAX: Duration = Duration::from_secs(5 * 60);
/// The minimum time between two progress events of a copy.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// Progress events are dropped while this many events wait for the client.
const PROGRESS_WAITING_MAX: usize = 8;

/// A move that has passed all checks.
struct Checked {
    plan: MovePlan,
    inventories: Inventories,
    force: bool,
}

/// `GET /shoal/volumes/{name}/relocation?node=NODE&force=1`: checks a move. Without `node`, chooses a destination.
pub(crate) async fn check(
    State(node): State<NodeHandle>,
    Segment(name): Segment,
    params: Params,
) -> Result<Json<PlannedMove>, ApiError> {
    let Checked { plan, inventories, .. } = prepare(&node, &name, params.text("node"), params.flag("force")).await?;
    let views = node.views();
    Ok(Json(PlannedMove {
        node: lookup::node_name(&views, &plan.to),
        volumes: plan.volumes.keys().map(VolumeName::to_string).collect(),
        tasks: plan.slots.iter().map(|slot| slot_name(&views, slot)).collect(),
        bytes: plan.bytes(&inventories),
        needs_scaling: plan.volumes.values().any(|from| !is_supported(&views, from)),
    }))
}

/// `POST /shoal/volumes/{name}/relocation?node=NODE&force=1`: moves the volumes, and reports progress as JSON lines.
pub(crate) async fn stream(
    State(node): State<NodeHandle>,
    Segment(name): Segment,
    params: Params,
) -> Result<impl IntoResponse, ApiError> {
    let checked = prepare(&node, &name, params.text("node"), params.flag("force")).await?;
    let lines = futures::stream::unfold(start(node, checked), async |mut events| {
        let line = format!("{}\n", serde_json::json!(events.recv().await?));
        Some((Ok::<_, Infallible>(line), events))
    });
    Ok(([(header::CONTENT_TYPE, "application/json")], Body::from_stream(lines)))
}

/// `POST /shoal/volumes/{name}/move?force=1`: like [`stream`], but responds only once the move has ended.
pub(crate) async fn relocate(
    State(node): State<NodeHandle>,
    Segment(name): Segment,
    params: Params,
    Parsed(PlaceVolume { node: to }): Parsed<PlaceVolume>,
) -> Result<StatusCode, ApiError> {
    // An empty name must not choose a destination here.
    lookup::node(&node.views(), node.about.id, &to)?;
    let checked = prepare(&node, &name, Some(&to), params.flag("force")).await?;

    let mut events = start(node, checked);
    while let Some(event) = events.recv().await {
        if let MoveEvent::Failed(why) = event {
            return Err(ApiError::Conflict(why));
        }
    }
    Ok(StatusCode::NO_CONTENT)
}

async fn prepare(node: &NodeHandle, name: &str, to: Option<&str>, force: bool) -> Result<Checked, ApiError> {
    node.check_manager()?;
    let name = parse(name)?;
    super::plugin::reject(node, &name)?;
    let views = node.views();
    if views.shares.contains_key(&name) {
        return Err(ApiError::Conflict(format!("volume {name} is a share: its data is not stored on a node")));
    }
    if !views.volumes.contains_key(&name) {
        if node.volumes.is_local(&name) {
            return Err(ApiError::Conflict(format!(
                "volume {name} is a local volume: add it to the cluster with `shoal volume place {name} {}` first",
                node.about.name
            )));
        }
        return Err(ApiError::not_found("volume", name.as_str()));
    }

    let plans = match to.filter(|text| !text.is_empty()) {
        Some(text) => vec![MovePlan::new(&views, &name, lookup::node(&views, node.about.id, text)?.id)],
        None => move_plan::candidates(&views, &name),
    };

    let mut refusal = None;
    for plan in plans.into_iter().take(CANDIDATES_MAX) {
        let mut problems = plan.problems(&views);
        if problems.is_empty() {
            let inventories = examine(node, &views, &plan).await;
            problems = plan.disk_problems(&views, &inventories, force);
            if problems.is_empty() {
                return Ok(Checked { plan, inventories, force });
            }
        }

        let to = lookup::node_name(&views, &plan.to);
        refusal.get_or_insert_with(|| format!("cannot move volume {name} to {to}: {}", problems.join("; ")));
    }

    let refusal = refusal.unwrap_or_else(|| format!("cannot move volume {name}: no other node accepts tasks"));
    Err(ApiError::Conflict(refusal))
}

/// Asks the nodes of a move about their disks, unless they run an earlier release.
async fn examine(node: &NodeHandle, views: &Views, plan: &MovePlan) -> Inventories {
    let mut requests: BTreeMap<NodeId, InventoryRequest> = BTreeMap::new();
    for (from, names) in plan.sources() {
        requests.insert(from, InventoryRequest { names, measure_ms: MEASURE_MS, ..Default::default() });
    }
    if !plan.volumes.is_empty() {
        let names = plan.volumes.keys().cloned().collect();
        requests.insert(plan.to, InventoryRequest { names, measure_ms: 0, paths: plan.host_paths(views) });
    }

    let mut inventories = Inventories::new();
    for (id, request) in requests {
        if is_supported(views, &id) {
            inventories.insert(id, inventories::of(node, id, request).await);
        }
    }
    inventories
}

/// Runs a move in the background, so that it can clean up after its client has disconnected. Dropping the receiver
/// cancels the move, unless the data has already been copied.
fn start(node: NodeHandle, checked: Checked) -> mpsc::Receiver<MoveEvent> {
    // The second half of the channel is reserved for the few events that are not progress.
    let (events, receiver) = mpsc::channel(2 * PROGRESS_WAITING_MAX);
    tokio::spawn(async move {
        let mut running = Move { node, checked, events, holds: Vec::new(), copied: Vec::new() };
        let last = match running.run().await {
            Ok(()) => MoveEvent::Done,
            Err(error) => MoveEvent::Failed(format!("{error:#}")),
        };
        let _ = running.events.send(last).await;
    });
    receiver
}

/// A move in progress.
struct Move {
    node: NodeHandle,
    checked: Checked,
    events: mpsc::Sender<MoveEvent>,
    holds: Vec<Hold>,
    /// The volumes that have arrived on the destination.
    copied: Vec<VolumeName>,
}

impl Move {
    async fn run(&mut self) -> anyhow::Result<()> {
        let plan = self.checked.plan.clone();
        if plan.volumes.is_empty() {
            return Ok(());
        }

        let events = self.events.clone();
        let copied = tokio::select! {
            copied = self.stop_and_copy(&plan) => copied,
            () = events.closed() => Err(anyhow!("the client has disconnected")),
        };
        if let Err(error) = copied {
            self.undo(&plan).await;
            tracing::info!(error = format!("{error:#}"), "cancelled a volume move");
            bail!("the move failed, so the volumes and their tasks stay on their node: {error:#}");
        }

        // If this fails, the write may still have reached the disk, so both copies are kept.
        let names = plan.volumes.keys().cloned().collect();
        self.node.apply(Command::PlaceVolumes { names, node: plan.to }).await?;
        self.report(MoveEvent::Moved(plan.volumes.keys().map(VolumeName::to_string).collect()));

        if let Err(error) = self.remove_sources(&plan).await {
            let warning = format!("an old copy was not removed, and `shoal volume ls` shows it: {error:#}");
            self.report(MoveEvent::Warning(warning));
        }
        self.wait_for_tasks(&plan).await
    }

    async fn stop_and_copy(&mut self, plan: &MovePlan) -> anyhow::Result<()> {
        let views = self.node.views();
        self.check_unheld_are_unused(plan)?;

        self.progress("stopping the tasks that mount the volumes".to_owned());
        for (from, names) in plan.sources() {
            if is_supported(&views, &from) {
                self.holds.push(Hold::begin(&self.node, from, names).await?);
            }
        }
        for hold in &mut self.holds {
            hold.stopped().await?;
        }

        for (name, from) in &plan.volumes {
            self.copy(name, *from, plan).await.with_context(|| format!("cannot copy volume {name}"))?;
            self.copied.push(name.clone());

            let labels = plan.source_copy(name, &self.checked.inventories).map(|copy| copy.labels.clone());
            if let Some(labels) = labels.filter(|_| is_supported(&views, &plan.to)) {
                let request = StorageRequest::Label { name: name.clone(), labels };
                finish((self.node.task_router)(plan.to).storage(request).await?).await?;
            }
        }

        // The copy may have taken a long time.
        let views = self.node.views();
        for name in plan.volumes.keys() {
            let current = MovePlan::new(&views, name, plan.to);
            let is_planned = |(name, from)| plan.volumes.get(name) == Some(from);
            let is_same = current.volumes.contains_key(name) && current.volumes.iter().all(is_planned);
            ensure!(is_same, "the location or the services of volume {name} have changed: run the command again");
        }
        let problems = plan.problems(&views);
        ensure!(problems.is_empty(), "{}", problems.join("; "));
        self.check_unheld_are_unused(plan)?;
        self.check_arrived(plan).await?;

        for hold in &mut self.holds {
            hold.commit().await?;
        }
        Ok(())
    }

    /// Checks that the client has stopped the tasks on nodes whose release cannot hold volumes.
    fn check_unheld_are_unused(&self, plan: &MovePlan) -> Result<(), ApiError> {
        let views = self.node.views();
        let mut unheld = plan.volumes.iter().filter(|(_, from)| !is_supported(&views, from));
        unheld.try_for_each(|(name, _)| check_unused(&views, name))
    }

    /// Checks that the destination still has all copies. Until the move ends, they look like old copies, which an
    /// operator may remove.
    async fn check_arrived(&self, plan: &MovePlan) -> anyhow::Result<()> {
        let views = self.node.views();
        if !is_supported(&views, &plan.to) {
            return Ok(());
        }

        let to = lookup::node_name(&views, &plan.to);
        let request = InventoryRequest { names: plan.volumes.keys().cloned().collect(), ..Default::default() };
        let inventory = inventories::of(&self.node, plan.to, request).await;
        let inventory = inventory.map_err(|why| anyhow!("node {to} cannot be checked: {why}"))?;
        for name in plan.volumes.keys() {
            ensure!(inventory.volumes.contains_key(name), "the new copy of volume {name} on {to} was removed");
        }
        Ok(())
    }

    async fn copy(&self, name: &VolumeName, from: NodeId, plan: &MovePlan) -> Result<(), ApiError> {
        let total = plan.source_copy(name, &self.checked.inventories).and_then(|copy| copy.bytes);
        let total = total.map(|bytes| format!(" of about {}", size(bytes))).unwrap_or_default();
        let mut sent = 0;
        let mut reported: Option<Instant> = None;

        let export = open(&self.node, from, VolumeRequest::Export(name.clone())).await?;
        let archive = output(export).inspect_ok(|piece| {
            sent += piece.len() as u64;
            if reported.is_none_or(|at| at.elapsed() >= PROGRESS_INTERVAL) {
                reported = Some(Instant::now());
                self.progress(format!("copying {name}: {}{total}", size(sent)));
            }
        });

        let request = VolumeRequest::Import { name: name.clone(), replace: self.checked.force };
        send(open(&self.node, plan.to, request).await?, archive, || Ok(())).await
    }

    /// Removes the copies from the destination, so that a retry needs no `--force`, and lets the tasks start again.
    async fn undo(&mut self, plan: &MovePlan) {
        let cleanup = async {
            for name in &self.copied {
                if self.node.views().volumes.get(name) != Some(&plan.to) {
                    finish(open(&self.node, plan.to, VolumeRequest::Remove(name.clone())).await?).await?;
                }
            }
            Ok::<(), ApiError>(())
        };
        // A copy that stays behind is never used, and `shoal volume ls` shows it.
        let _ = timeout(CLEANUP_MAX, cleanup).await;

        for hold in std::mem::take(&mut self.holds) {
            hold.cancel().await;
        }
    }

    async fn remove_sources(&mut self, plan: &MovePlan) -> anyhow::Result<()> {
        for hold in std::mem::take(&mut self.holds) {
            hold.complete().await?;
        }

        self.check_arrived(plan).await?;
        for (name, from) in &plan.volumes {
            ensure!(self.node.views().volumes.get(name) == Some(&plan.to), "volume {name} was placed again");
            finish(open(&self.node, *from, VolumeRequest::Remove(name.clone())).await?).await?;
        }
        Ok(())
    }

    async fn wait_for_tasks(&self, plan: &MovePlan) -> anyhow::Result<()> {
        let to = lookup::node_name(&self.node.views(), &plan.to);
        self.progress(format!("starting the tasks on {to}"));

        let waiting = |views: &Views| plan.slots.iter().find(|slot| is_starting(views, slot, plan.to)).copied();
        let mut views = self.node.views.clone();
        let started = async { drop(views.wait_for(|views| waiting(views).is_none()).await) };
        tokio::select! {
            _ = timeout(START_MAX, started) => {}
            () = self.events.closed() => {}
        }

        let views = self.node.views();
        let Some(slot) = waiting(&views) else { return Ok(()) };
        let slot = slot_name(&views, &slot);
        bail!("the volumes were moved, but {slot} is not running on {to} yet: run `shoal why {slot}`")
    }

    fn progress(&self, text: String) {
        if self.events.max_capacity() - self.events.capacity() < PROGRESS_WAITING_MAX {
            self.report(MoveEvent::Progress(text));
        }
    }

    /// Never waits, so that a client that stops reading cannot keep the tasks stopped.
    fn report(&self, event: MoveEvent) {
        let _ = self.events.try_send(event);
    }
}
