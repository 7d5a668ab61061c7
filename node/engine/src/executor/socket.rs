//! Gives a container the read-only API socket, and gives an adopted task the socket of this daemon.

use std::collections::BTreeMap;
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

/// The reason why the label `shoal.api` would not keep a container from the full socket.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum RestrictionError {
    #[error("invalid label {API_LABEL}={0:.80}: the only value is read")]
    Value(String),
    #[error(
        "the label {API_LABEL} restricts nothing as a service label: set it as a container label, with `labels` or \
         `--container-label`"
    )]
    OnService,
    #[error(
        "the label {API_LABEL} cannot restrict the bind mount of {}, which contains the full socket: mount only the \
         paths that the container needs, or remove the label",
        .0.display()
    )]
    Directory(PathBuf),
}

/// Returns `true` if the labels of a container ask for the read-only socket.
pub(crate) fn is_requested(labels: &BTreeMap<String, String>) -> Result<bool, RestrictionError> {
    match labels.get(API_LABEL) {
        Some(value) if value != "read" => Err(RestrictionError::Value(value.clone())),
        value => Ok(value.is_some()),
    }
}

/// Fails if a bind mount of `path` contains the full socket in a place where it cannot be replaced. This compares only
/// the names, and follows no links except for `/var/run`.
pub fn check_bind(path: &Path, api_socket: &Path) -> Result<(), RestrictionError> {
    let real = path.strip_prefix("/var/run").map_or_else(|_| path.to_owned(), |rest| Path::new("/run").join(rest));
    let mut directories = [api_socket, Path::new(SOCKET)].into_iter().filter_map(Path::parent);
    if directories.any(|directory| directory.starts_with(&real)) {
        return Err(RestrictionError::Directory(path.to_owned()));
    }
    Ok(())
}

/// Returns the path of the socket that serves only the read role. It has a directory of its own.
pub fn read_only_path(api_socket: &Path) -> PathBuf {
    let mut path = api_socket.as_os_str().to_owned();
    path.push(".read/api");
    path.into()
}

/// If a task has the label, [restricts](restrict) its container.
pub(super) fn mount_read_only(order: &TaskOrder, spec: &mut ContainerSpec, api_socket: &Path) {
    if order.spec.labels.contains_key(API_LABEL) {
        restrict(spec, api_socket);
    }
}

/// Mounts the read-only socket at the usual paths and in place of the full socket.
pub(crate) fn restrict(spec: &mut ContainerSpec, api_socket: &Path) {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directories_above_the_full_socket_are_rejected() {
        let check = |path: &str| check_bind(Path::new(path), Path::new("/srv/node/sock"));
        for path in ["/", "/run", "/var/run/", "/var/run/shoal", "/srv", "/srv//node/"] {
            assert_eq!(check(path), Err(RestrictionError::Directory(path.into())));
        }
        for path in ["/srv/node/sock", "/srv/node/sock.read", "/srv/no", "/var", DOCKER_SOCKET, SOCKET] {
            assert_eq!(check(path), Ok(()), "{path}");
        }
    }
}
