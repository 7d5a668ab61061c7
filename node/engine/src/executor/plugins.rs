//! Mounts the volumes of plugins for a task, and handles tasks that are plugins themselves.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use shoal_cluster::intent::model::node::Availability;
use shoal_cluster::intent::model::service::container::MountSource;
use shoal_cluster::{TaskId, TaskOrder};
use shoal_containers::{self as runtime, ContainerSpec, ContainerState};
use tokio::time::{sleep, timeout};

use super::Executor;
use crate::volumes::plugins::mount_point;

/// How long the report of a task's exit waits for its Unmount calls. The calls continue afterwards.
const UNMOUNT_WAIT: Duration = Duration::from_secs(15);
/// The time between two checks of a running task's mounts.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// How long a plugin's task waits for the tasks that use it, in addition to their stop grace period.
const USERS_WAIT: Duration = Duration::from_mins(1);
const USERS_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Mounts a task's plugin volumes, and points the container's mounts at them.
pub(super) async fn mount(executor: &Executor, order: &TaskOrder, spec: &mut ContainerSpec) -> Result<(), String> {
    create_plugin_directories(executor, order)?;

    let no_labels = BTreeMap::new();
    for (number, (mount, name, driver)) in order.spec.container.plugin_volumes().enumerate() {
        let labels = if let MountSource::Volume { labels, .. } = &mount.source { labels } else { &no_labels };
        let mounted = executor.volumes.plugins.mount(order.id, number, name, driver, labels).await;
        let path = mounted.map_err(|error| error.to_string())?;

        let source = spec.mounts.iter_mut().find(|other| other.target == mount.target).map(|other| &mut other.source);
        if let Some(runtime::MountSource::Volume { directory, .. }) = source {
            *directory = path;
        }
    }
    Ok(())
}

/// Unmounts a task's plugin volumes. This precedes the report of its exit, which lets another node mount the volumes.
pub(super) async fn unmount(executor: &Executor, id: TaskId) {
    let _ = timeout(UNMOUNT_WAIT, executor.volumes.plugins.release(move |task| *task == id)).await;
}

/// Completes with an error message when a volume of a running task has lost its plugin's process.
pub(super) async fn disconnected(executor: &Executor, order: &TaskOrder) -> String {
    let container = &order.spec.container;
    let state = || executor.runtime.status(&order.id.to_string()).map(|status| status.state);

    while !container.volume_drivers.is_empty() {
        sleep(CHECK_INTERVAL).await;
        let Some(ContainerState::Running { pid }) = state() else { continue };

        for (mount, name, driver) in container.plugin_volumes() {
            // Look through the container, because a restarted plugin may have a new mount at the path on the host.
            if mount_point::is_disconnected(PathBuf::from(format!("/proc/{pid}/root{}", mount.target))).await {
                return format!(
                    "task: volume {name} was disconnected because volume plugin {} stopped",
                    driver.plugin()
                );
            }
        }
    }
    std::future::pending().await
}

/// Delays the stop of a plugin's task while the node is drained or shut down, until the other tasks have unmounted
/// their volumes. They could not write their last data otherwise.
pub(super) async fn wait_for_users(executor: &Executor, order: &TaskOrder) {
    if order.fenced || !is_plugin(executor, order) || !is_evacuating(executor) {
        return;
    }

    let unused = async {
        while executor.volumes.plugins.has_mounts_except(&order.id) {
            sleep(USERS_POLL_INTERVAL).await;
        }
    };
    let _ = timeout(USERS_WAIT + executor.longest_grace(), unused).await;
}

fn is_evacuating(executor: &Executor) -> bool {
    let views = executor.views.borrow();
    executor.stopping.is_cancelled()
        || views.nodes.get(&executor.node).is_some_and(|node| node.spec.availability == Availability::Drain)
        || views.member(&executor.node).is_some_and(|member| member.meta.leaving)
}

/// Returns `true` if a task binds a plugin directory, in which it can create its socket.
fn is_plugin(executor: &Executor, order: &TaskOrder) -> bool {
    writable_binds(order).any(|(_, source)| executor.volumes.plugins.is_directory(source))
}

/// Creates the directories that a plugin's task binds for its socket and its mounts. `/run` is empty after a reboot.
fn create_plugin_directories(executor: &Executor, order: &TaskOrder) -> Result<(), String> {
    if !is_plugin(executor, order) {
        return Ok(());
    }

    for (target, source) in writable_binds(order) {
        let is_shared = order.spec.container.propagation.get(target).is_some_and(|mode| mode.is_shared());
        if (is_shared || executor.volumes.plugins.is_directory(source)) && !source.exists() {
            fs::create_dir_all(source).map_err(|error| format!("cannot create {}: {error}", source.display()))?;
        }
    }
    Ok(())
}

/// Returns the target and the source of each writable bind mount.
fn writable_binds(order: &TaskOrder) -> impl Iterator<Item = (&str, &Path)> {
    order.spec.container.mounts.iter().filter(|mount| !mount.read_only).filter_map(|mount| match &mount.source {
        MountSource::Bind(path) | MountSource::BindSlave(path) => Some((mount.target.as_str(), Path::new(path))),
        MountSource::Volume { .. } | MountSource::Tmpfs { .. } => None,
    })
}
