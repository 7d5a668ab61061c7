//! Supervises a container until it exits and reports the exit to the core once.
//!
//! The container may also have exited while no daemon was running. A reported exit is marked as acknowledged, so that
//! the next daemon does not report it again.

use std::sync::Arc;
use std::time::Duration;

use shoal_cluster::intent::model::service::RestartCondition;
use shoal_cluster::reports::task::{End, UNHEALTHY};
use shoal_cluster::{TaskEvent, TaskId, TaskOrder, Views};
use shoal_containers::{Exit, RuntimeError};
use shoal_sys::error_chain::chain;
use tokio_util::sync::CancellationToken;

use super::lifecycle::Step;
use super::listening::Observer;
use super::{Executor, anonymous, files, forget_dns_clients, health, history, logs, plugins, retry, spec};

/// How long a stop waits until it has been recorded. A stalled disk must not keep a writer running.
const RECORD_MAX: Duration = Duration::from_secs(1);

const LEASE_EXPIRED: &str = "task: stopped so that it cannot run twice, because its node did not renew the lease";

/// Returns `true` if the command really ran and exited with this status. The status is unknown if the shim was killed
/// or the machine lost power.
pub(super) fn is_exit_known(exit: &Exit) -> bool {
    exit.started_at_ms > 0 && exit.error.is_none()
}

/// Waits until a task exits and reports the exit. Stops the task if `stop` is cancelled or the task is unhealthy.
pub(super) async fn supervise(executor: &Executor, order: &TaskOrder, observer: Observer, stop: &CancellationToken) {
    let key = order.id.to_string();
    let grace = Duration::from_millis(order.spec.stop_grace_ms);
    let stop_container = || executor.runtime.stop(&key, spec::stop_signal(order), grace);
    let end = async || {
        tracing::debug!(signal = spec::stop_signal(order), ?grace, "stopping the container");
        executor.lifecycle.record(order.id, Step::Stopping(spec::stop_signal(order)));
        tokio::select! {
            exit = retry("stop", &key, &executor.stopping, stop_container) => exit,
            // The container may exit on its own between two attempts.
            exit = executor.runtime.wait(&key) => exit,
        }
    };
    let on_healthy = || {
        observer.refresh();
        executor.emit(TaskEvent::Running(order.id));
    };

    let mut unhealthy = false;
    let mut acknowledged = false;
    let mut disconnected = None;
    let mut exit = tokio::select! {
        exit = executor.runtime.wait(&key) => exit,
        () = stop.cancelled() => {
            let _ = tokio::time::timeout(RECORD_MAX, acknowledge_exit(executor, &key)).await;
            acknowledged = true;
            plugins::wait_for_users(executor, order).await;
            end().await
        }
        reason = plugins::disconnected(executor, order) => {
            disconnected = Some(reason);
            executor.emit(TaskEvent::Unhealthy(order.id));
            end().await
        }
        Ok(()) = executor.runtime.until_stuck(&key) => {
            executor.emit(TaskEvent::Unhealthy(order.id));
            end().await
        }
        never = files::reload(executor, order) => match never {},
        never = anonymous::watch(executor, order.id) => match never {},
        never = observer.watch() => match never {},
        () = health::watch(executor, order, on_healthy) => {
            unhealthy = true;
            executor.emit(TaskEvent::Unhealthy(order.id));
            end().await
        }
    };

    // The node is shutting down, and the container still has processes. Its successor must not take it for stopped.
    if exit.as_ref().is_err_and(|error| !matches!(error, RuntimeError::Missing(_))) {
        return;
    }

    // Only the shim acknowledges a stop that no daemon has requested. Exit code 0 then does not mean success.
    if let Ok(exit) = &mut exit
        && !stop.is_cancelled()
        && executor.runtime.status(&key).is_some_and(|status| status.exit_acknowledged)
    {
        exit.error = Some(LEASE_EXPIRED.to_owned());
    }

    if let Err(error) = executor.overlay.detach(&key).await {
        tracing::warn!(task = key, error = chain(&error), "cannot remove the network link of a task");
    }
    forget_dns_clients(executor, order);
    files::release(executor, &order.id);
    plugins::unmount(executor, order.id).await;
    anonymous::close(executor, order).await;

    let is_kept = exit.as_ref().is_ok_and(|exit| !unhealthy && disconnected.is_none() && is_complete(order, exit));
    let known_exit = exit.as_ref().ok().filter(|exit| is_exit_known(exit));
    let ran_ms = known_exit.map_or(0, |exit| exit.finished_at_ms.saturating_sub(exit.started_at_ms));
    let end = match known_exit {
        _ if unhealthy || disconnected.is_some() => End::Unhealthy,
        Some(_) => End::Exited,
        None => End::Interrupted,
    };
    let (exit_code, error) = match exit {
        Ok(exit) if unhealthy => (Some(exit.code), UNHEALTHY.to_owned()),
        Ok(exit) => (Some(exit.code), disconnected.unwrap_or_else(|| describe_exit(&exit))),
        Err(error) => (None, chain(&error)),
    };
    tracing::debug!(exit_code, error, "the container has exited");
    logs::archive_exit(executor, order, acknowledged, end, exit_code, &error).await;
    executor.emit(TaskEvent::Ended { id: order.id, exit_code, error });
    executor.lifecycle.record(order.id, Step::Exited { code: exit_code, ran_ms });
    drop(observer);

    // A completed task is never acknowledged. Every later daemon reports it again, so that it stays visible.
    if (acknowledged || !is_kept) && is_reported(executor, &order.id).await {
        history::record(executor, &order.id);
        if !acknowledged {
            acknowledge_exit(executor, &key).await;
        }
    }
}

/// Returns `true` if a task succeeded and its restart policy does not replace it.
fn is_complete(order: &TaskOrder, exit: &Exit) -> bool {
    order.spec.restart.condition != RestartCondition::Any && exit.code == 0 && exit.error.is_none()
}

/// Waits until this node's reports show the task as finished. Returns `false` if the node shuts down first, in which
/// case the next daemon reports the exit again.
async fn is_reported(executor: &Executor, id: &TaskId) -> bool {
    let mut views = executor.views.clone();
    let is_reported = |views: &Arc<Views>| {
        // The views are incomplete until the node has settled.
        views.settled && views.task(id).is_none_or(|task| task.report.state.is_final())
    };

    tokio::select! {
        reported = async { views.wait_for(is_reported).await.is_ok() } => reported,
        () = executor.stopping.cancelled() => false,
    }
}

/// Marks an exit as reported, so that the next daemon does not report it again.
async fn acknowledge_exit(executor: &Executor, key: &str) {
    let runtime = executor.runtime.clone();
    let id = key.to_owned();
    if let Ok(Err(error)) = tokio::task::spawn_blocking(move || runtime.acknowledge_exit(&id)).await {
        tracing::debug!(
            task = key,
            error = chain(&error),
            "cannot acknowledge an exit; the next daemon reports it again"
        );
    }
}

/// Returns Docker's error message for an exit, with the cause if it is known. The message is empty on success.
pub(super) fn describe_exit(exit: &Exit) -> String {
    let signal = exit.signal.map(|signal| match nix::sys::signal::Signal::try_from(signal) {
        Ok(signal) => signal.to_string(),
        Err(_) => format!("signal {signal}"),
    });

    match (&exit.error, exit.oom, exit.code, signal) {
        (Some(error), ..) => error.clone(),
        // If the command succeeded despite an OOM kill, the kernel killed only a child process.
        (None, _, 0, _) => String::new(),
        (None, true, code, _) if exit.was_host_full => {
            format!("task: non-zero exit ({code}): OOM killed, because the node's memory was full")
        }
        (None, true, code, _) => format!("task: non-zero exit ({code}): OOM killed"),
        (None, false, code, Some(signal)) => format!("task: non-zero exit ({code}): killed by {signal}"),
        (None, false, code, None) => format!("task: non-zero exit ({code})"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_messages_match_docker() {
        let exit = |code, signal, oom| {
            describe_exit(&Exit {
                code,
                signal,
                oom,
                was_host_full: false,
                error: None,
                finished_at_ms: 2,
                started_at_ms: 1,
            })
        };

        assert_eq!(exit(0, None, false), "");
        assert_eq!(exit(0, None, true), "");
        assert_eq!(exit(3, None, false), "task: non-zero exit (3)");
        assert_eq!(exit(137, Some(9), false), "task: non-zero exit (137): killed by SIGKILL");
        assert_eq!(exit(137, Some(9), true), "task: non-zero exit (137): OOM killed");
        assert_eq!(exit(162, Some(34), false), "task: non-zero exit (162): killed by signal 34");

        let error = Some("no such user".to_owned());
        assert_eq!(
            describe_exit(&Exit {
                code: 125,
                signal: None,
                oom: false,
                was_host_full: false,
                error,
                finished_at_ms: 2,
                started_at_ms: 0
            }),
            "no such user"
        );
    }
}
