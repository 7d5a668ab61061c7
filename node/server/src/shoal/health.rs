//! Finds the failing health check of a slot on any node, for `/shoal/why`.

use std::time::Duration;

use shoal_api::escape;
use shoal_api::status::FailedProbe;
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::view::TaskView;
use shoal_cluster::{ServiceId, Views};
use shoal_engine::container::health::{Health, HealthStatus};
use shoal_operations::access::Permissions;
use shoal_operations::cluster::ClusterAccess;
use tokio::time::timeout;

use crate::engine::containers;

/// How long to wait for the task's node. The rest of the explanation does not depend on that node.
const NODE_TIMEOUT: Duration = Duration::from_secs(3);
const LINES_MAX: usize = 10;
const LINE_BYTES_MAX: usize = 400;

/// Returns the last failed probe of a slot, without its output unless the caller manages the service.
pub(super) async fn failed_probe(
    cluster: &ClusterAccess,
    views: &Views,
    slot: (ServiceId, u32),
) -> Option<FailedProbe> {
    let mut probe = last_failure(cluster, views, slot).await?;
    // The output can quote the command of the check, which often contains a password.
    if !Permissions::current().manages_service(views, &slot.0) {
        probe.output.clear();
    }
    Some(probe)
}

/// Returns the last probe of a slot's newest task if it failed.
///
/// If that task has no probe yet, or the slot is waiting for a restart, this returns the probe that made the previous
/// task unhealthy.
async fn last_failure(cluster: &ClusterAccess, views: &Views, slot: (ServiceId, u32)) -> Option<FailedProbe> {
    // The views list the live tasks of a slot first, and then the finished tasks. Each group starts with the newest.
    let in_slot = |task: &&TaskView| task.report.slot == slot.1 && task.reachable;
    let tasks: Vec<&TaskView> = views.tasks_of(&slot.0).iter().filter(in_slot).collect();
    let (finished, live): (Vec<_>, Vec<_>) = tasks.into_iter().partition(|task| task.report.state.is_final());

    if let Some(task) = live.iter().find(|task| task.desired).or(live.first()) {
        if let Some(health) = health_of(cluster, task).await.filter(|health| !health.probes.is_empty()) {
            return describe(task, &health);
        }
        if task.report.state == TaskState::Running {
            return None;
        }
    }

    let task = finished.first().filter(|task| task.report.state == TaskState::Failed)?;
    let health = health_of(cluster, task).await.filter(|health| health.status == HealthStatus::Unhealthy)?;
    describe(task, &health)
}

async fn health_of(cluster: &ClusterAccess, task: &TaskView) -> Option<Health> {
    timeout(NODE_TIMEOUT, containers::details(cluster, task)).await.ok()?.ok()?.health
}

fn describe(task: &TaskView, health: &Health) -> Option<FailedProbe> {
    let probe = health.probes.back().filter(|probe| probe.exit_code != 0)?;
    Some(FailedProbe {
        task: task.report.id.to_string(),
        status: health.status.word().to_owned(),
        exit_code: probe.exit_code,
        output: last_lines(&probe.output),
    })
}

/// Returns the end of a probe's output as escaped lines of limited length.
fn last_lines(output: &str) -> Vec<String> {
    let lines: Vec<&str> = output.lines().filter(|line| !line.trim().is_empty()).collect();
    let shorten = |line: &&str| escape::short_line(line, LINE_BYTES_MAX);
    lines[lines.len().saturating_sub(LINES_MAX)..].iter().map(shorten).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_is_escaped_and_limited() {
        assert_eq!(last_lines("\x1b[2Jno queue\r\n\n"), [r"\u001b[2Jno queue"]);

        let lines = last_lines(&("early\n".repeat(50) + &"é".repeat(1_000)));
        assert_eq!(lines.len(), LINES_MAX);
        assert_eq!(lines[LINES_MAX - 1], "é".repeat(LINE_BYTES_MAX / 2) + "…");
    }
}
