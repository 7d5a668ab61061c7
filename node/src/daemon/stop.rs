//! Graceful shutdown. Other nodes start replacement tasks before this node stops its own.
//!
//! The node leaves last, because the other nodes then drop its routes, which containers need in their grace period.

use std::sync::Arc;
use std::time::{Duration, Instant};

use shoal_cluster::{Command, NodeId, Views};
use shoal_engine::driver::commands::{self, ApplyError};
use shoal_engine::executor::{self, Executor, drain, stop_delay};
use shoal_engine::images::copies;
use shoal_engine::standalone::Standalone;
use shoal_server::{ApiState, ClusterAccess};

use super::systemd;

/// How long a stopping node waits for its tasks to move to other nodes. This allows time to pull an image and start a
/// container. A second signal ends the wait.
const HAND_OVER_MAX: Duration = Duration::from_secs(30);
/// The time that an announcement gets to reach the other nodes.
const ANNOUNCE_DELAY: Duration = Duration::from_millis(300);
/// How long the node waits for the exits of its tasks to appear in its report.
const REPORT_MAX: Duration = Duration::from_secs(5);
/// How long a node that leaves permanently waits for the next of its images to be copied. A signal ends the wait.
const IMAGE_COPY_MAX: Duration = Duration::from_mins(2);
/// The time that systemd allows in addition to the grace periods, for the proxy, volume plugins and slow disks.
const CLEANUP_MAX: Duration = Duration::from_mins(3);

/// Stops a member's tasks and standalone containers, and leaves the cluster until the next start.
pub(super) async fn shut_down(node: &ApiState, executor: &Arc<Executor>) {
    // A volume plugin's grace period starts when the tasks that use the plugin have exited.
    let for_tasks = hand_over_limit(&node.cluster) + 2 * executor.longest_grace();
    systemd::stopping(for_tasks.max(node.standalone.longest_grace()) + CLEANUP_MAX);

    tokio::join!(stop_tasks(node, executor), node.standalone.shut_down());
    say_goodbye(&node.cluster, Command::Leave).await;
}

/// Stops the standalone containers of a node that is locked or not in a cluster.
pub(super) async fn shut_down_containers(standalone: &Standalone) {
    systemd::stopping(standalone.longest_grace() + CLEANUP_MAX);
    standalone.shut_down().await;
}

/// Stops a member's tasks, hands over its images, and leaves the cluster permanently.
pub(super) async fn retire(node: &ApiState, executor: &Arc<Executor>) {
    stop_tasks(node, executor).await;
    tokio::select! {
        () = hand_over_images(&node.cluster) => {}
        () = stop_signal() => {}
    }
    say_goodbye(&node.cluster, Command::Retire).await;
}

/// Waits until other nodes have copied the images that would leave with this node, or have stopped making progress.
async fn hand_over_images(node: &ClusterAccess) {
    let mut remaining = Vec::new();
    let mut changed = Instant::now();
    while changed.elapsed() < IMAGE_COPY_MAX {
        // Wait first, so that two nodes that leave together do not each rely on the other's copy.
        tokio::time::sleep(ANNOUNCE_DELAY).await;

        let moving = copies::moving(&node.views(), &node.about.id);
        if moving.is_empty() {
            return;
        }
        if moving != remaining {
            tracing::info!(images = ?moving, "leaving: waiting for other nodes to copy images");
            remaining = moving;
            changed = Instant::now();
        }
    }
}

/// Moves this node's tasks to other nodes, and stops the remaining tasks.
async fn stop_tasks(node: &ApiState, executor: &Arc<Executor>) {
    let mut views = node.cluster.views.clone();
    let own = node.cluster.about.id;

    tracing::info!("stopping: moving this node's tasks to other nodes; send a second signal to stop them immediately");
    if send(&node.cluster, Command::HandOver).await {
        let limit = hand_over_limit(&node.cluster);
        tokio::select! {
            _ = views.wait_for(|views| !runs_any(views, &own)) => {}
            () = tokio::time::sleep(limit) => {
                tracing::info!(grace = ?executor.longest_grace(), "stopping the remaining tasks");
            }
            () = stop_signal() => {}
        }
    }

    // The proxy needs the tasks to finish its requests.
    node.https.stop().await;

    let has_tasks = runs_any(&views.borrow(), &own);
    executor.announce_shutdown();
    if has_tasks {
        tokio::time::sleep(ANNOUNCE_DELAY).await;
    }
    executor::stop_all(executor).await;

    // If a node leaves with an unfinished task, a successor that shares its data waits for another grace period.
    if has_tasks {
        let _ = tokio::time::timeout(REPORT_MAX, views.wait_for(|views| !runs_any(views, &own))).await;
        tokio::time::sleep(ANNOUNCE_DELAY).await;
    }
}

async fn say_goodbye(node: &ClusterAccess, goodbye: Command) {
    if send(node, goodbye).await {
        tokio::time::sleep(ANNOUNCE_DELAY).await;
    }
}

fn hand_over_limit(node: &ClusterAccess) -> Duration {
    HAND_OVER_MAX + longest_stop_delay(&node.views.borrow(), &node.about.id)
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
