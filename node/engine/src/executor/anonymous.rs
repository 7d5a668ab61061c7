//! Gives a task the anonymous volumes of its slot, and watches them for changes. See [`crate::volumes::anonymous`].

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use shoal_cluster::intent::model::deployment::STACK_LABEL;
use shoal_cluster::intent::model::service::anonymous;
use shoal_cluster::intent::model::service::container::{Mount, MountSource, VolumeName};
use shoal_cluster::intent::model::service::mounts::MountClass;
use shoal_cluster::{TaskId, TaskOrder, Views};
use shoal_containers::ContainerState;
use shoal_sys::error_chain::chain;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::{Executor, order_of};
use crate::volumes::anonymous::Readiness;
use crate::volumes::anonymous::inheritance::{Sources, path_below};
use crate::volumes::anonymous::recovery::{FoundTask, SlotMount};
use crate::volumes::local::ANONYMOUS_LABEL;
use crate::volumes::{VolumeError, Volumes};

/// The shortest time between two reviews of a running task's unchanged volumes.
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a review is at least this many times as long as the review.
const PAUSE_FACTOR: u32 = 50;
/// How often a starting task checks whether its predecessor has exited.
const PREDECESSOR_INTERVAL: Duration = Duration::from_millis(50);

/// Returns the mounts of a task that use the volumes of its slot.
pub(super) fn mounts(views: &Views, order: &TaskOrder) -> Vec<SlotMount> {
    // An unknown service is not taken for a job, because the volumes of a job are deleted.
    let service = views.service(&order.service);
    if service.is_some_and(|service| service.spec.mode.is_job()) {
        return Vec::new();
    }
    let stack = service.and_then(|service| service.spec.labels.get(STACK_LABEL));

    let mut mounts = Vec::new();
    for (number, (mount, class)) in order.spec.container.classified().enumerate() {
        if let (MountClass::Anonymous, MountSource::Volume { labels, .. }) = (class, &mount.source) {
            let mut labels = labels.clone();
            labels.insert(ANONYMOUS_LABEL.to_owned(), String::new());
            labels.extend(stack.map(|stack| (STACK_LABEL.to_owned(), stack.clone())));
            mounts.push(SlotMount { number, name: name_at(order, mount), target: mount.target.clone(), labels });
        }
    }
    mounts
}

fn name_at(order: &TaskOrder, mount: &Mount) -> VolumeName {
    anonymous::volume_name(&order.service_name, &order.service, order.slot, &mount.target)
}

/// Runs blocking work on a volume. Later work on that volume waits for it, even if this future is dropped.
async fn in_turn<T: Send + 'static>(
    executor: &Executor,
    name: &VolumeName,
    work: impl FnOnce(&Volumes, &VolumeName, &Views) -> Result<T, VolumeError> + Send + 'static,
) -> Result<T, String> {
    let turn = executor.volumes.anonymous.turns.close(&[name.clone()].into()).await;
    let volumes = Arc::clone(&executor.volumes);
    let views = Arc::clone(&executor.views.borrow());
    let name = name.clone();

    let done = spawn_blocking(move || {
        let _turn = turn;
        work(&volumes, &name, &views)
    });
    done.await.map_err(|error| chain(&error))?.map_err(|error| chain(&error))
}

/// Finds the volumes of the previous daemon's tasks, and publishes those that have changed.
pub(super) async fn recover(executor: &Executor) {
    let views = Arc::clone(&executor.views.borrow());
    let mut tasks = Vec::new();
    for container in executor.runtime.list() {
        let Some(order) = order_of(&container) else { continue };
        let since_ms = match &container.state {
            ContainerState::Running { .. } => container.started_at_ms,
            ContainerState::Exited(exit) => exit.finished_at_ms,
            ContainerState::Created { .. } => continue,
        };
        tasks.push(FoundTask {
            id: order.id,
            slot: (order.service, order.slot),
            is_running: matches!(container.state, ContainerState::Running { .. }),
            since_ms,
            // Without the layers, every file counts as a change.
            layers: executor.runtime.spec(&container.id).map_or_default(|spec| spec.layers),
            mounts: mounts(&views, &order),
        });
    }

    let volumes = Arc::clone(&executor.volumes);
    if let Err(error) = spawn_blocking(move || volumes.recover_anonymous(tasks, &views)).await {
        tracing::warn!(error = chain(&error), "cannot recover the anonymous volumes");
    }
}

/// Gives a task its volumes. Waits while a predecessor mounts one that has changed, which makes the core stop it.
pub(super) async fn open(executor: &Executor, task: TaskId, mounts: &[SlotMount]) -> Result<(), String> {
    // No volume is detached from a predecessor that must exit anyway, because it may write to that volume as it stops.
    for mount in mounts {
        wait_until_free(executor, &mount.name).await?;
    }

    for mount in mounts {
        loop {
            let labels = mount.labels.clone();
            let opened = in_turn(executor, &mount.name, move |volumes, name, views| {
                volumes.open_anonymous(name, task, &labels, views)
            });
            if opened.await? == Readiness::Ready {
                break;
            }
            sleep(PREDECESSOR_INTERVAL).await;
        }
    }
    Ok(())
}

/// Returns whether a volume has changed. If it has, waits until no task mounts it.
async fn wait_until_free(executor: &Executor, name: &VolumeName) -> Result<bool, String> {
    let is_changed = in_turn(executor, name, |volumes, name, views| Ok(volumes.review_anonymous(name, views))).await?;
    if is_changed {
        while executor.volumes.is_anonymous_mounted(name) {
            sleep(PREDECESSOR_INTERVAL).await;
        }
    }
    Ok(is_changed)
}

/// Records the contents of a task's new volumes, after its container was created and before it starts.
pub(super) async fn seal(executor: &Executor, mounts: &[SlotMount]) -> Result<(), String> {
    for mount in mounts {
        in_turn(executor, &mount.name, |volumes, name, _| volumes.seal_anonymous(name)).await?;
    }
    Ok(())
}

/// Publishes the changes that a running task makes to its volumes.
pub(super) async fn watch(executor: &Executor, task: TaskId) -> Infallible {
    let slot_volumes = &executor.volumes.anonymous;
    let mut names = slot_volumes.of_task(task);
    let mut pause = REVIEW_INTERVAL;
    while !names.is_empty() {
        sleep(pause).await;
        names.retain(|name| slot_volumes.is_unchanged(name));

        let mut spent = Duration::ZERO;
        for name in &names {
            let reviewed = in_turn(executor, name, |volumes, name, views| {
                let started = Instant::now();
                volumes.review_anonymous(name, views);
                Ok(started.elapsed())
            });
            spent += reviewed.await.unwrap_or_default();
        }
        pause = REVIEW_INTERVAL.max(spent * PAUSE_FACTOR);
    }
    std::future::pending().await
}

/// Ends a task's use of its volumes. This precedes the report of its exit, so that the core knows of a last change.
pub(super) async fn close(executor: &Executor, order: &TaskOrder) {
    // A cancelled start may still be opening a volume, so the volumes that the task has opened are not enough.
    let mut names = executor.volumes.anonymous.of_task(order.id);
    names.extend(mounts(&executor.views.borrow(), order).into_iter().map(|mount| mount.name));

    let task = order.id;
    for name in names {
        let closed = in_turn(executor, &name, move |volumes, name, views| volumes.close_anonymous(name, task, views));
        if let Err(error) = closed.await {
            tracing::warn!(%task, error, "cannot release an anonymous volume");
        }
    }
}

/// Copies the slot's changed anonymous volumes into the new named volumes that a task mounts over them.
pub(super) async fn inherit(executor: &Executor, order: &TaskOrder) -> Result<(), String> {
    let volumes = &executor.volumes;
    for mount in &order.spec.container.mounts {
        let Some((name, labels)) = heir(order, mount) else { continue };
        if !volumes.may_inherit(name) {
            continue;
        }

        let mut candidates = volumes.known_anonymous();
        candidates.extend(claimed_here(executor));
        let mut sources = Sources::new();
        for (path, source) in hidden_by(order, mount, candidates) {
            volumes.wait_until_present(&source, executor.node, &executor.views).await;
            if wait_until_free(executor, &source).await? {
                sources.insert(path, source);
            }
        }
        if sources.is_empty() {
            continue;
        }

        // The directory is created only now, because the core stops the predecessor only for a new volume.
        let labels = labels.clone();
        in_turn(executor, name, move |volumes, name, _| volumes.ensure(name, &labels)).await?;
        let failed =
            |error| format!("cannot copy the anonymous volume at {} to volume {name}: {error:#}", mount.target);
        volumes.inherit(name, &sources).await.map_err(failed)?;
        tracing::info!(volume = %name, from = ?sources.values(), "copied anonymous volumes to a new named volume");
    }
    Ok(())
}

fn claimed_here(executor: &Executor) -> Vec<VolumeName> {
    let views = executor.views.borrow();
    views.volumes.iter().filter(|(_, holder)| **holder == executor.node).map(|(name, _)| name.clone()).collect()
}

/// Returns the name and the labels of the volume, if a mount shows a whole directory of this node's volumes.
fn heir<'a>(order: &TaskOrder, mount: &'a Mount) -> Option<(&'a VolumeName, &'a BTreeMap<String, String>)> {
    let container = &order.spec.container;
    let MountSource::Volume { name: Some(name), labels, .. } = &mount.source else { return None };
    let is_local = matches!(container.classify(mount), MountClass::Volume(_));
    (is_local && !container.subpaths.contains_key(&mount.target)).then_some((name, labels))
}

/// Returns the volumes of a task's slot whose paths now belong to one of its mounts, and to no mount inside it.
fn hidden_by(order: &TaskOrder, mount: &Mount, volumes: BTreeSet<VolumeName>) -> Sources {
    let at_target = name_at(order, mount);
    let target = Path::new(&mount.target);
    let targets = order.spec.container.mounts.iter().map(|other| Path::new(&other.target));
    let inner: Vec<&Path> = targets.filter(|other| *other != target && other.starts_with(target)).collect();

    let mut sources = Sources::new();
    for volume in volumes {
        if let Some(path) = path_below(&volume, &at_target)
            && !inner.iter().any(|other| target.join(&path).starts_with(other))
        {
            sources.insert(path, volume);
        }
    }
    sources
}
