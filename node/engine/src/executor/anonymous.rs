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
use shoal_cluster::{TaskEvent, TaskId, TaskOrder, Views};
use shoal_containers::{ContainerState, ContainerStatus};
use shoal_sys::error_chain::chain;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::{Executor, order_of};
use crate::volumes::anonymous::inheritance::{Sources, path_below};
use crate::volumes::anonymous::recovery::{FoundTask, SlotMount};
use crate::volumes::anonymous::{Readiness, SLOT_VOLUME_LABEL};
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
            labels.insert(SLOT_VOLUME_LABEL.to_owned(), String::new());
            labels.extend(stack.map(|stack| (STACK_LABEL.to_owned(), stack.clone())));
            mounts.push(SlotMount { number, name: name_at(order, mount), target: mount.target.clone(), labels });
        }
    }
    mounts
}

/// Keeps mounting the slot's changed volumes that are inside an anonymous volume of a task. Otherwise an image whose
/// `VOLUME` has moved up would start empty. The mounts are added to the order, where a later daemon finds them.
pub(super) fn keep_nested(executor: &Executor, order: &mut TaskOrder) {
    let mut changed = executor.volumes.known_anonymous();
    changed.retain(|name| !executor.volumes.anonymous.is_unchanged(name));
    changed.extend(claimed_here(executor));

    // The other mounts keep their numbers, and the runtime mounts outer paths first.
    let nested = nested_mounts(order, &changed);
    order.spec.container.mounts.extend(nested);
}

fn nested_mounts(order: &TaskOrder, volumes: &BTreeSet<VolumeName>) -> Vec<Mount> {
    let mut nested = Vec::new();
    for name in volumes {
        let Some(target) = anonymous::target(name) else { continue };
        let source = MountSource::Volume { name: None, no_copy: false, labels: BTreeMap::new() };
        let mount = Mount { target, read_only: false, source };

        let path = Path::new(&mount.target);
        let all = order.spec.container.classified();
        let outer: Vec<_> = all.filter(|(other, _)| path.starts_with(&other.target)).collect();
        let is_free = outer
            .iter()
            .all(|(other, class)| matches!(class, MountClass::Anonymous) && Path::new(&other.target) != path);
        if !outer.is_empty() && is_free && name_at(order, &mount) == *name {
            nested.push(mount);
        }
    }
    nested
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
pub(super) async fn recover(executor: &Executor, containers: &[ContainerStatus]) {
    let views = Arc::clone(&executor.views.borrow());
    let mut tasks = Vec::new();
    for container in containers {
        let Some(order) = order_of(container) else { continue };
        let since_ms = match &container.state {
            ContainerState::Running { .. } => container.started_at_ms,
            ContainerState::Exited(exit) => exit.finished_at_ms,
            ContainerState::Created { .. } => continue,
        };
        let mounts = mounts(&views, &order);
        // Without the layers, every file counts as a change.
        let layers = if mounts.is_empty() {
            Vec::new()
        } else {
            executor.runtime.spec(&container.id).map_or_default(|spec| spec.layers)
        };
        tasks.push(FoundTask {
            id: order.id,
            slot: (order.service, order.slot),
            is_running: matches!(container.state, ContainerState::Running { .. }),
            since_ms,
            layers,
            mounts,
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

/// Tells the core if a task has been given a volume of its slot.
pub(super) fn announce(executor: &Executor, task: TaskId) {
    if !executor.volumes.anonymous.of_task(task).is_empty() {
        executor.emit(TaskEvent::HasAnonymousVolume(task));
    }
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
    let names = slot_volumes.of_task(task);
    if names.is_empty() {
        std::future::pending::<()>().await;
    }

    let mut pause = REVIEW_INTERVAL;
    loop {
        sleep(pause).await;

        let mut spent = Duration::ZERO;
        for name in &names {
            // A changed volume may be a successor's, and the task gets its own volume back if that successor fails.
            if !slot_volumes.is_unchanged(name) {
                continue;
            }
            let reviewed = in_turn(executor, name, |volumes, name, views| {
                let started = Instant::now();
                volumes.review_anonymous(name, views);
                Ok(started.elapsed())
            });
            spent += reviewed.await.unwrap_or_default();
        }
        pause = REVIEW_INTERVAL.max(spent * PAUSE_FACTOR);
    }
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
        let mut candidates = volumes.known_anonymous();
        candidates.extend(claimed_here(executor));
        let hidden = hidden_by(order, mount, candidates);
        for source in hidden.values() {
            volumes.check_heir(name, source).map_err(|error| chain(&error))?;
        }
        if !volumes.may_inherit(name) {
            continue;
        }

        let mut sources = Sources::new();
        for (path, source) in hidden {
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

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use shoal_cluster::address::Addresses;

    use super::*;

    #[test]
    fn changed_volume_stays_mounted_only_inside_an_anonymous_volume() {
        let web = crate::testing::views().services[1].clone();
        let at = |slot, target| anonymous::volume_name(&web.spec.name, &web.id, slot, target);
        let changed = [at(1, "/srv"), at(1, "/srv/db"), at(1, "/srv/named/db"), at(1, "/opt"), at(2, "/srv/other")];

        let source = MountSource::Volume { name: None, no_copy: false, labels: BTreeMap::new() };
        let mut spec = web.spec.task.clone();
        spec.container.mounts = vec![
            Mount { target: "/srv".to_owned(), read_only: false, source },
            Mount { target: "/srv/named".to_owned(), ..Mount::volume(VolumeName::new("named").unwrap()) },
        ];
        let mut order = TaskOrder {
            id: TaskId([0; 16]),
            service: web.id,
            service_name: web.spec.name.clone(),
            slot: 1,
            revision: 1,
            addresses: Addresses { v4: None, v6: Ipv6Addr::LOCALHOST },
            fenced: false,
            resources: Default::default(),
            origin: None,
            spec,
        };

        let nested = nested_mounts(&order, &changed.into());
        order.spec.container.mounts.extend(nested);
        let of_slot = mounts(&crate::testing::views(), &order);
        let found: Vec<_> = of_slot.into_iter().map(|mount| (mount.number, mount.name)).collect();
        assert_eq!(found, [(0, at(1, "/srv")), (2, at(1, "/srv/db"))]);
    }
}
