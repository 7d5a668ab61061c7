//! Adds ended tasks to the node's log archive, and keeps all logs within the node's limits.

use std::sync::Arc;

use shoal_api::timestamp::now_ms;
use shoal_cluster::limits::ERROR_BYTES_MAX;
use shoal_cluster::reports::task::{End, TaskState};
use shoal_cluster::{TaskOrder, TaskOutcome};
use shoal_containers::log::stored;
use shoal_containers::{ContainerState, ContainerStatus, Runtime};

use super::{Executor, order_of};
use crate::container::logs::{JSON_FILE, LogOptions};
use crate::log_archive::{ArchivedTask, LiveLog};
use crate::retention::{ExpiryClock, SWEEP_INTERVAL};

/// Returns `true` if a task's service leaves the size of its log to the node.
pub(super) fn has_default_limits(order: &TaskOrder) -> bool {
    let container = &order.spec.container;
    let limits = container.log.unwrap_or_default();
    let has_default_driver = container.log_driver.as_ref().is_none_or(|driver| driver.name == JSON_FILE);
    has_default_driver && limits.file_bytes_max.is_none() && limits.files_max.is_none()
}

/// Archives a task that has just ended. This must precede the report, after which the container can be removed.
pub(super) async fn archive_exit(
    executor: &Executor,
    order: &TaskOrder,
    was_stopped: bool,
    end: End,
    exit_code: Option<i32>,
    error: &str,
) {
    let state = match exit_code {
        _ if was_stopped => TaskState::Shutdown,
        Some(0) if error.is_empty() => TaskState::Complete,
        Some(_) | None => TaskState::Failed,
    };
    let since_ms = match executor.runtime.status(&order.id.to_string()).map(|status| status.state) {
        Some(ContainerState::Exited(exit)) => exit.finished_at_ms,
        Some(_) | None => now_ms(),
    };

    let error = error[..error.floor_char_boundary(ERROR_BYTES_MAX)].to_owned();
    archive(executor, order, TaskOutcome { state, since_ms, exit_code, error, end: Some(end) }).await;
}

/// Archives a task with this outcome, unless it is already archived.
pub(super) async fn archive(executor: &Executor, order: &TaskOrder, outcome: TaskOutcome) {
    let task = ArchivedTask {
        id: order.id,
        service: order.service,
        service_name: order.service_name.to_string(),
        slot: order.slot,
        revision: order.revision,
        image: order.spec.image.reference.clone(),
        addresses: order.addresses,
        tty: order.spec.container.tty,
        outcome,
        is_first_failure: false,
        origin: order.origin,
        logged: None,
    };
    let is_unreadable = LogOptions::parse(&order.spec.container).is_ok_and(|options| options.is_unreadable);
    let log = if is_unreadable { None } else { executor.runtime.log_directory(&order.id.to_string()) };

    let archive = Arc::clone(&executor.log_archive);
    match tokio::task::spawn_blocking(move || archive.add(task, log.as_deref())).await {
        Ok(Ok(())) => tracing::debug!("archived the log"),
        Ok(Err(error)) => {
            tracing::warn!(task = %order.id, %error, "cannot archive a log, so it ends with its container")
        }
        Err(error) => tracing::warn!(task = %order.id, %error, "the archiving of a log was interrupted"),
    }
}

/// Deletes old logs regularly. Never returns.
pub async fn enforce_retention(executor: Arc<Executor>) {
    let mut clock = ExpiryClock::new(Some(executor.views.clone()));
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;

        let now = clock.now();
        let executor = Arc::clone(&executor);
        let swept = tokio::task::spawn_blocking(move || {
            let runtime = &executor.runtime;
            let live: Vec<LiveLog> =
                runtime.list().iter().filter_map(|container| live_log(runtime, container)).collect();
            executor.log_archive.sweep(&live, now);
        });
        if let Err(error) = swept.await {
            tracing::warn!(%error, "the deletion of old logs was interrupted");
        }
    }
}

/// Returns a container's log if it has files to which the node's limits apply.
fn live_log(runtime: &Runtime, container: &ContainerStatus) -> Option<LiveLog> {
    let directory = runtime.log_directory(&container.id)?;
    if !stored::files(&directory).iter().any(LiveLog::is_limited) {
        return None;
    }

    let order = order_of(container).filter(has_default_limits)?;
    Some(LiveLog { task: order.id, service_name: order.service_name.to_string(), directory })
}
