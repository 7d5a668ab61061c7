//! Gives a task the read-only API socket, and gives an adopted task the socket of this daemon.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use shoal_api::SOCKET;
use shoal_api::access::API_LABEL;
use shoal_cluster::intent::model::service::container::{Mount, MountSource};
use shoal_cluster::{TaskOrder, Views};
use shoal_containers::{self as runtime, ContainerSpec};
use shoal_sys::error_chain::chain;

use super::Executor;
use crate::container::docker_paths::is_docker_socket;

const DOCKER_SOCKET: &str = "/var/run/docker.sock";

/// Returns the path of the socket that serves only the read role. It has a directory of its own.
pub fn read_only_path(api_socket: &Path) -> PathBuf {
    let mut path = api_socket.as_os_str().to_owned();
    path.push(".read/api");
    path.into()
}

/// If a task has the label, mounts the read-only socket at the usual paths and in place of the full socket.
pub(super) fn mount_read_only(order: &TaskOrder, spec: &mut ContainerSpec, api_socket: &Path) {
    if !order.spec.labels.contains_key(API_LABEL) {
        return;
    }

    let source = runtime::MountSource::Bind(read_only_path(api_socket));
    for mount in &mut spec.mounts {
        if let runtime::MountSource::Bind(path) | runtime::MountSource::BindSlave(path) = &mount.source
            && is_full_socket(path, api_socket)
        {
            mount.source = source.clone();
        }
    }

    for target in [DOCKER_SOCKET, SOCKET] {
        // In most images, `/var/run` is a link to `/run`.
        if !spec.mounts.iter().any(|mount| mount.target.trim_start_matches("/var") == target.trim_start_matches("/var"))
        {
            spec.mounts.push(runtime::Mount { target: target.to_owned(), readonly: true, source: source.clone() });
        }
    }
}

fn is_full_socket(path: &Path, api_socket: &Path) -> bool {
    is_docker_socket(path)
        || path == Path::new(SOCKET)
        || path.canonicalize().is_ok_and(|real| api_socket.canonicalize().is_ok_and(|socket| socket == real))
}

/// Mounts the current socket in the task, if the task has a bind mount of it.
///
/// This waits until the views are complete. A proxy such as Traefik keeps its routes while the socket refuses it, but
/// would drop them if it got a partial list of tasks.
pub(super) async fn renew(executor: &Executor, order: &TaskOrder) {
    let is_bind = |mount: &Mount| matches!(mount.source, MountSource::Bind(_) | MountSource::BindSlave(_));
    let is_read_only = order.spec.labels.contains_key(API_LABEL);
    if !is_read_only && !order.spec.container.mounts.iter().any(is_bind) {
        return;
    }

    let mut views = executor.views.clone();
    let is_complete = |views: &Arc<Views>| views.settled && views.task(&order.id).is_some();
    if views.wait_for(is_complete).await.is_err() {
        return;
    }

    let socket = if is_read_only { read_only_path(&executor.socket) } else { executor.socket.clone() };
    match executor.runtime.rebind_socket(&order.id.to_string(), &socket).await {
        Ok(0) => {}
        Ok(_) => tracing::info!(task = %order.id, "mounted the new API socket in a task"),
        Err(error) => tracing::warn!(
            task = %order.id,
            error = chain(&error),
            "cannot mount the new API socket in a task: restart it with `shoal service update --force {}`",
            order.service_name
        ),
    }
}
