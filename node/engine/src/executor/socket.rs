//! Gives an adopted task the API socket of this daemon, in place of the socket of the previous daemon.

use std::sync::Arc;

use shoal_cluster::intent::model::service::container::{Mount, MountSource};
use shoal_cluster::{TaskOrder, Views};
use shoal_sys::error_chain::chain;

use super::Executor;

/// Mounts the current socket in the task, if the task has a bind mount of it.
///
/// This waits until the views are complete. A proxy such as Traefik keeps its routes while the socket refuses it, but
/// would drop them if it got a partial list of tasks.
pub(super) async fn renew(executor: &Executor, order: &TaskOrder) {
    let is_bind = |mount: &Mount| matches!(mount.source, MountSource::Bind(_) | MountSource::BindSlave(_));
    if !order.spec.container.mounts.iter().any(is_bind) {
        return;
    }

    let mut views = executor.views.clone();
    let is_complete = |views: &Arc<Views>| views.settled && views.task(&order.id).is_some();
    if views.wait_for(is_complete).await.is_err() {
        return;
    }

    match executor.runtime.rebind_socket(&order.id.to_string(), &executor.socket).await {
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
