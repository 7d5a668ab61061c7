//! Graceful shutdown. Other nodes start replacement tasks before this node stops its own.

use std::sync::Arc;
use std::time::Duration;

use shoal_cluster::{Command, NodeId, Views};
use shoal_engine::driver::commands::{self, ApplyError};
use shoal_engine::executor::{self, Executor, drain, stop_delay};
use shoal_server::{ApiState, ClusterAccess};

/// How long a stopping node waits for its tasks to move to other nodes. This allows time to pull an image and start a
/// container. A second signal ends the wait.
const HAND_OVER_MAX: Duration = Duration::from_secs(30);
/// How much the stop delays of services may extend that wait. The total must stay below the systemd unit's timeout.
const STOP_DELAY_MAX: Duration = Duration::from_secs(60);
/// The time that the leave message gets to reach the other nodes before the remaining tasks are stopped.
const GOODBYE: Duration = Duration::from_millis(300);

/// Moves this node's tasks to other nodes, announces that the node is leaving, and stops the remaining tasks.
pub(super) async fn stop(node: &ApiState, executor: &Arc<Executor>, permanently: bool) {
    tracing::info!("stopping: moving this node's tasks to other nodes; send a second signal to stop them immediately");
    if send(&node.cluster, Command::HandOver).await {
        let mut views = node.cluster.views.clone();
        let own = node.cluster.about.id;
        let limit = HAND_OVER_MAX + longest_stop_delay(&views.borrow(), &own).min(STOP_DELAY_MAX);
        tokio::select! {
            _ = views.wait_for(|views| !runs_any(views, &own)) => {}
            () = tokio::time::sleep(limit) => tracing::warn!("stopping although some tasks have no replacement"),
            () = stop_signal() => {}
        }
    }

    // The proxy needs the overlay to finish its requests.
    node.https.stop().await;

    let goodbye = if permanently { Command::Retire } else { Command::Leave };
    if send(&node.cluster, goodbye).await {
        tokio::time::sleep(GOODBYE).await;
    }

    executor::stop_all(executor).await;
}

/// Sends a command to the core. Returns `false` if the driver has already stopped.
async fn send(node: &ClusterAccess, command: Command) -> bool {
    !matches!(commands::apply(&node.commands, command).await, Err(ApplyError::Stopping))
}

/// Returns `true` if any task on `node` has not reached a final state.
fn runs_any(views: &Views, node: &NodeId) -> bool {
    views.tasks.iter().any(|task| task.node == *node && !task.report.state.is_final())
}

fn longest_stop_delay(views: &Views, node: &NodeId) -> Duration {
    let live = views.tasks.iter().filter(|task| task.node == *node && !task.report.state.is_final());
    live.map(|task| stop_delay::of_task(views, task) + drain::of_task(views, task)).max().unwrap_or_default()
}

/// Waits for SIGINT or SIGTERM. The signals are caught from this call on, even before the future is polled.
pub(super) fn stop_signal() -> impl Future<Output = ()> {
    use tokio::signal::unix::{SignalKind, signal};

    let mut interrupt = signal(SignalKind::interrupt()).ok();
    let mut terminate = signal(SignalKind::terminate()).ok();
    async move {
        tokio::select! {
            Some(_) = async { interrupt.as_mut()?.recv().await } => {}
            Some(_) = async { terminate.as_mut()?.recv().await } => {}
            else => std::future::pending().await,
        }
    }
}
